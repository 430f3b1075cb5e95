"""Renewal lets a job run for longer than its lease. A second job loses its lock, and stops."""

import time

import redis

import redbolt
from redbolt.local import LocalNodes

LEASE = 0.6  # the lease in seconds; by default a lease lasts 30 s and is renewed every 10 s


def main() -> None:
    with LocalNodes() as nodes:
        url = nodes[0].url
        with redbolt.Lock(url, "import", timeout=LEASE, renew=True) as lock:
            began = time.monotonic()
            time.sleep(3 * LEASE)
            print(f"held for {(time.monotonic() - began) / LEASE:.1f} leases: {lock.held}")

        done = 0
        try:
            with redbolt.Lock(url, "import", timeout=LEASE, renew=True) as lock:
                for _ in range(100):
                    if lock.lost.is_set():  # check for a lost lock before each step
                        break
                    done += 1
                    if done == 3:
                        redis.Redis.from_url(url).delete("import")  # simulate a server that loses the key
                    time.sleep(LEASE / 10)
        except redbolt.LockLost as error:
            print(f"stopped after {done} of 100 steps: {error}")
        redbolt.close()


if __name__ == "__main__":
    main()
