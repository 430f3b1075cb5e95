"""Calls that the tests make alike with threads and with tasks."""

from functools import partial

import redbolt
import redbolt.asyncio
from tests.support.clients import raw

LEASE = 60
LOCK_KINDS = ("Lock", "Locker", "MultiLock")


def module_of(actors):
    return redbolt if actors.api == "threads" else redbolt.asyncio


def use(lock):
    assert lock.acquire(blocking=False)
    lock.release()


def as_callback(actors, function):
    """Return the function itself for threads, or as a coroutine function for tasks."""

    async def call(*arguments):
        return function(*arguments)

    return function if actors.api == "threads" else call


def write_in_transaction(actors, lock, before_commit=lambda: None):
    """Increment the key "counter" in a transaction of a lock from `module_of`."""

    def write(tx):
        tx.run("INCR", "counter")
        before_commit()

    def in_thread():
        with lock.transaction() as tx:
            write(tx)

    async def in_task():
        async with lock.transaction() as tx:
            write(tx)

    actors.do(in_thread if actors.api == "threads" else in_task)


def resume(actors, url, name, token, body):
    """Resume a lock by its token, and return the result of ``body``, which runs in the block."""
    lock = module_of(actors).Lock(url, name, LEASE, node_timeout=20)

    def in_thread():
        with lock.resume(token):
            return body()

    async def in_task():
        async with lock.resume(token):
            return body()

    return actors.do(in_thread if actors.api == "threads" else in_task)


class SingleAttempt:
    """One attempt for a fixed lease, through one of `LOCK_KINDS`. The `MultiLock` is atomic."""

    def __init__(self, actors, kind, url, lease=LEASE, **options):
        module = module_of(actors)
        options = {"node_timeout": 20, **options}
        self.keys = ("a", "b") if kind == "MultiLock" else ("a",)
        self._actors = actors
        self._locks = [module.Lock(url, key, lease, **options) for key in self.keys]
        self._locker = None
        if kind == "Locker":
            self._locker = module.Locker(url, **options)
            self._acquire = partial(self._locker.acquire, "a", lease, retry_times=1)
        else:
            self._lock = module.MultiLock(*self._locks) if kind == "MultiLock" else self._locks[0]
            self._acquire = partial(self._lock.acquire, blocking=False)

    def acquire(self):
        self._result = self._actors.do(self._acquire)
        return bool(self._result)

    def release(self):
        if self._locker is None:
            self._actors.do(self._lock.release)
        else:
            assert self._actors.do(partial(self._locker.release, "a", self._result))

    def warm_up(self):
        """Connect, count the replicas, and load the scripts."""
        assert self.acquire()
        self.release()

    def left(self):
        """The seconds that each lock object counts on. A `Locker` keeps no such time."""
        return [] if self._locker else [self._actors.do(lock.left) for lock in self._locks]

    def is_held_on(self, server):
        """Whether this server has the token of the last grant in each key."""
        if self._locker is None:
            tokens = self._actors.do(lambda: [lock.lease.token for lock in self._locks])
        else:
            tokens = [self._result]
        encoded = [token.encode() if isinstance(token, str) else token for token in tokens]
        return raw(server, "MGET", *self.keys) == encoded
