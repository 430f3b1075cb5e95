"""Runs lock holders as threads or as tasks behind one interface, so that each rule is written only once."""

import asyncio
import inspect
import threading
import uuid
from concurrent.futures import FIRST_COMPLETED, Future, wait
from contextlib import ExitStack, contextmanager
from functools import cached_property

import redbolt
from tests.support.actors import Actor
from tests.support.async_in_thread import LoopThread
from tests.support.clients import SLACK
from tests.support.owners import TaskOwner, ThreadOwner
from tests.system.conformance.entry_styles import DECORATOR, ENTRY_STYLES
from tests.system.conformance.lock_types import BY_NAME

TIMEOUT = 10 * SLACK


class Hold:
    """One pass through a critical section, using the scenario's reused lock object or a new one.

    Attributes:
        entered: done when the block has begun.
        may_leave: the block ends when this is done, and raises its exception if it has one.
        ended: its result is the exception that reached the caller, or None.
        held: the lock's ``held`` at the beginning and at the end of the block, where it has one.
        lock: the lock object, unless a decorator makes it.
        on_end: called by the holder as the last thing in a block that raises nothing.
    """

    def __init__(self, scenario, style, reuse_lock, name=None):
        self.scenario, self.style, self.reuse_lock, self.name = (
            scenario,
            style,
            reuse_lock,
            name or scenario.name,
        )
        self.entered, self.may_leave, self.ended = Future(), Future(), Future()
        self.held, self.lock = [], None
        self.on_end = lambda: None

    def __repr__(self):
        return (
            f"<{(self.style.threads or self.style.tasks).__name__}, "
            f"{'kept' if self.reuse_lock else 'new'} object>"
        )

    def manager(self):
        lock = self.lock = self.scenario.reused_lock if self.reuse_lock else self.scenario.lock(self.name)
        return lock if self.scenario.type.block is None else self.scenario.type.block(lock)

    def decorated_function(self):
        return self.scenario.reused_function if self.reuse_lock else self.scenario.function()

    @contextmanager
    def _critical_section(self, lock):
        has_held = hasattr(type(lock), "held")
        self.held += [lock.held] if has_held else []
        self.entered.set_result(None)
        yield
        self.held += [lock.held] if has_held else []
        self.on_end()

    def body(self, lock):
        signal = self.may_leave
        with self._critical_section(lock):
            while request := signal.result():
                call, outcome, signal = request
                try:
                    outcome.set_result(call(self.lock))
                except Exception as error:
                    outcome.set_exception(error)

    async def async_body(self, lock):
        signal = self.may_leave
        with self._critical_section(lock):
            while request := await asyncio.wrap_future(signal):
                call, outcome, signal = request
                try:
                    result = call(self.lock)
                    outcome.set_result(await result if inspect.isawaitable(result) else result)
                except Exception as error:
                    outcome.set_exception(error)

    def do(self, call):
        """Have the holder run ``call(lock)`` inside its block, and return the result, awaited if
        necessary.
        """
        signal, self.may_leave, outcome = self.may_leave, Future(), Future()
        signal.set_result((call, outcome, self.may_leave))
        return outcome.result(TIMEOUT)

    @contextmanager
    def record_outcome(self):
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
        return self.ended.result(TIMEOUT)


def wait_for_entry(holds, seconds=TIMEOUT):
    """Wait until at least one of the holds has entered its block, and return all that have."""
    wait([event for hold in holds for event in (hold.entered, hold.ended)], seconds, FIRST_COMPLETED)
    for hold in holds:
        if hold.ended.done() and not hold.entered.done():
            raise hold.ended.result()
    return [hold for hold in holds if hold.entered.done()]


class Scenario:
    """One type of lock on some servers, for "threads" or for "tasks" of one event loop.

    Attributes:
        entries: the arguments of `start`: each applicable style, with the reused object and with a new one.
        object_entries: the entries in which the caller has access to the lock object.
    """

    def __init__(self, lock_type, servers, capabilities, callers, prefix="order"):
        self.type, self.servers, self.name = lock_type, servers, f"{prefix}:{uuid.uuid4().hex}"
        self.contender_type = BY_NAME[lock_type.contender_type or lock_type.name]
        self.styles = [
            style for style in ENTRY_STYLES if style.needs in capabilities and style.applies_to(lock_type)
        ]
        self.entries = [(style, reuse_lock) for style in self.styles for reuse_lock in (True, False)]
        self.object_entries = [
            (style, reuse_lock) for style, reuse_lock in self.entries if style is not DECORATOR
        ]
        self.capabilities, self._options = capabilities, {}
        self._api = getattr(servers, callers)
        self._loop = LoopThread() if callers == "tasks" else None
        self._holds, self._threads = [], []
        self.reused_lock = self.lock(self.name)

    def use(self, **options):
        """Give these options to all locks from now on, except to those of contenders."""
        self._options = options
        self.reused_lock = self.lock(self.name)
        vars(self).pop("reused_function", None)

    def lock(self, name):
        return self.type.new(self._api, self.servers, name, **self._options)

    @contextmanager
    def caller(self):
        """Yield an `Actor` for a new thread or task, which ends when the ``with`` block exits."""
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
    def reused_function(self):
        return self.function()

    def run(self, holds):
        """Run the holds sequentially, in this thread or in one task."""

        async def in_task():
            for hold in holds:
                with hold.record_outcome():
                    await hold.style.tasks(hold, hold.async_body)

        if self._loop:
            self._loop.do(in_task())
            return
        for hold in holds:
            with hold.record_outcome():
                hold.style.threads(hold, hold.body)

    def start(self, style, reuse_lock, name=None):
        """Start a hold in a new thread or task."""
        hold = Hold(self, style, reuse_lock, name)
        self._holds.append(hold)
        self._threads.append(threading.Thread(target=self.run, args=([hold],), daemon=True))
        self._threads[-1].start()
        return hold

    def enter(self, style, reuse_lock, name=None):
        hold = self.start(style, reuse_lock, name)
        assert wait_for_entry([hold]), hold
        return hold

    def enter_in_parallel(self, styles):
        """Enter one hold for each style, each with its own lock name."""
        return [self.enter(style, False, f"{self.name}:{number}:") for number, style in enumerate(styles)]

    @contextmanager
    def held_by_contenders(self, name=None):
        """Acquire all free capacity as other holders, without waiting. Yield the number of holders."""
        with ExitStack() as stack:
            locks = [
                self.contender_type.new(self.servers.threads, self.servers, name or self.name)
                for _ in range(self.contender_type.holders)
            ]
            yield len([stack.callback(lock.release) for lock in locks if self.try_to_take(lock)])

    def try_to_take(self, lock):
        return lock.acquire(blocking=False)

    def is_free(self, name=None):
        with self.held_by_contenders(name) as count:
            return count == self.contender_type.holders

    def close(self):
        for hold in self._holds:
            if not hold.may_leave.done():
                hold.may_leave.set_result(None)
        stuck = wait([hold.ended for hold in self._holds], TIMEOUT).not_done
        assert not stuck
        for thread in self._threads:
            thread.join()
        if self._loop:
            self._loop.close()
        # Drop all references, because the suite calls gc.freeze() on objects that outlive a test. A closed
        # engine kept alive that way would still react to each later failover.
        vars(self).clear()
