"""The calls that the recovery tests make, all with default options. To add one, subclass `Call` and list the
subclass in `CALLS`.

Each call is written once, as a coroutine. With the thread API the coroutine never suspends, and `run_sync`
runs it.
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
LEASE = 30  # seconds, redbolt's default TTL
SOCKET_TIMEOUT = 5  # seconds, redis-py's default


def run_sync(coroutine):
    """Run a coroutine that never suspends."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        return end.value
    raise RuntimeError("a call for threads has suspended")


async def maybe_await(value):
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


def wait_options(wait):
    return {"blocking_timeout": wait} if wait else {"blocking": False}


class Call:
    """Acquires and releases a resource that only one caller may hold.

    Attributes:
        deployments: the kinds of deployment that support the call.
        contender: the watcher's call; None for the same call.
        requests: how many node timeouts an acquire may take, beyond its waiting time.
        can_wait: whether the call can wait for another holder.
        is_renewed: whether the call has a renewed lease.
        repeats_release: whether the program may retry a failed release.
        finishes_release: whether redbolt completes a failed release in the background.
        window: the seconds after which the resource becomes free without a release.
    """

    deployments = ONE_PRIMARY
    contender = None
    requests = 1
    can_wait = is_renewed = repeats_release = finishes_release = True
    window = None

    def __init__(self, urls, is_async):
        self.urls, self.url, self.is_async = urls, urls[0], is_async
        self.api = importlib.import_module("redbolt.asyncio") if is_async else redbolt

    @classmethod
    def max_acquire_time(cls, wait, node_timeout):
        """The guaranteed maximum duration of an acquire. A wait may end with one more request."""
        return wait + (cls.requests + bool(wait)) * node_timeout

    @classmethod
    def max_release_time(cls, node_timeout):
        return node_timeout

    async def use(self, name, wait, block):
        """Await ``block(lock)`` as the holder, unless the name is still taken after ``wait`` seconds."""
        lock = self.lock(name)
        if await maybe_await(lock.acquire(**wait_options(wait))):
            await block(lock)
            await block.release(lock.release)

    async def sleep(self, seconds):
        await maybe_await((asyncio if self.is_async else time).sleep(seconds))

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
    contender = "WriteLock"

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
    def max_release_time(cls, node_timeout):
        return 2 * node_timeout


class RedLock(Call):
    deployments = ("quorum",)

    def lock(self, name):
        return self.api.RedLock(self.urls, name)


class ReentrantRedLock(RedLock):
    def lock(self, name):
        return self.api.ReentrantRedLock(self.urls, name)


class PlainSemaphore(Call):
    """The permits have no owner, so a caller cannot tell whether to retry a failed release."""

    requests = 2
    is_renewed = repeats_release = finishes_release = False

    async def use(self, name, wait, block):
        semaphore = self.api.PlainSemaphore(self.url, name)
        await maybe_await(semaphore.set_permits(1))
        if await maybe_await(semaphore.acquire(**wait_options(wait))):
            await block(None)
            await maybe_await(semaphore.release())


class WithBlock(Call):
    contender = "Lock"
    repeats_release = False

    async def use(self, name, wait, block):
        with suppress(redbolt.LockTimeout):
            async with entered(self.api.Lock(self.url, name, **wait_options(wait))) as lock:
                await block(lock)


class Resume(WithBlock):
    deployments = ("redis", "sentinel", "cluster")
    requests = 4  # a `Locker` tries three times

    async def use(self, name, wait, block):
        is_quorum = len(self.urls) > 1
        servers = self.urls if is_quorum else self.url
        token = await maybe_await(self.api.Locker(servers).acquire(name, blocking_timeout=wait or None))
        if token is not None:
            lock = (self.api.RedLock if is_quorum else self.api.Lock)(servers, name)
            async with entered(lock.resume(token)):
                await block(lock)


class ResumeRedLock(Resume):
    deployments = ("quorum",)
    contender = "RedLock"


class Transaction(WithBlock):
    @classmethod
    def max_release_time(cls, node_timeout):
        return 10 + 2 * node_timeout  # a transaction keeps querying the outcome of its commit

    async def use(self, name, wait, block):
        lock, key = self.api.Lock(self.url, name), f"{name}:count"
        with suppress(redbolt.LockTimeout):
            async with entered(lock.transaction(key, **wait_options(wait))) as transaction:
                transaction[key] = int(transaction.get(key, 0)) + 1
                await block(lock)


