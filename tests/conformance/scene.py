"""Threads or tasks that enter a lock and stay until the test lets them go, so that a rule is written once."""

import asyncio
import inspect
import threading
import uuid
from concurrent.futures import FIRST_COMPLETED, Future, wait
from contextlib import ExitStack, contextmanager
from functools import cached_property

import redbolt
from tests.conformance.lock_types import BY_NAME
from tests.conformance.ways import DECORATOR, WAYS
from tests.support.actors import Actor
from tests.support.async_in_thread import LoopThread
from tests.support.clients import SLACK
from tests.support.owners import TaskOwner, ThreadOwner

LIMIT = 10 * SLACK


class Visit:
    """One stay inside a lock, through the scene's kept object or through a new one.

    Attributes:
        entered: done when the block has begun.
        may_leave: the block ends when this is done, and raises its exception if it has one.
        ended: its result is the exception that reached the caller, or None.
        held: the lock's ``held`` at the beginning and at the end of the block, where it has one.
        lock: the lock object, unless a decorator makes it.
        on_end: called by the holder as the last thing in a block that raises nothing.
    """

    def __init__(self, scene, way, kept, name=None):
        self.scene, self.way, self.kept, self.name = scene, way, kept, name or scene.name
        self.entered, self.may_leave, self.ended = Future(), Future(), Future()
        self.held, self.lock = [], None
        self.on_end = lambda: None

    def __repr__(self):
        return f"<{(self.way.threads or self.way.tasks).__name__}, {'kept' if self.kept else 'new'} object>"

    def manager(self):
        lock = self.lock = self.scene.kept_lock if self.kept else self.scene.lock(self.name)
        return lock if self.scene.type.block is None else self.scene.type.block(lock)

    def decorated(self):
        return self.scene.kept_function if self.kept else self.scene.function()

    @contextmanager
    def _inside(self, lock):
        has_held = hasattr(type(lock), "held")
        self.held += [lock.held] if has_held else []
        self.entered.set_result(None)
        yield
        self.held += [lock.held] if has_held else []
        self.on_end()

    def body(self, lock):
        signal = self.may_leave
        with self._inside(lock):
            while order := signal.result():
                call, outcome, signal = order
                try:
                    outcome.set_result(call(self.lock))
                except Exception as error:
                    outcome.set_exception(error)

    async def async_body(self, lock):
        signal = self.may_leave
        with self._inside(lock):
            while order := await asyncio.wrap_future(signal):
                call, outcome, signal = order
                try:
                    result = call(self.lock)
                    outcome.set_result(await result if inspect.isawaitable(result) else result)
                except Exception as error:
                    outcome.set_exception(error)

    def do(self, call):
        """The result of ``call(lock)``, which the holder runs inside its block. A task awaits it."""
        signal, self.may_leave, outcome = self.may_leave, Future(), Future()
        signal.set_result((call, outcome, self.may_leave))
        return outcome.result(LIMIT)

    @contextmanager
    def recorded(self):
        try:
            yield
        except Exception as error:
            self.ended.set_result(error)
        else:
            self.ended.set_result(None)

    def leave(self, error=None):
        """End the block, with ``error`` if there is one. Returns the exception that reached the caller."""
        if error is None:
            self.may_leave.set_result(None)
        else:
            self.may_leave.set_exception(error)
        return self.ended.result(LIMIT)


def inside(visits, seconds=LIMIT):
    """Wait until one of the visits has entered, and return all that have."""
    wait([event for visit in visits for event in (visit.entered, visit.ended)], seconds, FIRST_COMPLETED)
    for visit in visits:
        if visit.ended.done() and not visit.entered.done():
            raise visit.ended.result()
    return [visit for visit in visits if visit.entered.done()]


class Scene:
    """One type of lock on some servers, for "threads" or for "tasks" of one event loop.

    Attributes:
        entries: each way that fits, with the kept object and with a new one: the arguments of `start`.
        object_entries: those in which the caller has the lock object.
    """

    def __init__(self, lock_type, servers, offers, callers, prefix="order"):
        self.type, self.servers, self.name = lock_type, servers, f"{prefix}:{uuid.uuid4().hex}"
        self.rival = BY_NAME[lock_type.rival or lock_type.name]
        self.ways = [way for way in WAYS if way.needs in offers and way.fits(lock_type)]
        self.entries = [(way, kept) for way in self.ways for kept in (True, False)]
        self.object_entries = [(way, kept) for way, kept in self.entries if way is not DECORATOR]
        self.offers, self._options = offers, {}
        self._api = getattr(servers, callers)
        self._loop = LoopThread() if callers == "tasks" else None
        self._visits, self._threads = [], []
        self.kept_lock = self.lock(self.name)

    def use(self, **options):
        """Give these options to all locks from now on, except to rivals."""
        self._options = options
        self.kept_lock = self.lock(self.name)
        vars(self).pop("kept_function", None)

    def lock(self, name):
        return self.type.new(self._api, self.servers, name, **self._options)

    @contextmanager
    def caller(self):
        """Another thread or task, which ends with the block."""
        with TaskOwner() if self._loop else ThreadOwner() as owner:
            yield Actor(owner)

    def function(self):
        def work(name, body):
            body(None)

        async def async_work(name, body):
            await body(None)

        options = {
            "lock_class": getattr(self._api, self.type.class_name),
            **self.type.arguments,
            **self._options,
        }
        locked = redbolt.locked(self.type.address(self.servers), "{name}", **options)
        return locked(async_work if self._loop else work)

    @cached_property
    def kept_function(self):
        return self.function()

    def run(self, visits):
        """Make the visits one after the other, in this thread or in one task."""

        async def in_task():
            for visit in visits:
                with visit.recorded():
                    await visit.way.tasks(visit, visit.async_body)

        if self._loop:
            self._loop.do(in_task())
            return
        for visit in visits:
            with visit.recorded():
                visit.way.threads(visit, visit.body)

    def start(self, way, kept, name=None):
        """Begin a visit in a new thread or task."""
        visit = Visit(self, way, kept, name)
        self._visits.append(visit)
        self._threads.append(threading.Thread(target=self.run, args=([visit],), daemon=True))
        self._threads[-1].start()
        return visit

    def enter(self, way, kept, name=None):
        visit = self.start(way, kept, name)
        assert inside([visit]), visit
        return visit

    def enter_side_by_side(self, ways):
        """A visit for each way, each with a name of its own."""
        return [self.enter(way, False, f"{self.name}:{number}:") for number, way in enumerate(ways)]

    @contextmanager
    def rivals(self, name=None):
        """Take all that is free without waiting, as somebody else. Yields the number of holders."""
        with ExitStack() as stack:
            locks = [
                self.rival.new(self.servers.threads, self.servers, name or self.name)
                for _ in range(self.rival.holders)
            ]
            yield len([stack.callback(lock.release) for lock in locks if self.try_to_take(lock)])

    def try_to_take(self, lock):
        return lock.acquire(blocking=False)

    def is_free(self, name=None):
        with self.rivals(name) as count:
            return count == self.rival.holders

    def close(self):
        for visit in self._visits:
            if not visit.may_leave.done():
                visit.may_leave.set_result(None)
        stuck = wait([visit.ended for visit in self._visits], LIMIT).not_done
        assert not stuck
        for thread in self._threads:
            thread.join()
        if self._loop:
            self._loop.close()
        # The suite freezes what outlives a test. A closed engine that stayed so would follow each failover.
        vars(self).clear()
