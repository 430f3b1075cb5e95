"""Many requests need the day's settlement, which is slow to compute. It is computed once, because each
request checks again after acquiring the lock.
"""

import threading
import time

import redis

import redbolt
from redbolt.local import LocalNodes

REQUESTS = 30


def main() -> None:
    with LocalNodes() as nodes:
        url = nodes[0].url
        books = redis.Redis.from_url(url, decode_responses=True)
        computed = []

        def settlement(day: str) -> str:
            found = books.get(f"settlement:{day}")
            if found is not None:  # first check: reading an existing result needs no lock
                return found
            with redbolt.Lock(url, f"settle:{day}"):
                found = books.get(f"settlement:{day}")
                if found is not None:  # second check: another request computed it in the meantime
                    return found
                computed.append(day)
                time.sleep(0.2)  # simulate the slow computation
                books.set(f"settlement:{day}", "12,340 EUR")
                return "12,340 EUR"

        answers: list[str] = []
        threads = [
            threading.Thread(target=lambda: answers.append(settlement("2026-12-21"))) for _ in range(REQUESTS)
        ]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        print(f"{len(answers)} requests got {set(answers)}")
        print(f"it was computed {len(computed)} time(s)")
        redbolt.close()


if __name__ == "__main__":
    main()
