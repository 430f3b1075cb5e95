"""A forked child, or another greenlet, uses a lock whose ``with`` block is still open."""

import os

import redbolt
from tests.support.programs import main


def fork(url, lock_type):
    with getattr(redbolt, lock_type)(url, "name") as lock:
        child = os.fork()
        if not child:
            try:
                lock.__exit__(None, None, None)
            finally:
                os._exit(lock.held or lock.acquire(blocking=False))
        status = os.waitpid(child, 0)[1]
        return {"other holds": bool(status), "owned": lock.owned()}


def greenlets(url, lock_type):
    import gevent.monkey

    with getattr(redbolt, lock_type)(url, "before"):
        pass
    gevent.monkey.patch_all(ssl=False)
    with getattr(redbolt, lock_type)(url, "name") as lock:
        other = gevent.spawn(lambda: lock.held or lock.acquire(blocking=False))
        return {"other holds": other.get(), "owned": lock.owned()}


if __name__ == "__main__":
    main(globals())