class Once(WithBlock):
    """During an outage, `once` retries for one lease length, both before and after the job."""

    can_wait = False

    @classmethod
    def max_acquire_time(cls, wait, node_timeout):
        return LEASE + 2 * node_timeout

    @classmethod
    def max_release_time(cls, node_timeout):
        return LEASE + 2 * node_timeout

    async def use(self, name, wait, block):
        async def task():
            await block(None)

        def job():
            run_sync(block(None))

        template = name.replace("{", "{{").replace("}", "}}")
        await maybe_await(redbolt.once(self.url, template, "1h")(task if self.is_async else job)())


class Stock(Call):
    """Reserves the only unit of an item. After a failed release, the reservation stays."""

    can_wait = is_renewed = finishes_release = False

    @classmethod
    def max_acquire_time(cls, wait, node_timeout):
        return 2 * cls.max_release_time(node_timeout)

    @classmethod
    def max_release_time(cls, node_timeout):
        return 10 + 2 * node_timeout  # a `Stock` keeps querying the outcome

    async def use(self, name, wait, block):
        stock, order = self.api.Stock(self.url, prefix="{shop}:stock:"), os.urandom(8).hex()
        await maybe_await(stock.add({name: 1}, id=f"delivery:{name}"))
        with suppress(redbolt.OutOfStock):
            await maybe_await(stock.reserve({name: 1}, id=order))
            await block(None)
            await block.release(lambda: stock.release(order))


class RateLimiter(Call):
    is_renewed = repeats_release = finishes_release = False
    window = 5

    async def use(self, name, wait, block):
        limiter = self.api.RateLimiter(self.url, name, f"1/{self.window}s")
        if await maybe_await(limiter.acquire(**wait_options(wait))):
            await block(None)


class RedisPy(Call):
    """The lock of redis-py, which is not renewed. It is the contender for the calls after `install()`."""

    is_renewed = False
    # The watcher must not wait long for an unresponsive primary.
    group_options = MappingProxyType({"socket_timeout": 0.4, "socket_connect_timeout": 0.4})

    @functools.cached_property
    def client(self):
        module = importlib.import_module("redis.asyncio" if self.is_async else "redis")
        scheme, _, rest = self.url.partition("://")
        credentials, _, rest = rest.rpartition("@")
        hosts, _, service = rest.partition("/")
        addresses = [(host, int(port)) for host, port in (address.split(":") for address in hosts.split(","))]
        if scheme == "sentinel":
            return module.Sentinel(addresses).master_for(service, **self.group_options)
        if scheme == "cluster":
            seeds = [module.cluster.ClusterNode(*address) for address in addresses]
            return module.RedisCluster(startup_nodes=seeds, **self.group_options)
        host, port = addresses[0]
        username, _, password = credentials.partition(":")
        return module.Redis(host=host, port=port, username=username or None, password=password or None)

    def lock(self, name):
        return self.client.lock(name)


class Installed(RedisPy):
    """redis-py's lock after `install()`. It uses its client's timeouts, and retries while the fault lasts."""

    contender = "RedisPy"
    group_options = MappingProxyType({})
    repeats_release = False  # redis-py can retry a failed release only since 8.2

    def __init__(self, urls, is_async):
        super().__init__(urls, is_async)
        importlib.import_module("redbolt.compat").install()

    @classmethod
    def max_acquire_time(cls, wait, node_timeout):
        return wait + SOCKET_TIMEOUT

    @classmethod
    def max_release_time(cls, node_timeout):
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
        if await maybe_await(lock.acquire(token=os.urandom(8).hex(), **wait_options(wait))):
            await block(lock)
            await maybe_await(lock.release())


class SqlLock(Call):
    deployments = ("postgresql", "mariadb")

    @functools.cached_property
    def sql(self):
        return importlib.import_module(f"{self.api.__name__}.sql")

    def lock(self, name):
        return self.sql.Lock(self.url, name)


class SqlReentrantLock(SqlLock):
    deployments = ("postgresql",)

    def lock(self, name):
        return self.sql.ReentrantLock(self.url, name)


class SqlMultiLock(MultiLock, SqlLock):
    deployments = ("postgresql",)

    def lock(self, name):
        return self.sql.MultiLock(self.sql.Lock(self.url, name), self.sql.Lock(self.url, f"{name}:second"))


class SqlOnce(Once):
    deployments = ("postgresql",)
    contender = "SqlLock"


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
CONTENDER_CALLS = {**CALLS, "RedisPy": RedisPy}
