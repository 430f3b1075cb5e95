"""The types of locks that keep the rules. A new type is one more line in `TYPES`."""

from collections.abc import Callable
from dataclasses import dataclass, field

import redbolt
import redbolt.compat.redis_py
from tests.support.clients import PATIENT


@dataclass(frozen=True)
class LockType:
    """How to make a lock with the default settings, and where its documented behaviour is special.

    Attributes:
        make: ``make(api, servers, name)``, where ``api`` is a module such as `redbolt.asyncio`. By default,
            the class called ``name`` is called with the servers, the name and ``arguments``.
        needs: what the servers must offer.
        block: gives the context manager of a lock object, if that is not the object itself.
        holders: how many may hold it at once; None for any number.
        rival: the type that it excludes, if that is not its own.
        leased: whether it has a holder, and so can be lost.
        permanent: how many keys without a time to live it has while it is held, and afterwards, at most.
    """

    name: str
    make: Callable | None = None
    arguments: dict = field(default_factory=dict)
    needs: str = "locks"
    block: Callable | None = None
    holders: int | None = 1
    rival: str | None = None
    leased: bool = True
    permanent: tuple[int, int] = (0, 0)

    def address(self, servers):
        return servers.urls if self.needs == "quorum" else servers.urls[0]

    def new(self, api, servers, name):
        if self.make is not None:
            return self.make(api, servers, name)
        return getattr(api, self.name)(self.address(servers), name, **self.arguments)


def lock(api, servers, name):
    return api.Lock(servers.urls[0], name)


def side(which):
    return lambda api, servers, name: getattr(api.ReadWriteLock(servers.urls[0], name), which)


def multi(second):
    return lambda api, servers, name: api.MultiLock(
        lock(api, servers, name), second(api, servers, f"{name}2")
    )


def plain_semaphore(api, servers, name):
    redbolt.PlainSemaphore(servers.urls[0], name).set_permits(1)
    return api.PlainSemaphore(servers.urls[0], name)


def transaction(lock):
    return lock.transaction(f"{lock.name}:data" if "{" in lock.name else f"{{{lock.name}}}:data")


def compat(api, servers, name):
    if api is redbolt:
        return servers.client.lock(name, lock_class=redbolt.compat.redis_py.Lock)
    return servers.async_client.lock(name, lock_class=redbolt.compat.redis_py.AsyncLock)


TYPES = [
    LockType("Lock"),
    LockType("RedLock", arguments={"node_timeout": PATIENT}, needs="quorum"),
    LockType("ReentrantLock"),
    LockType("ReentrantRedLock", arguments={"node_timeout": PATIENT}, needs="quorum"),
    LockType("FairLock", needs="redis"),
    LockType("FencedLock", needs="redis", permanent=(1, 1)),
    LockType("read", side("read"), holders=None, rival="write"),
    LockType("write", side("write")),
    LockType("Semaphore", arguments={"permits": 2}, holders=2, permanent=(2, 1)),
    LockType("PlainSemaphore", plain_semaphore, needs="redis", leased=False, permanent=(1, 1)),
    LockType("MultiLock", multi(lock)),
    LockType("mixed MultiLock", multi(side("write"))),
    LockType("compat", compat, needs="redis", permanent=(1, 0)),
    LockType("transaction", lock, needs="redis", block=transaction),
]
BY_NAME = {lock_type.name: lock_type for lock_type in TYPES}
