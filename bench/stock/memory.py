"""``python -m bench.stock.memory``: estimates the server memory that a `Stock` uses, by extrapolation."""

from __future__ import annotations

from collections.abc import Callable

import redis

import redbolt
from redbolt.local import LocalNodes

ORDERS = 31_250  # 1,000,000 / 32, which gives the server's hash tables the same load factor as a million
ITEM_COUNT, SYNCS_PER_MONTH = 100_000, 30 * 24
CART = {"chair": 1, "lamp": 1, "table": 1}


def memory_growth_mb(
    fill: Callable[[redbolt.Stock], object],
    prepare: Callable[[redbolt.Stock], object],
    log: str | None = None,
) -> float:
    """Return how many megabytes ``fill`` adds to the memory use of a new server."""
    with LocalNodes() as nodes, redis.Redis.from_url(nodes[0].url) as client:
        stock = redbolt.Stock(client, keep="30d", log=log, node_timeout=10)
        prepare(stock)
        before = client.info("memory")["used_memory"]
        fill(stock)
        return (client.info("memory")["used_memory"] - before) / 1e6


def restock(stock: redbolt.Stock) -> None:
    stock.add(dict.fromkeys(CART, 10**6))


def sell_one(stock: redbolt.Stock) -> None:
    for number in range(ORDERS):
        stock.take({"chair": 1}, id=f"order-{10**6 + number}")


def sell_three(stock: redbolt.Stock) -> None:
    for number in range(ORDERS):
        stock.take(CART, id=f"order-{10**6 + number}", customer=f"customer-{10**6 + number}")


def sync(name: str) -> Callable[[redbolt.Stock], None]:
    def run(stock: redbolt.Stock) -> None:
        for start in range(0, ITEM_COUNT, 1000):
            stock.set({f"article-{start + number:06}": 25 for number in range(1000)}, id=f"{name}-{start}")

    return run


def main() -> None:
    times = 10**6 / ORDERS
    rows = {
        "a million orders of one item": times * memory_growth_mb(sell_one, restock),
        "with three items and a new customer each": times * memory_growth_mb(sell_three, restock),
        "and with an untrimmed log": times * memory_growth_mb(sell_three, restock, "changes"),
        "hourly sets of 100,000 items with ids, kept for 30 days": SYNCS_PER_MONTH
        * memory_growth_mb(sync("next"), sync("first")),
    }
    for row, size in rows.items():
        print(f"{size:7,.0f} MB  {row}")


if __name__ == "__main__":
    main()
