"""A thread or a task that pauses before each call, and records the call's round trips."""

from functools import cached_property, partial
from urllib.parse import urlsplit
from uuid import uuid4

import redis.asyncio

import redbolt.asyncio

LEASE = 3600  # outlasts the pauses
NODE_TIMEOUT = 120  # a reply that nobody awaits must not be overdue after a pause


def new_name():
    """An unused name. All names are in one slot."""
    return f"{{shop}}:{uuid4().hex}"


class Worker:
    """Uses the first of the ``urls``, or all of them for a quorum."""

    def __init__(self, actors, network, urls, clock):
        self.is_task = actors.api == "tasks"
        self.engine_kind = actors.engine_kind
        self.module = redbolt.asyncio if self.is_task else redbolt
        self.do = actors.do
        self.urls = urls
        self.pause = 0
        self.elapsed = 0
        self.counts = []
        self._network = network
        self._clock = clock

    def make(self, kind, *arguments, **options):
        """Call the class or the function with this name."""
        where = self.urls if "RedLock" in kind else self.urls[0]
        options |= {"engine": self.engine_kind, "node_timeout": NODE_TIMEOUT}
        return getattr(self.module, kind)(where, *arguments, **options)

    def lock(self, kind="Lock", **options):
        return self.make(kind, new_name(), timeout=LEASE, **options)

    @cached_property
    def client(self):
        """A client of redis-py."""
        library = redis.asyncio if self.is_task else redis
        url = urlsplit(self.urls[0])
        options = {"password": url.password, "socket_timeout": NODE_TIMEOUT}
        if url.scheme == "sentinel":
            sentinel = library.Sentinel([(url.hostname, url.port)], sentinel_kwargs=options)
            return sentinel.master_for("main", **options)
        kind = library.RedisCluster if url.scheme == "cluster" else library.Redis
        return kind(host=url.hostname, port=url.port, **options)

    def decorated(self, decorator, **options):
        """A function that takes as long as a pause, and returns True."""

        def job():
            self._rest()
            return True

        async def async_job():
            return job()

        name = new_name()
        return self.make(decorator, lambda: name, **options)(async_job if self.is_task else job)

    def count(self, call, *arguments, **options):
        """Pause, make the call, and return its result."""
        self._rest()
        with self._network.counting() as count:
            result = self.do(partial(call, *arguments, **options))
        self.counts.append(count)
        return result

    def count_block(self, manager, body=lambda entered: None):
        """Count a ``with`` block that takes as long as a pause."""

        def work(entered):
            self._rest()
            body(entered)

        def block():
            with manager as entered:
                work(entered)

        async def async_block():
            async with manager as entered:
                work(entered)

        self.count(async_block if self.is_task else block)

    def _rest(self):
        self._clock(self.pause)
        self.elapsed += self.pause
