"""Detects a ``with`` statement that ended without completing its ``__exit__``.

Python may raise the exception of a signal handler at the first instruction of ``__exit__``, before any
``try``. But a statement binds ``__exit__`` before it calls ``__enter__``, and drops that bound method however
it ends. So ``__enter__`` makes a *watch*, a weak reference with a callback, and ``__exit__`` removes it when
it is done. Other code may drop a bound exit and still hold the lock, so it gets no watch.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import WRAPPER_ASSIGNMENTS, cached_property, update_wrapper
from types import FrameType, FunctionType, MethodType
from typing import Any, Final, cast

from redbolt._base.greenlets import original
from redbolt._base.interpreter import bind, get_frame, is_in_with_instruction
from redbolt._locks.holders.blocks import Block, forget_block
from redbolt._locks.holders.callers import Caller
from redbolt._locks.holders.generators import is_used_by_generator
from redbolt.errors import LockError

__all__ = [
    "WatchedExit",
    "can_detect_interrupted_exit",
    "end_block",
    "exit_of_statement",
    "last_exit",
    "on_end_of_task",
    "on_exit_method_freed",
    "watch_block",
    "watch_statement",
    "watched_exit",
]


_FUNCTION_ATTRIBUTES: Final = (
    *WRAPPER_ASSIGNMENTS,
    "__code__",
    "__defaults__",
    "__kwdefaults__",
    "__globals__",
)


class _BoundExits(original("_thread", "_local")):  # type: ignore[misc]
    """Gives each real thread a list of its own; see `last_exit`."""

    @cached_property
    def last(self) -> list[weakref.ref[Any] | None]:
        # A signal handler or a finalizer may enter a block right now, and must get the same list.
        last: list[weakref.ref[Any] | None] = self.__dict__.setdefault("last", [None])
        return last


_bound_exits = _BoundExits()


def last_exit() -> list[weakref.ref[Any] | None]:
    """Return this thread's one-item list with a weak reference to the exit method that it bound most
    recently. No other greenlet can run between the binding and ``__enter__``.

    Native code keeps the list, and so reads and writes the item without a lookup.
    """
    return _bound_exits.last


class WatchedExit:
    """A descriptor for an exit method that records each binding by a ``with`` statement.

    It poses as the wrapped function, because `unittest.mock` inspects what it finds in the ``__dict__`` of a
    class.
    """

    __wrapped__: Callable[..., Any]
    __class__ = FunctionType  # type: ignore[assignment]

    def __init__(self, function: Callable[..., Any]) -> None:
        update_wrapper(self, function, _FUNCTION_ATTRIBUTES)

    def __call__(self, *arguments: Any, **keywords: Any) -> Any:
        return self.__wrapped__(*arguments, **keywords)

    # Cython implementation: `bind_exit` in _core/steps.pxi.
    def _bind(self, manager: object, kind: object = None) -> Callable[..., Any]:
        if manager is None:
            return self.__wrapped__
        bound = bind(self.__wrapped__, manager)
        try:
            frame = get_frame(1)
        except ValueError:  # the caller is compiled code, which has no Python frame
            return bound
        if is_in_with_instruction(frame):
            _bound_exits.last[0] = weakref.ref(bound)
        return bound

    __get__ = _bind


def watched_exit[F: Callable[..., Any]](method: F) -> F:
    """Decorate ``__exit__`` or ``__aexit__``, so that `exit_of_statement` finds it."""
    return cast("F", WatchedExit(method))


# Cython implementation: `exit_of_statement` in _core/steps.pxi.
def exit_of_statement(manager: object) -> MethodType | None:
    """Return the bound exit method of the ``with`` statement that is entering ``manager``. Return None if the
    caller is not a ``with`` statement.
    """
    last = _bound_exits.last
    reference, last[0] = last[0], None
    bound: MethodType | None = None if reference is None else reference()
    return bound if bound is not None and bound.__self__ is manager else None


class _Probe:
    """A test context manager that records how long its ``with`` statement keeps the bound exit
    method alive.
    """

    bound: weakref.ref[MethodType] | None = None
    has_kept_exit = False

    def __enter__(self) -> None:
        bound = exit_of_statement(self)
        self.bound = None if bound is None else weakref.ref(bound)

    @watched_exit
    def __exit__(self, *error: object) -> None:
        self.has_kept_exit = self.bound is not None and self.bound() is not None

    async def __aenter__(self) -> None:
        self.__enter__()

    @watched_exit
    async def __aexit__(self, *error: object) -> None:
        pass

    async def use(self) -> None:
        async with self:
            pass


def can_detect_interrupted_exit() -> bool:
    """Return whether interrupted ``with`` and ``async with`` exits can be detected on this Python version."""
    in_thread = _Probe()
    in_task = _Probe()
    with in_thread:
        pass
    with suppress(StopIteration):
        in_task.use().send(None)

    exits = in_thread.bound, in_task.bound
    return in_thread.has_kept_exit and all(bound is not None and bound() is None for bound in exits)


def watch_statement(bound: MethodType | None, anchor: object, caller: Caller, *call: Any) -> object:
    """Arrange a call for when a ``with`` statement ends. Dropping the returned object cancels the call.

    Args:
        bound: see `exit_of_statement`.
        anchor: the frame of the statement.
        caller: the thread or task that runs it.
        call: the function and its arguments. For a task, the function must not block.
    """
    if bound is None:
        return None
    if caller.is_thread:
        return weakref.ref(bound, MethodType(on_exit_method_freed, (anchor, *call)))

    # ``async with`` drops the method before awaiting the exit, so check when the task ends instead.
    lifetime = caller.lifetime()
    return lifetime and weakref.ref(lifetime, MethodType(on_end_of_task, (weakref.ref(bound), *call)))


def on_exit_method_freed(details: tuple[Any, ...], dead_ref: object) -> None:
    """Run the cleanup function when a ``with`` statement's own frame frees the bound ``__exit__`` method. If
    another frame frees the method, the statement has not ended, so do nothing.
    """
    anchor, function, *arguments = details
    with suppress(ValueError, LockError):
        if get_frame(1) is anchor:
            function(*arguments)


def on_end_of_task(details: tuple[Any, ...], dead_ref: object) -> None:
    """Run the cleanup function when a task ends, provided that its ``async with`` statement has ended too."""
    bound, function, *arguments = details
    if bound() is None:  # otherwise the block continues in a generator
        function(*arguments)


# Cython implementation: `watch_block` in _core/steps.pxi.
def watch_block(bound: MethodType | None, lock: Any, block: Block[Any]) -> None:
    """Arrange to clean up a new ``with`` block if its exit is interrupted."""
    anchor = block.anchor
    if block.lease is None or not isinstance(anchor, FrameType):
        block.watch = None
        return

    block.watch = watch_statement(bound, anchor, block.caller, end_block, lock, block, block.lease.count)


def end_block(lock: Any, block: Block[Any], count: int) -> None:
    """End a ``with`` block whose exit was interrupted. ``count`` is the lease's reentrancy count at the start
    of the block.
    """
    block.watch = None
    lease = block.lease
    # The end of a task says nothing about a generator that is exiting the block in another task, or that
    # continues in an outer block.
    if lease is not None and is_used_by_generator(lease) and (block.anchor is None or lease.count > 1):
        forget_block(lock, block)
    else:
        lock._end_interrupted_block(block, count)
