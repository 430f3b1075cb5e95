"""The calls of the table, all with default options. To add one, write a subclass of `Call` for `CALLS`.

Each is written once, as a coroutine. For threads it never suspends, and `finish` runs it.
"""

import asyncio
import functools
import importlib
import inspect
import os
import time
from contextlib import asynccontextmanager, suppress
from types import MappingProxyType

import redbolt

ONE_PRIMARY = ("redis", "sentinel", "cluster")
LEASE = 30  # seconds, by default
SOCKET_TIMEOUT = 5  # seconds, redis-py's default


def finish(coroutine):
    """Run a coroutine that never suspends."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        return end.value
    raise RuntimeError("a call for threads has suspended")


async def result(value):
    return await value if inspect.isawaitable(value) else value


@asynccontextmanager
async def entered(manager):
    """``with`` or ``async with``, whichever the manager has."""
    if hasattr(manager, "__aenter__"):
        async with manager as value:
            yield value
    else:
        with manager as value:
            yield value


def waiting(wait):
    return {"blocking_timeout": wait} if wait else {"blocking": False}


class Call:
    """Takes something that only one caller may have, and gives it back.

    Attributes:
        sites: the kinds of site on which it works.
        rival: the call of the watcher; None for the same one.
        requests: how many times T it may need to enter, beyond its waiting time.
        can_wait: whether it can wait for another holder.
        is_renewed: whether it has a lease that is renewed.
        repeats_release: whether the program may repeat a release that has failed.
        finishes_release: whether redbolt carries out a release that has failed.
        window: the seconds after which it is free by itself, if there is no release.
    """

    sites = ONE_PRIMARY
    rival = None
    requests = 1
    can_wait = is_renewed = repeats_release = finishes_release = True
    window = None

    def __init__(self, urls, has_tasks):
        self.urls, self.url, self.has_tasks = urls, urls[0], has_tasks
        self.api = importlib.import_module("redbolt.asyncio") if has_tasks else redbolt

    @classmethod
    def time_to_enter(cls, wait, node_timeout):
        """The deadline by the guarantees. A wait may end with one more request."""
        return wait + (cls.requests + bool(wait)) * node_timeout

    @classmethod
    def time_to_leave(cls, node_timeout):
        return node_timeout

    async def use(self, name, wait, block):
        """Await ``block(lock)`` as the holder, unless the name is still taken after ``wait`` seconds."""
        lock = self.lock(name)
        if await result(lock.acquire(**waiting(wait))):
            await block(lock)
            await block.release(lock.release)

    async def sleep(self, seconds):
        await result((asyncio if self.has_tasks else time).sleep(seconds))

    def own_connections(self):
        """How many connections the application's client has open."""
        return 0


class Lock(Call):
    def lock(self, name):
        return self.api.Lock(self.url, name)


class ReentrantLock(Call):
    def lock(self, name):
        return self.api.ReentrantLock(self.url, name)


class FairLock(Call):
    def lock(self, name):
        return self.api.FairLock(self.url, name)


class FencedLock(Call):
    def lock(self, name):
        return self.api.FencedLock(self.url, name)


class WriteLock(Call):
    def lock(self, name):
        return self.api.ReadWriteLock(self.url, name).write


class ReadLock(Call):
    rival = "WriteLock"

    def lock(self, name):
        return self.api.ReadWriteLock(self.url, name).read


class Semaphore(Call):
    def lock(self, name):
        return self.api.Semaphore(self.url, name, 1)


class MultiLock(Call):
    requests = 2

    def lock(self, name):
        return self.api.MultiLock(self.api.Lock(self.url, name), self.api.Lock(self.url, f"{name}:second"))

    @classmethod
    def time_to_leave(cls, node_timeout):
        return 2 * node_timeout


class RedLock(Call):
    sites = ("quorum",)

    def lock(self, name):
        return self.api.RedLock(self.urls, name)


class ReentrantRedLock(RedLock):
    def lock(self, name):
        return self.api.ReentrantRedLock(self.urls, name)


class PlainSemaphore(Call):
    """Its permits have no holder, so nobody can tell whether a release that failed must be repeated."""

    requests = 2
    is_renewed = repeats_release = finishes_release = False

    async def use(self, name, wait, block):
        semaphore = self.api.PlainSemaphore(self.url, name)
        await result(semaphore.set_permits(1))
        if await result(semaphore.acquire(**waiting(wait))):
            await block(None)
            await result(semaphore.release())


class WithBlock(Call):
    rival = "Lock"
    repeats_release = False

    async def use(self, name, wait, block):
        with suppress(redbolt.LockTimeout):
            async with entered(self.api.Lock(self.url, name, **waiting(wait))) as lock:
                await block(lock)


class Resume(WithBlock):
    sites = ("redis", "sentinel", "cluster")
    requests = 4  # a `Locker` tries three times

    async def use(self, name, wait, block):
        is_quorum = len(self.urls) > 1
        servers = self.urls if is_quorum else self.url
        token = await result(self.api.Locker(servers).acquire(name, blocking_timeout=wait or None))
        if token is not None:
            lock = (self.api.RedLock if is_quorum else self.api.Lock)(servers, name)
            async with entered(lock.resume(token)):
                await block(lock)


class ResumeRedLock(Resume):
    sites = ("quorum",)
    rival = "RedLock"


