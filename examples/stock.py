"""A flash sale: a hundred buyers each want a table and four chairs, and more chairs arrive meanwhile."""

import asyncio
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import redis

import redbolt
import redbolt.asyncio
from redbolt.local import LocalNodes

BUYERS, EARLY = 100, 30  # the restock happens after the first EARLY buyers have started
CART = {"tables": 1, "chairs": 4}
TABLES, CHAIRS, RESTOCK = 60, 160, 42  # enough chairs for 40 carts, or 50 after the restock


class SoldOut(Exception):
    """An item in the cart is out of stock."""


def deduct(tx: redbolt.Transaction) -> None:
    """Deduct the cart's items from the stock. This may run more than once, so it changes only ``tx``."""
    for article, wanted in CART.items():
        left = int(tx[article] or 0)
        if left < wanted:
            raise SoldOut(article)  # this aborts the transaction, so no item in the cart is deducted
        tx[article] = left - wanted


def buy_without_lock(shop: redis.Redis) -> bool:
    left = {article: int(shop.get(article) or 0) - wanted for article, wanted in CART.items()}
    time.sleep(0.01)  # simulate a price lookup
    return min(left.values()) >= 0 and bool(shop.mset(left))


def buy_by_update(shop: redis.Redis) -> bool:
    locks = redbolt.MultiLock(redbolt.Lock(shop, f"lock:{article}") for article in CART)
    try:
        locks.update(deduct, *CART)  # retries automatically after a conflict with the restock
    except SoldOut:
        return False
    return True


def buy_in_block(shop: redis.Redis) -> bool:
    locks = redbolt.MultiLock(redbolt.Lock(shop, f"lock:{article}") for article in CART)
    while True:
        try:
            with locks.transaction(*CART) as tx:
                deduct(tx)
        except redbolt.TransactionConflict:
            continue  # the restock changed a count, so nothing was written
        except SoldOut:
            return False
        return True


async def buy_in_task(url: str) -> bool:
    locks = redbolt.asyncio.MultiLock(redbolt.asyncio.Lock(url, f"lock:{article}") for article in CART)
    try:
        await locks.update(deduct, *CART)
    except SoldOut:
        return False
    return True


def restock(shop: redis.Redis) -> None:
    """Add chairs without taking the locks, as a separate warehouse system would."""
    shop.incrby("chairs", RESTOCK)


def in_threads(shop: redis.Redis, buy: Callable[[redis.Redis], bool]) -> int:
    """Run the sale with a thread for each buyer, and return the number of carts sold."""
    with ThreadPoolExecutor(BUYERS) as pool:
        orders = [pool.submit(buy, shop) for _ in range(EARLY)]
        restock(shop)
        orders += [pool.submit(buy, shop) for _ in range(BUYERS - EARLY)]
    return sum(order.result() for order in orders)


async def in_tasks(shop: redis.Redis, url: str) -> int:
    """Run the sale with a task for each buyer, and return the number of carts sold."""
    orders = [asyncio.create_task(buy_in_task(url)) for _ in range(EARLY)]
    await asyncio.to_thread(restock, shop)
    orders += [asyncio.create_task(buy_in_task(url)) for _ in range(BUYERS - EARLY)]
    sold = sum(await asyncio.gather(*orders))
    await redbolt.asyncio.close()
    return sold


def main() -> None:
    with LocalNodes() as nodes:
        url = nodes[0].url
        shop = redis.Redis.from_url(url, max_connections=BUYERS)
        sales: dict[str, Callable[[], int]] = {
            "threads, no lock": lambda: in_threads(shop, buy_without_lock),
            "threads, transaction": lambda: in_threads(shop, buy_in_block),
            "threads, update": lambda: in_threads(shop, buy_by_update),
            "asyncio, update": lambda: asyncio.run(in_tasks(shop, url)),
        }
        for what, sell in sales.items():
            shop.mset({"tables": TABLES, "chairs": CHAIRS})
            carts = sell()
            tables, chairs = (int(shop.get(article) or 0) for article in CART)
            exact = (tables + carts, chairs + carts * CART["chairs"]) == (TABLES, CHAIRS + RESTOCK)
            verdict = "exact" if exact else "the stock is wrong"
            print(f"{what:21} {carts:3} carts sold, {tables} tables and {chairs} chairs left: {verdict}")
        redbolt.close()


if __name__ == "__main__":
    main()
