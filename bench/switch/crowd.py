"""Compares uncontended redis-py locks with and without `install()`, in threads or greenlets on one client.

python -m bench.switch.crowd --callers 1 --pool 15
python -m gevent.monkey --module bench.switch.crowd --callers 64
"""

from __future__ import annotations

import argparse
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from statistics import quantiles
from time import perf_counter

import redis

import redbolt
from bench.switch.request_rows import LEASE, RequestRow, compat_installed
from redbolt.local import LocalNodes

TOTAL_ACQUIRES = 640
"""The total number of acquires in one measurement, divided among all callers."""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--callers", type=int, default=1)
    parser.add_argument("--pool", type=int, help="max_connections of the client; default: redis-py's")
    parser.add_argument("--passes", type=int, default=30)
    options = parser.parse_args()

    with (
        LocalNodes(1) as (node,),
        redis.Redis.from_url(node.url, max_connections=options.pool) as client,
        ThreadPoolExecutor(options.callers) as callers,
    ):
        rows = [RequestRow("", partial(client.lock, timeout=LEASE), "order:") for _ in range(options.callers)]

        def seconds() -> float:
            start = perf_counter()
            list(callers.map(lambda row: row.run(LEASE, max(1, TOTAL_ACQUIRES // len(rows))), rows))
            return perf_counter() - start

        def speed() -> float:
            theirs = seconds()
            with compat_installed():
                return theirs / seconds()

        speed()  # a warm-up run opens the connections
        low, median, high = quantiles(speed() for _ in range(options.passes))
        print(f"{median:.2f} x redis-py (quartiles {low:.2f} to {high:.2f}), engine {redbolt.engine().name}")
        redbolt.close()


if __name__ == "__main__":
    main()
