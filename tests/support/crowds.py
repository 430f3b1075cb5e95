"""Plays the other processes of a crowd, and stretches its time limits so that stalls do not matter."""

import asyncio
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing

import pytest
import redis

from redbolt._base.clock import NEVER
from redbolt._locks.redis.waiting.crowds import Crowd
from redbolt._redis.protocol.commands import QUEUE_JOIN
from tests.support.clients import SLACK, eventually, raw

# The stretched limits, in seconds. Tests pass them by moving the clock.
RACE_INTERVAL = 30
CROWD_TTL = 600
MAX_IGNORE = 40
LONG = 5000
"""A polling interval, lease or timeout that no test reaches."""
TIMEOUT = 10 * SLACK
"""How long a test waits for the result of a call."""

SECOND_NS = 10**9
STRETCHED_LIMITS = {
    "redbolt._locks.redis.waiting.crowds._MAX_RACE_INTERVAL_NS": RACE_INTERVAL * SECOND_NS,
    "redbolt._locks.redis.waiting.crowds._CROWD_TTL_NS": CROWD_TTL * SECOND_NS,
    "redbolt._locks.redis.waiting.crowds._MAX_IGNORE_NS": MAX_IGNORE * SECOND_NS,
    "redbolt._redis.engine.listener._MAX_SILENCE_NS": LONG * SECOND_NS,
    "redbolt.compat.redis_py._queue_entry._ENTRY_TTL_MS": b"%d" % (LONG * 1000),
}
CREDENTIALS = {"username": "app", "password": "secret"}
AHEAD = b"ahead"
"""The ticket of `Contenders.join`."""

_QUEUE_SCRIPT = QUEUE_JOIN.variants[-1][1]

in_crowd = pytest.mark.usefixtures("crowded")


@pytest.fixture
def stretched_limits(monkeypatch):
    """Apply `STRETCHED_LIMITS`."""
    for path, value in STRETCHED_LIMITS.items():
        monkeypatch.setattr(path, value)


@pytest.fixture
def crowded(monkeypatch):
    """Every key counts as crowded from the start."""
    monkeypatch.setattr(Crowd, "until_ns", NEVER)


@pytest.fixture
def crowd_backoffs(monkeypatch):
    """The backoffs that waiters have begun, in seconds."""
    backoffs = []
    take_backoff_ns = Crowd.take_backoff_ns

    def record(crowd, time_left_ns):
        backoff_ns = take_backoff_ns(crowd, time_left_ns)
        backoffs.append(backoff_ns / SECOND_NS)
        return backoff_ns

    monkeypatch.setattr(Crowd, "take_backoff_ns", record)
    return backoffs


@pytest.fixture
def after_rush(crowded, monkeypatch):
    """Every key is crowded, and has the longest backoff."""
    monkeypatch.setattr(Crowd, "_backoff_ns", MAX_IGNORE * SECOND_NS)


@pytest.fixture
def contenders(valkey):
    """The `Contenders` for the key "name" on `valkey`."""
    with Contenders(valkey) as created:
        yield created


def add_user(server, *rules):
    """Create the user of `CREDENTIALS` with all commands, and only the keys and channels of ``rules``."""
    raw(server, "ACL", "SETUSER", "app", "reset", "on", ">secret", "+@all", "resetchannels", *rules)


def keeps_waiting(future, seconds=0.05):
    """Return whether a call is still running after a moment. A slow machine cannot make this false."""
    return not wait([future], seconds * SLACK).done


def end_waits(futures, clock):
    """Move the clock until the calls have ended. Only a failed test leaves any."""
    while wait([future for future in futures if not future.done()], 0.05).not_done:
        clock(LONG)


