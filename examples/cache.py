"""Many threads read prices while one thread changes them. No reader sees a partial update."""

import threading
import time

import redis

import redbolt
from redbolt.local import LocalNodes

READERS, CHANGES = 8, 5


def main() -> None:
    with LocalNodes() as nodes:
        url = nodes[0].url
        shop = redis.Redis.from_url(url, max_connections=20)
        shop.mset({"price:chair": 0, "price:table": 0})
        lock = redbolt.ReadWriteLock(url, "prices")
        over = threading.Event()
        reads = halves = together = most = 0
        counting = threading.Lock()

        def read() -> None:
            nonlocal reads, halves, together, most
            while not over.is_set():
                with lock.read:
                    with counting:
                        together += 1
                        most = max(most, together)
                    chair, table = shop.get("price:chair"), shop.get("price:table")
                    with counting:
                        together -= 1
                        reads += 1
                        halves += chair != table

        threads = [threading.Thread(target=read) for _ in range(READERS)]
        for thread in threads:
            thread.start()
        for price in range(1, CHANGES + 1):
            with lock.write:
                shop.set("price:chair", price)
                time.sleep(0.01)
                shop.set("price:table", price)
            time.sleep(0.05)
        over.set()
        for thread in threads:
            thread.join()
        how = "many" if reads > CHANGES else "few"
        print(f"{CHANGES} changes, {how} reads, {halves} of them saw half a change")
        print(f"readers together: {'yes' if most > 1 else 'no'}")
        redbolt.close()


if __name__ == "__main__":
    main()
