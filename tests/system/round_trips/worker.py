"""A thread or a task that idles before each call, and records the call's round trips."""

from functools import cached_property, partial
from urllib.parse import urlsplit
from uuid import uuid4

import redis.asyncio

import redbolt.asyncio

LEASE = 3600  # seconds; longer than the simulated idle periods
NODE_TIMEOUT = 120  # seconds; so that an unread reply does not time out during an idle period


def new_name():
    """An unused name. All names are in one slot."""
    return f"{{shop}}:{uuid4().hex}"


class Worker:
    """Makes calls and records their round trips. Quorum locks use all ``urls``, other types only
    the first.
    """

    def __init__(self, actors, network, urls, clock):
        self.is_task = actors.api == "tasks"
        self.engine_kind = actors.engine_kind
        self.module = redbolt.asyncio if self.is_task else redbolt
        self.do = actors.do
        self.urls = urls
        self.idle_seconds = 0
        self.elapsed = 0
        self.counts = []
        self._network = network
        self._clock = clock

    def make(self, kind, *arguments, **options):
        """Call the redbolt class or function named ``kind`` with this worker's servers and options."""
        target = self.urls if "RedLock" in kind else self.urls[0]
        options |= {"engine": self.engine_kind, "node_timeout": NODE_TIMEOUT}
        return getattr(self.module, kind)(target, *arguments, **options)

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
        """Return a decorated function that lasts one idle period and returns True."""

        def job():
            self._idle()
            return True

        async def async_job():
            return job()

        name = new_name()
        return self.make(decorator, lambda: name, **options)(async_job if self.is_task else job)

    def count(self, call, *arguments, **options):
        """Simulate an idle period, make the call, record its round trips, and return its result."""
        self._idle()
        with self._network.counting() as count:
            result = self.do(partial(call, *arguments, **options))
        self.counts.append(count)
        return result

    def count_block(self, manager, body=lambda entered: None):
        """Count the round trips of a ``with`` block that lasts one idle period."""

        def work(entered):
            self._idle()
            body(entered)

        def block():
            with manager as entered:
                work(entered)

        async def async_block():
            async with manager as entered:
                work(entered)

        self.count(async_block if self.is_task else block)

    def _idle(self):
        self._clock(self.idle_seconds)
        self.elapsed += self.idle_seconds