class Contenders:
    """The other processes that want a key. One of them holds it from the start.

    Attributes:
        client: a client of the key's server.
        queue_keys: the keys of the queue in which the waiters of redis-py's lock take turns.
    """

    def __init__(self, server, name="name"):
        self.name = name
        self.queue_keys = f"redbolt_queue:{{{name}}}:turns", f"redbolt_queue:{{{name}}}:turns:sleepers"
        self.client = redis.Redis.from_url(server.url, socket_timeout=TIMEOUT)

    def __enter__(self):
        self.acquire()
        return self

    def __exit__(self, *error):
        self.client.close()

    # ---- the key ----

    def acquire(self):
        self.client.set(self.name, "contender", ex=LONG)

    def release(self):
        self.client.delete(self.name)

    def is_watched(self):
        """Whether a waiter has asked the server to report the next change of a key."""
        return self.client.info("stats")["tracking_total_keys"] > 0

    def win_races(self, count=1):
        """Change the holder ``count`` times, each time once a waiter watches the key."""
        for _ in range(count):
            self.await_watcher()
            self.acquire()

    def await_watcher(self):
        eventually(self.is_watched, 10, "a waiter watches the key")

    def calls(self, command):
        """How often the server has run a command, in scripts too."""
        return self.client.info("commandstats").get(f"cmdstat_{command}", {"calls": 0})["calls"]

    # ---- the queue ----

    def join(self):
        """Join the queue with the ticket `AHEAD`, which stays there until `quit`."""
        entry = "redbolt_mailbox:f0 %d 0 "
        self.client.eval(_QUEUE_SCRIPT, 3, self.name, *self.queue_keys, "join", AHEAD, "", entry, LONG * 1000)

    def quit(self, client=None):
        """Give the turn to the next waiter. ``client`` may be a pipeline."""
        (self.client if client is None else client).eval(
            _QUEUE_SCRIPT, 3, self.name, *self.queue_keys, "quit", AHEAD
        )

    def waiters(self):
        """The tickets in the queue, except `AHEAD`."""
        return [ticket for ticket in self.client.zrange(self.queue_keys[0], 0, -1) if ticket != AHEAD]

    def await_join(self):
        """Wait until exactly one other waiter is in the queue, and return its ticket."""
        (ticket,) = eventually(self.waiters, 10, "a waiter has joined the queue")
        return ticket

    def await_quit(self):
        eventually(lambda: not self.waiters(), 10, "the waiter has quit the queue")


class Callers:
    """Runs the lock calls of a `tests.compat.harness.Harness`, each in its own thread or task."""

    def __init__(self, harness, clock):
        self._harness = harness
        self._clock = clock
        self._futures = []
        self._is_closing = False
        self._threads = ThreadPoolExecutor(8)
        if harness.for_asyncio:
            self._threads.submit(harness.loop.run_forever)

    def connect(self, server, **options):
        return self._harness.connect(server, **{"socket_timeout": LONG, **options})

    def lock(self, client, name="name", sleep=LONG, after_attempt=lambda acquired: None):
        """Create a lock that calls ``after_attempt`` with the result of each attempt."""

        def finish(acquired):
            assert not self._is_closing, "the test has left a waiter behind"
            after_attempt(acquired)
            return acquired

        class ThreadLock(self._harness.lock_class()):
            def do_acquire(self, token):
                return finish(super().do_acquire(token))

        class TaskLock(self._harness.lock_class()):
            async def do_acquire(self, token):
                return finish(await super().do_acquire(token))

        lock_class = TaskLock if self._harness.for_asyncio else ThreadLock
        return lock_class(client, name, LONG, sleep, thread_local=False)

    def start(self, method, **options):
        """Begin a call, and return its future."""
        if self._harness.for_asyncio:
            future = asyncio.run_coroutine_threadsafe(_call_async(method, options), self._harness.loop)
        else:
            future = self._threads.submit(method, **options)
        self._futures.append(future)
        return future

    def do(self, method, **options):
        return self.start(method, **options).result(TIMEOUT)

    def close(self):
        self._is_closing = True
        end_waits(self._futures, self._clock)
        if self._harness.for_asyncio:
            self._harness.loop.call_soon_threadsafe(self._harness.loop.stop)
        self._threads.shutdown()


async def _call_async(method, options):
    return await method(**options)


@pytest.fixture
def callers(harness, clock, stretched_limits):
    with closing(Callers(harness, clock)) as created:
        yield created


@pytest.fixture
def client(callers, valkey):
    return callers.connect(valkey)


def start_behind(callers, contenders, lock, **options):
    """Start an acquire that is second in the queue, and return its future."""
    contenders.join()
    acquiring = callers.start(lock.acquire, **options)
    contenders.await_join()
    return acquiring
