"""The bank allows ten payments at a time. A semaphore keeps fifty threads within that limit."""

import threading
import time

import redbolt
from redbolt.local import LocalNodes

CHANNELS, PAYMENTS = 10, 50


def main() -> None:
    with LocalNodes() as nodes:
        url = nodes[0].url
        busy = most = 0
        counting = threading.Lock()

        def pay() -> None:
            nonlocal busy, most
            with redbolt.Semaphore(url, "bank", permits=CHANNELS):
                with counting:
                    busy += 1
                    most = max(most, busy)
                time.sleep(0.2)  # simulate the call to the bank
                with counting:
                    busy -= 1

        threads = [threading.Thread(target=pay) for _ in range(PAYMENTS)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        print(f"{PAYMENTS} payments, at most {most} at a time")
        redbolt.close()


if __name__ == "__main__":
    main()
