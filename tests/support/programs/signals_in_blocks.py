"""A signal handler raises an exception at random points in ``with lock:`` blocks, like Celery's soft time
limit.
"""

import random
import signal
import time

import redbolt
from tests.support.programs import main


class SoftTimeLimit(Exception):
    pass


def run(url, engine_kind, times):
    """The numbers of the runs after which the lock was still held."""
    is_armed = False

    def handler(number, frame):
        if is_armed:
            raise SoftTimeLimit

    def block(lock):
        with lock:
            3**2000 * 7**1500 if lock else None  # a signal during this C code is handled in `__exit__`

    signal.signal(signal.SIGALRM, handler)
    rng, held, span = random.Random(1), [], 0.001
    for number in range(times):
        lock = redbolt.Lock(url, f"name:{number}", engine=engine_kind)
        began = time.perf_counter()
        try:
            is_armed = True
            signal.setitimer(signal.ITIMER_REAL, rng.uniform(1e-6, span))
            block(lock)
            is_armed = False
            span *= 0.9  # so that most signals arrive before the block ends
        except SoftTimeLimit:
            is_armed = False
            span = min(span * 1.02, time.perf_counter() - began + 0.002)
        signal.setitimer(signal.ITIMER_REAL, 0)
        if lock.held or not (lock.lease is None or lock.lease.renewal is None or lock.lease._abandoned):
            held.append(number)
    return held


if __name__ == "__main__":
    main({"run": run})
