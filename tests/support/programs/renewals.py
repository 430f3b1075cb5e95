"""Programs that end while leases are renewed."""

from __future__ import annotations

import json
import time

import redbolt
from redbolt._redis.engine import Engine, engine_for
from tests.support.clients import SLACK
from tests.support.leases import acquire_and_renew
from tests.support.programs import main


def engine_of(urls: list[str], engine_kind: str) -> Engine:
    return engine_for(tuple(redbolt.Node.from_url(url) for url in urls), engine_kind)


leases: list[object] = []


def ends(urls: list[str], engine_kind: str) -> None:
    """The program ends while leases are renewed continuously."""
    engine = engine_of(urls, engine_kind)
    leases.extend(
        acquire_and_renew(engine, b"name:%d" % number, None, lease=0.3 * SLACK) for number in range(50)
    )
    time.sleep(0.3)


def ends_in_a_cycle(urls: list[str], engine_kind: str) -> None:
    """Like `ends`, but only the garbage collector frees the leases."""
    engine = engine_of(urls, engine_kind)
    for number in range(50):
        cycle: list[object] = [acquire_and_renew(engine, b"cycle:%d" % number, None, lease=0.3 * SLACK)]
        cycle.append(cycle)
    time.sleep(0.2)


if __name__ == "__main__":
    main({"ends": ends, "ends_in_a_cycle": ends_in_a_cycle})
    if leases:
        print(json.dumps(len(leases)))
