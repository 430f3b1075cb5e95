"""A holder whose writes a test can stall, and the check of its lease against the servers."""

from __future__ import annotations

import asyncio
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress

import redbolt
import redbolt.asyncio
from redbolt._base.clock import now_ns
from tests.support.actors import Actors
from tests.support.clients import SLACK, eventually, raw, urls_of
from tests.support.signals import Interrupted, interrupt
from tests.support.stalling_proxy import StallingProxy
from tests.system.late_writes.targets import Servers, make_lock

# These are far apart, so that no check depends on the machine's speed.
SHORT = 600
MEDIUM = 2000
LONG = 20_000
NODE_TIMEOUT = 10 * SLACK
PATIENCE = 20
PROXY_ERROR = "ERR Connection timed out"


class Holder:
    """One thread or task that holds a lock whose ``timeout`` is `SHORT`, unless the options differ."""

    def __init__(self, lock_type, servers: Servers, actors: Actors, clock, name="{name}") -> None:
        self.lock_type = lock_type
        self.servers = servers
        self.name = name
        self.do = actors.do
        self.module = redbolt if actors.api == "threads" else redbolt.asyncio
        self._actors = actors
        self._clock = clock
        self._held = []
        self._cancel = None

    def new_lock(self, timeout=SHORT, **options):
        options |= {"timeout": timeout, "node_timeout": NODE_TIMEOUT, "engine": self._actors.engine_kind}
        return make_lock(self.module, self.lock_type, self.servers.address, self.name, **options)

    def acquire(self, **options):
        """Acquire the lock on all servers."""
        self.lock = self.new_lock(**options)

        def is_on_all_servers():
            assert self.do(self.lock.acquire)
            self.lease = self.do(lambda: self.lock.lease)
            self.settle()
            nodes = self.servers.nodes
            if len(nodes) == 1 or all(map(self._has_token, nodes)):
                return True
            self.do(self.lock.release)  # a server that was still connecting has missed the acquire
            self.settle()
            for node in nodes:  # the release of a user without scripts may miss a server too
                raw(node, "DEL", self.name)
            return False

        eventually(is_on_all_servers, PATIENCE)
        self._held.append(self.lock)
        self._key = self.servers.prepare(self.lock_type, self.name)

    def enter(self, **options):
        """Begin a nested block."""
        inner = self.new_lock(**options)
        assert self.once_answered(lambda: inner.acquire(blocking=False))
        self._held.append(inner)

    def leave(self):
        """End the innermost block. This is a call for `do` or `stall`."""
        return self._held.pop().release()

    def hand_to(self, **options):
        """Let another lock object adopt the lease."""
        self.lock = self.new_lock(**options)
        self.do(lambda: self.lock.adopt(self.lease.hand_over()))
        self._held = [self.lock] * self.lease.count

    def extend(self, seconds, replace_ttl=False):
        assert self.once_answered(lambda: self.lock.extend(seconds, replace_ttl=replace_ttl))

    def once_answered(self, call):
        """Repeat a call while the engine reconnects."""

        def attempt():
            with suppress(redbolt.NodesUnavailable):
                return [self.do(call)]

        return eventually(attempt, PATIENCE, "a quorum answers")[0]

    def settle(self):
        """Wait until no write is in flight."""
        engine = self.lock._lock_engine
        eventually(lambda: not engine.pending(self.lease.value), PATIENCE, "all writes are answered")
        if self.lease.renewal is not None:
            eventually(lambda: not self.lease.renewal.busy, PATIENCE, "the renewal has ended")

    def renew(self, share=0.55):
        """Let this share of the lease pass, and wait for a renewal."""
        left = self.lease.left()
        due_ns = now_ns() + left * share * 1e9
        self._clock(left * share)
        eventually(
            lambda: self.lease._ttl_set_ns >= due_ns or self.lease.left() > left, PATIENCE, "a renewal"
        )

    def stall(self, call, way, **selection):
        """Make a call whose write is held back, and stop waiting for the reply in this way."""
        self._begin_stall(way, **selection)
        with _interruptible(), ThreadPoolExecutor(1) as pool:
            ending = pool.submit(self._stop_waiting, way)
            if way == "interrupt":
                with suppress(Interrupted):
                    call()
                    raise AssertionError("the call was not interrupted")
            elif way == "cancel":
                assert self.do(lambda: self._is_cancelled(call))
            else:
                with suppress(redbolt.NodesUnavailable):
                    self.do(call)
            ending.result()
        self._end_stall()

    def stall_renewal(self, way, **selection):
        """Let the watchdog send a renewal that is held back."""
        self._begin_stall(way, **selection)
        renewal = self.lease.renewal
        count = renewal.renewed
        self._clock(self.lease.left() * 0.45)

        def is_held_back():
            nonlocal count
            # A server to which the watchdog was still connecting has missed this renewal.
            if renewal.renewed > count and not renewal.busy and not self._is_held_back():
                count = renewal.renewed
                self._clock(self.lease.left() * 0.45)
            return self._is_held_back()

        eventually(is_held_back, PATIENCE, "the renewal is held back")
        self._stop_waiting(way)
        self._end_stall()

    def lose_last_server(self):
        """Take the last server down, and wait until the holder has no connection to it."""
        proxy = self.servers.proxies[-1]
        proxy.go_down()
        eventually(lambda: not proxy.has_clients, PATIENCE, "all connections are closed")

    def check_lease(self):
        """Deliver the late write, and check that a quorum keeps the key for as long as the lease says."""
        for proxy in self.servers.stalling:
            proxy.deliver()
        began = time.monotonic()
        left = self.lease.left()
        on_servers = self.servers.seconds_left(self.lock_type, self.name)
        elapsed = time.monotonic() - began
        assert left > 0, "the lease is lost"
        assert left - elapsed <= on_servers, f"left() is {left:.0f} s, but a quorum has {on_servers:.0f} s"

    def close(self):
        if not self._held:
            return
        self._held[:0] = [self.lock] * (self.lease.count - len(self._held))  # for acquires in `stall`
        while self._held:
            with suppress(redbolt.LockError, redbolt.NodesUnavailable):
                self.do(self.leave)

    def _has_token(self, node):
        if self.lock_type == "RedLock":
            return raw(node, "GET", self.name) == self.lease.value
        return raw(node, "HEXISTS", self.name, self.lease.value)

    def _begin_stall(self, way, **selection):
        self.settle()
        for proxy in self.servers.proxies:
            proxy.forget_replies()
        for proxy in self.servers.stalling:
            proxy.stall(self._key, PROXY_ERROR if way == "error" else None, **selection)

    def _is_held_back(self):
        return all(proxy.late for proxy in self.servers.stalling)

    def _stop_waiting(self, way):
        eventually(self._is_held_back, PATIENCE, "the write is held back")
        if self.servers.is_minority:
            self._wait_for_majority()
        if way == "cancel":
            self._cancel()
        elif way == "reset":
            self._reset_stalled()
        elif way == "timeout":
            self._clock(NODE_TIMEOUT)
            for proxy in self.servers.stalling:
                proxy.wake_client()
        elif way == "interrupt":
            signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)

    def _wait_for_majority(self):
        """Wait until the other servers have answered, so that only the stalled one times out."""
        [stalled, *others] = self.servers.proxies
        for proxy in others:
            eventually(lambda proxy=proxy: proxy.has_answered(stalled.late[0]), PATIENCE, "a reply")

    def _end_stall(self):
        """The engine sends no other write of the token to a server while it has the stalled connection."""
        self._reset_stalled()
        if self.servers.is_minority:
            return
        assert self.once_answered(self.lock.owned)

    def _reset_stalled(self):
        for proxy in self.servers.stalling:
            proxy.reset_stalled()
        for proxy in self.servers.stalling:
            eventually(lambda proxy=proxy: not proxy.is_stalled, PATIENCE)

    async def _is_cancelled(self, call):
        task = asyncio.current_task()
        self._cancel = lambda: task.get_loop().call_soon_threadsafe(task.cancel)
        try:
            await call()
        except asyncio.CancelledError:
            task.uncancel()
            return True
        return False


@contextmanager
def _interruptible():
    before = signal.signal(signal.SIGUSR1, interrupt)
    try:
        yield
    finally:
        signal.signal(signal.SIGUSR1, before)


@contextmanager
def behind_proxies(nodes, stalling, proxy_type=StallingProxy, user=""):
    """Yield `Servers` for the nodes. ``user`` is the part of a URL before the host."""
    with ExitStack() as stack:
        proxies = [stack.enter_context(proxy_type(node)) for node in nodes]
        urls = [url.replace("://", f"://{user}") for url in urls_of(proxies)]
        yield Servers(proxies, stalling, urls if len(urls) > 1 else urls[0])


@contextmanager
def holding(lock_type, servers, api, engine_kind, clock, name="{name}"):
    """Yield a `Holder`, and release its lock afterwards."""
    with (
        closing(Actors(api, engine_kind)) as actors,
        closing(Holder(lock_type, servers, actors, clock, name)) as holder,
    ):
        yield holder
