"""What a path works with: locks that have the cell's option, a caller, and the checks."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress

import redbolt
import redbolt.asyncio
from tests.support.actors import Actors
from tests.support.clients import eventually, raw
from tests.system.safety_options.options import LEASE, NAME, PATIENCE, Claim, Ignored, Option

FOREVER = 600
"""A timeout that ends only when the clock is moved."""
ON_A_QUORUM = {"Lock": "RedLock", "ReentrantLock": "ReentrantRedLock"}


class Scene(ExitStack):
    """One cell while it runs. It must end in a check, or in a refusal that the option's fault explains.

    Attributes:
        options: the arguments of a lock with the option, and ``plain`` those of one without.
        servers: the first argument of a lock that can have a quorum, and ``url`` that of any other.
        spare_url: a server that the option's fault leaves alone.
        promise: what `check` calls with the caller's claim.
    """

    def __init__(self, option: Option, actors: Actors, spare_url: str) -> None:
        super().__init__()
        self.spare_url, self.promise = spare_url, option.check
        self.option, self.actors, self.do = option, actors, actors.do
        self.is_task = actors.api == "tasks"
        self.api = redbolt.asyncio if self.is_task else redbolt
        self.url = option.urls[0]
        self.servers = option.urls if len(option.urls) > 1 else self.url
        self.plain = {"timeout": LEASE, "blocking_timeout": 0, "node_timeout": PATIENCE}
        if "prefix" in option.arguments:  # without it, the lock would be another one
            self.plain |= option.arguments
        self.options = self.plain | option.needs | option.arguments
        self.is_checked, self._is_holding, self._hits_before = False, False, None

    # ---- Locks ----

    def lock(self, kind="Lock", *, name=NAME, plain=False, api=None, servers=None, **changes):
        """A lock of a class, or the "read" or "write" side of a `ReadWriteLock`."""
        options = (self.plain if plain else self.options) | changes
        api = api or self.api
        if kind in ("read", "write"):
            return getattr(api.ReadWriteLock(self.url, name, **options), kind)
        if kind == "Semaphore":
            return api.Semaphore(self.url, name, 1, **options)
        if kind not in ON_A_QUORUM:
            return getattr(api, kind)(self.url, name, **options)
        kind = kind if self.servers == self.url else ON_A_QUORUM[kind]
        return getattr(api, kind)(servers or self.servers, name, **options)

    def hold(self, lock):
        """Acquire a lock before the fault, and keep it until the cell ends."""
        assert self.do(lambda: lock.acquire(blocking_timeout=PATIENCE))
        self.callback(self.release, lock)
        self._is_holding = True
        return lock

    def release(self, lock) -> None:
        """Release a lock that the fault or the check may have taken away."""
        with suppress(redbolt.LockError):
            self.do(lock.release)

    @contextmanager
    def block(self, manager):
        """A ``with`` statement of the caller."""
        if not self.is_task:
            with manager as value:
                yield value
            return
        block = _async_with(manager)
        [value] = self.do(block.__aenter__)
        try:
            yield value
        except BaseException as error:
            failure = type(error), error, error.__traceback__
            self.do(lambda: block.__aexit__(*failure))
            raise
        self.do(lambda: block.__aexit__(None, None, None))

    def function(self, body):
        """A function for a decorator, which calls ``body``."""
        pool = self.enter_context(ThreadPoolExecutor(1))

        async def in_task():
            await asyncio.wrap_future(pool.submit(body))

        return in_task if self.is_task else lambda: body()

    # ---- The fault ----

    def begin_fault(self) -> None:
        self.option.begin_fault(self._is_holding)
        self._hits_before = self.option.hits()

    def hits(self) -> int:
        """How often requests have run into the fault."""
        return 0 if self._hits_before is None else self.option.hits() - self._hits_before

    def attempt(self, call) -> bool:
        """Make a call, and return whether it has succeeded. Only the fault may make it fail."""
        before = self.hits()
        try:
            self.do(call)
        except redbolt.RedboltError:
            if self.hits() == before:
                raise
            return False
        return True

    def attempt_on_a_new_connection(self, call) -> bool:
        """Like `attempt`. A new connection has written nothing, so ``WAIT`` alone would confirm anything."""
        raw(self.option.primary, "CLIENT", "KILL", "TYPE", "normal")
        with suppress(redbolt.RedboltError):  # the call may still find the closed connection
            return self.attempt(call)
        return self.attempt(call)

    @contextmanager
    def impatience(self):
        """End the waits in this block once the caller has run into the fault again and again."""
        has_ended, before = False, self.hits()

        def give_up():
            eventually(lambda: has_ended or self.hits() >= before + 3, 3 * PATIENCE)
            if not has_ended:
                self.option.time.advance(FOREVER)

        with ThreadPoolExecutor(1) as pool:
            watcher = pool.submit(give_up)
            try:
                yield
            finally:
                has_ended = True
                watcher.result()

    # ---- The checks ----

    def check(self, lock=None, **claim) -> None:
        """The caller was told that it holds the lock. Check that the option covers that."""
        if lock is not None:
            claim["lease"] = self.do(lambda: lock.lease)
            assert claim["lease"].held
        self.promise(Claim(**claim))
        self.is_checked = True

    def take(self, lock) -> None:
        with self.block(lock):
            self.check(lock)

    def written(self) -> None:
        """The caller was told that a write is done, although the replica is frozen."""
        raise Ignored("a write that no replica has was reported as done")

    def run(self, path) -> None:
        try:
            path(self)
        except redbolt.RedboltError as error:  # a refusal, or a release after the check
            if not self.is_checked and not self.hits():
                raise AssertionError("the fault does not explain this refusal") from error
        else:
            assert self.is_checked or self.hits(), "the path has neither got the lock nor met the fault"


@asynccontextmanager
async def _async_with(manager):
    async with manager as value:
        yield [value]  # in a list, or the actor would await a value that is awaitable
