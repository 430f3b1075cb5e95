"""Threads or tasks that wait for one lock as separate processes do: each has an engine of its own."""

from contextlib import ExitStack

import redbolt
from redbolt._locks.redis.waiting import server_queue
from redbolt._locks.redis.waiting.server_queue import keys_of_queue

from .actors import Actor
from .clients import SLACK, eventually, raw
from .owners import TaskOwner, ThreadOwner

QUEUED_LOCK_TYPES = ("Lock", "RedLock", "ReentrantLock", "WriteLock", "Semaphore", "PlainSemaphore")
TICKETS, ENTRIES = keys_of_queue(b"name")
WAIT_TIMEOUT = 5 * SLACK


class Contender(Actor):
    """A thread or task with its own lock. ``acquisition`` is the future of its last acquire."""

    def acquire(self):
        self.acquisition = self.start(self.lock.acquire)
        return self

    def wait_until_held(self):
        assert self.acquisition.result(WAIT_TIMEOUT)
        return self

    def release(self):
        self.do(self.lock.release)


class Contenders(ExitStack):
    """Creates contenders. ``server`` stores the queue, and the locks connect to ``url``."""

    def __init__(self, api, engine_kind, nodes):
        super().__init__()
        self.api, self.engine_kind, self.lock_type, self.name = api, engine_kind, "Lock", "name"
        self.nodes = sorted(nodes, key=lambda node: redbolt.Node.from_url(node.url).address)[:3]
        self.server, self.url = self.nodes[0], self.nodes[0].url
        self._count = 0

    def new(self, url=None, **options):
        owner = self.enter_context(ThreadOwner() if self.api == "threads" else TaskOwner())
        self._count += 1
        query = f"?client_name=contender{self._count}"
        contender = Contender(owner)
        contender.api, contender.url = owner.locks, (url or self.url) + query
        servers = [node.url + query for node in self.nodes] if self.lock_type == "RedLock" else contender.url
        if self.lock_type == "PlainSemaphore":
            redbolt.PlainSemaphore(self.url, self.name).set_permits(1)
        else:
            options.setdefault("blocking_timeout", 2 * WAIT_TIMEOUT)
        if self.lock_type == "Semaphore":
            options.setdefault("permits", 1)
        make = getattr(contender.api, self.lock_type.replace("Write", "ReadWrite"))
        contender.lock = make(
            servers, self.name, **{"engine": self.engine_kind, "node_timeout": 2, **options}
        )
        contender.lock = contender.lock.write if self.lock_type == "WriteLock" else contender.lock
        return contender

    def ask(self, *command):
        return raw(self.server, *command)

    def wait_for_tickets(self, count):
        """Wait until the queue has ``count`` tickets, and their processes have subscribed."""
        tickets, entries = keys_of_queue(self.name.encode())

        def are_queued():
            queued, known = self.ask("ZRANGE", tickets, 0, -1), self.ask("HGETALL", entries)
            channels = [known[ticket].split()[0] for ticket in queued if ticket in known]
            subscribed = self.ask("PUBSUB", "CHANNELS") if channels else []
            return len(queued) == count and (queued or not known) and set(channels) <= set(subscribed)

        eventually(are_queued)

    def waiter(self, **options):
        """Return a new contender that has joined the queue."""
        before = self.ask("ZCARD", keys_of_queue(self.name.encode())[0])
        contender = self.new(**options).acquire()
        self.wait_for_tickets(before + 1)
        if before:
            eventually(self._last_has_confirmed, what="the new waiter has confirmed its queue entry")
        return contender

    def _last_has_confirmed(self):
        """A waiter behind others confirms its queue entry once it has subscribed. If that coincides with a
        release outside the queue, the waiter finds the lock free and overtakes the first waiter.
        """
        tickets, entries = keys_of_queue(self.name.encode())
        [ticket] = self.ask("ZRANGE", tickets, -1, -1)
        arrival = int(float(self.ask("ZSCORE", tickets, ticket)))
        deadline = int(self.ask("HGET", entries, ticket).split()[1])
        return deadline - arrival != server_queue.BEHIND_MS[1] * 1000

    def holder(self):
        """Return a new contender that has acquired the lock through the queue."""
        contender = self.new()
        contender.acquire().wait_until_held().release()  # detects which commands the server supports
        before = self.new().acquire().wait_until_held()
        contender.acquire()
        self.wait_for_tickets(1)
        before.release()
        contender.wait_until_held()
        self.wait_for_tickets(0 if "Semaphore" in self.lock_type else 1)
        return contender

    def assert_served_in_order(self, *queued):
        """Check that the contenders get the lock in this order, one at a time, and leave the queue empty."""
        for position, contender in enumerate(queued):
            contender.wait_until_held()
            assert not any(other.acquisition.done() for other in queued[position + 1 :])
            contender.release()
        self.wait_for_tickets(0)

    def transaction(self, contender, key="{name}stock"):
        """Let a contender begin a transaction, which ``contender.commit()`` ends."""
        block = contender.do(lambda: [contender.lock.transaction(key)])[0]
        enter, leave = ("__enter__", "__exit__") if self.api == "threads" else ("__aenter__", "__aexit__")
        contender.acquisition = contender.start(getattr(block, enter))
        contender.commit = lambda: contender.do(lambda: getattr(block, leave)(None, None, None))
        return contender
