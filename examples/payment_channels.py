"""The bank allows ten payments at a time. Fifty are made, by threads of two shops."""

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
                time.sleep(0.2)  # the bank works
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
