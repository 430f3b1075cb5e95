"""A process's first tokens, made by two threads at once. See `tests.locks.redis.types.plain.test_lock`."""

from __future__ import annotations

import threading

import redbolt
from redbolt._base import tokens as _tokens
from tests.support.programs import main


def first(engine_kind: str, url: str) -> list[str]:
    """A second thread acquires a lock while the first thread looks up the process address for its token.
    Returns the random parts of both tokens.
    """
    found = []
    address = _tokens.address

    def acquire(name: str) -> None:
        with redbolt.Lock(url, name, 10, engine=engine_kind) as lock:
            found.append(lock.lease.token.decode()[:32])

    def slow() -> bytes:
        _tokens.address = address
        other = threading.Thread(target=acquire, args=("two",))
        other.start()
        other.join()
        return address()

    _tokens.address = slow
    acquire("one")
    return found


if __name__ == "__main__":
    main({"first": first})
