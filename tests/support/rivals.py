"""Threads or tasks that wait for one lock as separate processes do: each has an engine of its own."""

from contextlib import ExitStack

import redbolt
from redbolt._waiting import server_queue
from redbolt._waiting.server_queue import keys_of_queue

from .actors import Actor
from .clients import SLACK, eventually, raw
from .owners import TaskOwner, ThreadOwner

TYPES = ("Lock", "RedLock", "ReentrantLock", "WriteLock", "Semaphore", "PlainSemaphore")
TICKETS, SLEEPERS = keys_of_queue(b"name")
LIMIT = 5 * SLACK


class Rival(Actor):
    """One of them. ``got`` is the future of its last acquire."""

    def acquire(self):
        self.got = self.start(self.lock.acquire)
        return self

    def holds(self):
        assert self.got.result(LIMIT)
        return self

    def release(self):
        self.do(self.lock.release)


class Rivals(ExitStack):
    """Makes them. ``server`` has the queue; ``url`` is what the locks get."""

    def __init__(self, api, engine_kind, nodes):
        super().__init__()
        self.api, self.engine_kind, self.lock_type, self.name = api, engine_kind, "Lock", "name"
        self.nodes = sorted(nodes, key=lambda node: redbolt.Node.from_url(node.url).address)[:3]
        self.server, self.url = self.nodes[0], self.nodes[0].url
        self._count = 0

    def new(self, url=None, **options):
        owner = self.enter_context(ThreadOwner() if self.api == "threads" else TaskOwner())
        self._count += 1
        query = f"?client_name=rival{self._count}"
        rival = Rival(owner)
        rival.api, rival.url = owner.locks, (url or self.url) + query
        where = [node.url + query for node in self.nodes] if self.lock_type == "RedLock" else rival.url
        if self.lock_type == "PlainSemaphore":
            redbolt.PlainSemaphore(self.url, self.name).set_permits(1)
        else:
            options.setdefault("blocking_timeout", 2 * LIMIT)
        if self.lock_type == "Semaphore":
            options.setdefault("permits", 1)
        make = getattr(rival.api, self.lock_type.replace("Write", "ReadWrite"))
        rival.lock = make(where, self.name, **{"engine": self.engine_kind, "node_timeout": 2, **options})
        rival.lock = rival.lock.write if self.lock_type == "WriteLock" else rival.lock
        return rival

    def ask(self, *command):
        return raw(self.server, *command)

    def listed(self, count):
        """Wait until the queue has so many tickets, whose processes are subscribed."""
        tickets, places = keys_of_queue(self.name.encode())

        def are_listed():
            line, known = self.ask("ZRANGE", tickets, 0, -1), self.ask("HGETALL", places)
            mailboxes = [known[ticket].split()[0] for ticket in line if ticket in known]
            subscribed = self.ask("PUBSUB", "CHANNELS") if mailboxes else []
            return len(line) == count and (line or not known) and set(mailboxes) <= set(subscribed)

        eventually(are_listed)

    def waiter(self, **options):
        """One that has joined the queue."""
        before = self.ask("ZCARD", keys_of_queue(self.name.encode())[0])
        rival = self.new(**options).acquire()
        self.listed(before + 1)
        if before:
            eventually(self._last_has_confirmed, what="it has confirmed its place")
        return rival

    def _last_has_confirmed(self):
        """A waiter behind others confirms its place once it has subscribed. If that coincides with a release
        outside the queue, it finds the lock free and overtakes the first waiter.
        """
        tickets, places = keys_of_queue(self.name.encode())
        [ticket] = self.ask("ZRANGE", tickets, -1, -1)
        arrival = int(float(self.ask("ZSCORE", tickets, ticket)))
        deadline = int(self.ask("HGET", places, ticket).split()[1])
        return deadline - arrival != server_queue.BEHIND_MS[1] * 1000

    def holder(self):
        """One that has got the lock through the queue."""
        rival = self.new()
        rival.acquire().holds().release()  # it learns which commands the server has
        before = self.new().acquire().holds()
        rival.acquire()
        self.listed(1)
        before.release()
        rival.holds()
        self.listed(0 if "Semaphore" in self.lock_type else 1)
        return rival

    def serve(self, *line):
        """They get the lock in this order, one at a time, and leave no queue."""
        for place, rival in enumerate(line):
            rival.holds()
            assert not any(other.got.done() for other in line[place + 1 :])
            rival.release()
        self.listed(0)

    def transaction(self, rival, key="{name}stock"):
        """Let it begin a transaction. ``rival.commit()`` ends that."""
        block = rival.do(lambda: [rival.lock.transaction(key)])[0]
        enter, leave = ("__enter__", "__exit__") if self.api == "threads" else ("__aenter__", "__aexit__")
        rival.got = rival.start(getattr(block, enter))
        rival.commit = lambda: rival.do(lambda: getattr(block, leave)(None, None, None))
        return rival
