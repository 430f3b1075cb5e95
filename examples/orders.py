"""A queue delivers each order twice, as queues do after a fault. Each order is shipped once."""

from concurrent.futures import ThreadPoolExecutor

import redis

import redbolt
from redbolt.local import LocalNodes

ORDERS = 20


def main() -> None:
    with LocalNodes() as nodes:
        url = nodes[0].url
        shop = redis.Redis.from_url(url, decode_responses=True)

        @redbolt.locked(url, "lock:order:{order}")
        def handle(order: int) -> str:
            if shop.hget("status", str(order)) == "shipped":
                return "was shipped already"
            shop.hincrby("parcels", str(order), 1)
            shop.hset("status", str(order), "shipped")
            return "shipped"

        deliveries = [order for order in range(ORDERS) for _ in range(2)]
        with ThreadPoolExecutor(8) as workers:
            results = list(workers.map(handle, deliveries))
        parcels = {int(count) for count in shop.hgetall("parcels").values()}
        print(f"{len(deliveries)} deliveries: {results.count('shipped')} orders shipped")
        print(f"parcels for each order: {parcels}")
        redbolt.close()


if __name__ == "__main__":
    main()
