"""``redbolt demo``: demonstrates on temporary servers how a lock prevents overselling."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import redis

import redbolt
from redbolt.local import LocalNodes

__all__ = ["run_scenarios"]

_BUYERS, _CHAIRS = 40, 20


def run_scenarios() -> Iterator[dict[str, Any]]:
    """Run each scenario and yield its result."""
    with LocalNodes(5) as nodes:
        url = nodes[0].url
        lock = redbolt.Lock(url, "lock:chairs", 10)
        shop = redis.Redis.from_url(url, max_connections=_BUYERS)
        sold: list[int] = []

        def sell() -> None:
            left = int(shop.get("chairs") or 0)
            time.sleep(0.001)  # simulate a price lookup
            if left > 0:
                shop.set("chairs", left - 1)
                sold.append(1)

        def sell_locked() -> None:
            with lock:
                sell()

        def sell_in_transaction() -> None:
            with lock.transaction("chairs") as tx:
                left = int(tx["chairs"] or 0)
                if left == 0:
                    return
                tx["chairs"] = left - 1
            sold.append(1)

        redlock = redbolt.RedLock([node.url for node in nodes], "lock:chairs", 10)

        def sell_on_quorum() -> None:
            with redlock:
                if len(sold) == _CHAIRS // 2 and nodes[1].alive:
                    nodes[1].kill()
                sell()

        scenarios: dict[str, Callable[[], None]] = {
            "without a lock": sell,
            "with a lock": sell_locked,
            "with transactions": sell_in_transaction,
            "with a RedLock, a server killed half-way": sell_on_quorum,
        }
        for description, buy in scenarios.items():
            shop.set("chairs", _CHAIRS)
            sold.clear()
            began = time.perf_counter()
            threads = [threading.Thread(target=buy) for _ in range(_BUYERS)]  # noqa: TID251
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join()
            ms = round((time.perf_counter() - began) * 1000)
            yield {"scene": description, "buyers": _BUYERS, "chairs": _CHAIRS, "sold": len(sold), "ms": ms}
        redbolt.close()