class Transaction(WithBlock):
    @classmethod
    def time_to_leave(cls, node_timeout):
        return 10 + 2 * node_timeout  # it keeps asking for the outcome of its commit

    async def use(self, name, wait, block):
        lock, key = self.api.Lock(self.url, name), f"{name}:count"
        with suppress(redbolt.LockTimeout):
            async with entered(lock.transaction(key, **waiting(wait))) as transaction:
                transaction[key] = int(transaction.get(key, 0)) + 1
                await block(lock)


class Once(WithBlock):
    """It waits for the servers for one lease, both before and after the job."""

    can_wait = False

    @classmethod
    def time_to_enter(cls, wait, node_timeout):
        return LEASE + 2 * node_timeout

    @classmethod
    def time_to_leave(cls, node_timeout):
        return LEASE + 2 * node_timeout

    async def use(self, name, wait, block):
        async def task():
            await block(None)

        def job():
            finish(block(None))

        template = name.replace("{", "{{").replace("}", "}}")
        await result(redbolt.once(self.url, template, "1h")(task if self.has_tasks else job)())


class Stock(Call):
    """Reserves the only piece of an article. After a release that has failed, the reservation stays."""

    can_wait = is_renewed = finishes_release = False

    @classmethod
    def time_to_enter(cls, wait, node_timeout):
        return 2 * cls.time_to_leave(node_timeout)

    @classmethod
    def time_to_leave(cls, node_timeout):
        return 10 + 2 * node_timeout  # it keeps asking for the outcome

    async def use(self, name, wait, block):
        stock, order = self.api.Stock(self.url, prefix="{shop}:stock:"), os.urandom(8).hex()
        await result(stock.add({name: 1}, id=f"delivery:{name}"))
        with suppress(redbolt.OutOfStock):
            await result(stock.reserve({name: 1}, id=order))
            await block(None)
            await block.release(lambda: stock.release(order))


class RateLimiter(Call):
    is_renewed = repeats_release = finishes_release = False
    window = 5

    async def use(self, name, wait, block):
        limiter = self.api.RateLimiter(self.url, name, f"1/{self.window}s")
        if await result(limiter.acquire(**waiting(wait))):
            await block(None)


class RedisPy(Call):
    """The lock of redis-py, which is not renewed. It is the rival of the calls after `install()`."""

    is_renewed = False
    # As a watcher, it must not wait for long at a primary that has fallen silent.
    group_options = MappingProxyType({"socket_timeout": 0.4, "socket_connect_timeout": 0.4})

    @functools.cached_property
    def client(self):
        module = importlib.import_module("redis.asyncio" if self.has_tasks else "redis")
        scheme, _, rest = self.url.partition("://")
        login, _, rest = rest.rpartition("@")
        hosts, _, service = rest.partition("/")
        addresses = [(host, int(port)) for host, port in (one.split(":") for one in hosts.split(","))]
        if scheme == "sentinel":
            return module.Sentinel(addresses).master_for(service, **self.group_options)
        if scheme == "cluster":
            seeds = [module.cluster.ClusterNode(*one) for one in addresses]
            return module.RedisCluster(startup_nodes=seeds, **self.group_options)
        host, port = addresses[0]
        username, _, password = login.partition(":")
        return module.Redis(host=host, port=port, username=username or None, password=password or None)

    def lock(self, name):
        return self.client.lock(name)


class Installed(RedisPy):
    """A call has the timeouts and the retries of its client, which go on while the fault lasts."""

    rival = "RedisPy"
    group_options = MappingProxyType({})
    repeats_release = False  # not before redis-py 8.2

    def __init__(self, urls, has_tasks):
        super().__init__(urls, has_tasks)
        importlib.import_module("redbolt.compat").install()

    @classmethod
    def time_to_enter(cls, wait, node_timeout):
        return wait + SOCKET_TIMEOUT

    @classmethod
    def time_to_leave(cls, node_timeout):
        return SOCKET_TIMEOUT

    def own_connections(self):
        pool = self.client.connection_pool
        return len(pool._available_connections) + len(pool._in_use_connections)


class InstalledWithTimeout(Installed):
    def lock(self, name):
        return self.client.lock(name, timeout=60)


class InstalledWithToken(InstalledWithTimeout):
    async def use(self, name, wait, block):
        lock = self.lock(name)
        if await result(lock.acquire(token=os.urandom(8).hex(), **waiting(wait))):
            await block(lock)
            await result(lock.release())


class SqlLock(Call):
    sites = ("postgresql", "mariadb")

    @functools.cached_property
    def sql(self):
        return importlib.import_module(f"{self.api.__name__}.sql")

    def lock(self, name):
        return self.sql.Lock(self.url, name)


class SqlReentrantLock(SqlLock):
    sites = ("postgresql",)

    def lock(self, name):
        return self.sql.ReentrantLock(self.url, name)


class SqlMultiLock(MultiLock, SqlLock):
    sites = ("postgresql",)

    def lock(self, name):
        return self.sql.MultiLock(self.sql.Lock(self.url, name), self.sql.Lock(self.url, f"{name}:second"))


class SqlOnce(Once):
    sites = ("postgresql",)
    rival = "SqlLock"


CALLS = {
    call.__name__: call
    for call in (
        *(Lock, WithBlock, ReentrantLock, FairLock, FencedLock, ReadLock, WriteLock, MultiLock),
        *(RedLock, ReentrantRedLock, Semaphore, PlainSemaphore),
        *(Resume, ResumeRedLock, Transaction, Once, Stock, RateLimiter),
        *(Installed, InstalledWithTimeout, InstalledWithToken),
        *(SqlLock, SqlReentrantLock, SqlMultiLock, SqlOnce),
    )
}
RIVALS = {**CALLS, "RedisPy": RedisPy}
