"""The lock types that the conformance rules are checked against. Add a new type to `TYPES`."""

from collections.abc import Callable
from dataclasses import dataclass, field

import redbolt
import redbolt.compat.redis_py

LOSS_FEATURES = frozenset({"on_lost", "max_hold"})
RENEWAL_FEATURES = LOSS_FEATURES | {"extend", "renewal"}
SINGLE_LOCK_FEATURES = RENEWAL_FEATURES | {"guard", "hand_over"}
REENTRANT_FEATURES = SINGLE_LOCK_FEATURES | {"re-entry"}
FENCE_OPTION = frozenset({"fence", "fence=True"})


@dataclass(frozen=True)
class LockType:
    """Describes how to create a lock type with default settings, and how its documented behaviour differs
    from other types.

    Attributes:
        make: ``make(api, servers, name, **options)``, where ``api`` is a module such as `redbolt.asyncio`. By
            default, the class called ``name`` is called with the servers, the name and ``arguments``.
        needs: what the servers must offer.
        features: what it offers on Redis: "re-entry", "extend", "guard", "hand_over", "on_lost", "max_hold"
            and "fence". "fence=True": the fence needs that option. "renewal": its default lease is renewed.
        block: gives the context manager of a lock object, if that is not the object itself.
        holders: how many may hold it at once; None for any number.
        contender_type: the type that it excludes, if that is not its own.
        leased: whether it has a holder, and so can be lost.
        max_permanent_keys: how many keys without a time to live it has while it is held, and afterwards, at
            most.
        kind: the name of its class, if that is not its own.
    """

    name: str
    make: Callable | None = None
    arguments: dict = field(default_factory=dict)
    needs: str = "locks"
    features: frozenset[str] = SINGLE_LOCK_FEATURES
    block: Callable | None = None
    holders: int | None = 1
    contender_type: str | None = None
    leased: bool = True
    max_permanent_keys: tuple[int, int] = (0, 0)
    kind: str = ""

    @property
    def class_name(self):
        return self.kind or self.name

    @property
    def confirms_release(self):
        return self.arguments.get("confirm_release", True)

    def address(self, servers):
        return servers.urls if self.needs == "quorum" else servers.urls[0]

    def new(self, api, servers, name, **options):
        if self.make is not None:
            return self.make(api, servers, name, **options)
        return getattr(api, self.class_name)(self.address(servers), name, **self.arguments, **options)


def lock(api, servers, name, **options):
    return api.Lock(servers.urls[0], name, **options)


def read_write_side(which):
    def make(api, servers, name, **options):
        return getattr(api.ReadWriteLock(servers.urls[0], name, **options), which)

    return make


def multi_lock_with(second):
    return lambda api, servers, name, **options: api.MultiLock(
        lock(api, servers, name, **options), second(api, servers, f"{name}2", **options)
    )


def plain_semaphore(api, servers, name):
    redbolt.PlainSemaphore(servers.urls[0], name).set_permits(1)
    return api.PlainSemaphore(servers.urls[0], name)


def transaction(lock):
    return lock.transaction(f"{lock.name}:data" if "{" in lock.name else f"{{{lock.name}}}:data")


def compat(api, servers, name, **options):
    if api is redbolt:
        return servers.client.lock(name, lock_class=redbolt.compat.redis_py.Lock, **options)
    return servers.async_client.lock(name, lock_class=redbolt.compat.redis_py.AsyncLock, **options)


def unconfirmed_type(kind, **fields):
    """A type with ``confirm_release=False``."""
    arguments = {"confirm_release": False}
    return LockType(f"unconfirmed {kind}", arguments=arguments, kind=kind, contender_type=kind, **fields)


TYPES = [
    LockType("Lock", features=SINGLE_LOCK_FEATURES | FENCE_OPTION),
    LockType("RedLock", needs="quorum", features=SINGLE_LOCK_FEATURES | FENCE_OPTION),
    LockType("ReentrantLock", features=REENTRANT_FEATURES),
    LockType("ReentrantRedLock", needs="quorum", features=REENTRANT_FEATURES),
    LockType("FairLock", needs="redis", features=REENTRANT_FEATURES),
    LockType("FencedLock", needs="redis", features=REENTRANT_FEATURES | {"fence"}, max_permanent_keys=(1, 1)),
    LockType(
        "read",
        read_write_side("read"),
        needs="shared",
        features=REENTRANT_FEATURES,
        holders=None,
        contender_type="write",
    ),
    LockType("write", read_write_side("write"), needs="shared", features=REENTRANT_FEATURES),
    LockType("Semaphore", arguments={"permits": 2}, needs="shared", holders=2, max_permanent_keys=(2, 1)),
    LockType(
        "PlainSemaphore",
        plain_semaphore,
        needs="redis",
        features=frozenset(),
        leased=False,
        max_permanent_keys=(1, 1),
    ),
    LockType("MultiLock", multi_lock_with(lock), features=RENEWAL_FEATURES | FENCE_OPTION),
    LockType(
        "mixed MultiLock",
        multi_lock_with(read_write_side("write")),
        needs="shared",
        features=RENEWAL_FEATURES,
    ),
    LockType("compat", compat, needs="redis", features=frozenset({"extend"}), max_permanent_keys=(1, 0)),
    LockType("transaction", lock, needs="redis", features=RENEWAL_FEATURES | FENCE_OPTION, block=transaction),
    unconfirmed_type("Lock", needs="redis", features=SINGLE_LOCK_FEATURES | FENCE_OPTION),
    unconfirmed_type("RedLock", needs="quorum", features=SINGLE_LOCK_FEATURES | FENCE_OPTION),
    unconfirmed_type("ReentrantLock", needs="redis", features=REENTRANT_FEATURES),
    LockType(
        "local re-entry",
        arguments={"confirm_reentry": False},
        needs="redis",
        features=REENTRANT_FEATURES,
        contender_type="ReentrantLock",
        kind="ReentrantLock",
    ),
]
BY_NAME = {lock_type.name: lock_type for lock_type in TYPES}
