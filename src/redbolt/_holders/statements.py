"""Notices a ``with`` statement that has ended although its ``__exit__`` has not run to its end.

Python may raise the exception of a signal handler at the first instruction of ``__exit__``, before any
``try``. But a statement binds ``__exit__`` before it calls ``__enter__``, and drops that bound method however
it ends. So ``__enter__`` makes a *watch*, a weak reference with a callback, and ``__exit__`` removes it when
it is done. Other code may drop a bound exit and still hold the lock, so it gets no watch.
"""

from __future__ import annotations

import sys
import weakref
from collections.abc import Callable
from contextlib import suppress
from dis import opmap
from functools import WRAPPER_ASSIGNMENTS, partial, update_wrapper
from inspect import CO_ASYNC_GENERATOR, CO_GENERATOR
from types import FrameType, FunctionType, MethodType
from typing import Any, Final, TypeVar, cast

from redbolt._base.greenlets import original
from redbolt._holders import idle_blocks
from redbolt._holders.blocks import Block
from redbolt._holders.callers import Caller
from redbolt.errors import LockError

__all__ = [
    "WITH_OPCODES", "WatchedExit", "bind", "bound_exits", "end_block", "exit_of_statement", "on_drop",
    "on_end_of_task", "watch", "watch_block", "watched",
]  # fmt: skip

F = TypeVar("F", bound=Callable[..., Any])

WITH_OPCODES: Final = frozenset(
    opmap[name] for name in ("BEFORE_WITH", "BEFORE_ASYNC_WITH", "LOAD_SPECIAL") if name in opmap
)
"""The instructions with which a statement binds its exit. Python 3.14 replaces the first two by the third."""
_FUNCTION_ATTRIBUTES: Final = (
    *WRAPPER_ASSIGNMENTS,
    "__code__",
    "__defaults__",
    "__kwdefaults__",
    "__globals__",
)

bound_exits = original("_thread", "_local")()
"""``last`` refers weakly to the exit that a thread has bound last. No greenlet runs before its
``__enter__``.
"""


class _BoundExit(partial[Any]):
    """A substitute for a bound method. Python 3.14 would drop a real one just before it calls the exit."""

    @property
    def __self__(self) -> object:
        return self.args[0]

    @property
    def __func__(self) -> object:
        return self.func


bind = MethodType if sys.version_info < (3, 14) else cast("type[MethodType]", _BoundExit)


class WatchedExit:
    """A descriptor for an exit method that records each binding by a ``with`` statement. The native engine
    replaces its ``__get__`` with a faster version.

    It passes for its function, because `unittest.mock` inspects what it finds in the ``__dict__`` of a class.
    """

    __wrapped__: Callable[..., Any]
    __class__ = FunctionType  # type: ignore[assignment]

    def __init__(self, function: Callable[..., Any]) -> None:
        update_wrapper(self, function, _FUNCTION_ATTRIBUTES)

    def __call__(self, *arguments: Any, **keywords: Any) -> Any:
        return self.__wrapped__(*arguments, **keywords)

    def _bind(self, manager: object, kind: object = None) -> Callable[..., Any]:
        if manager is None:
            return self.__wrapped__
        bound = bind(self.__wrapped__, manager)
        frame = sys._getframe().f_back
        if frame is not None and frame.f_code.co_code[frame.f_lasti] in WITH_OPCODES:
            bound_exits.last = weakref.ref(bound)
        return bound

    __get__ = _bind


def watched(method: F) -> F:
    """Decorate ``__exit__`` or ``__aexit__``, so that `exit_of_statement` finds it."""
    return cast("F", WatchedExit(method))


def exit_of_statement(manager: object) -> MethodType | None:
    """The bound exit of the statement that is entering a context manager. None for any other caller."""
    known = vars(bound_exits).pop("last", None)
    bound: MethodType | None = None if known is None else known()
    return bound if bound is not None and bound.__self__ is manager else None


def watch(bound: MethodType | None, anchor: object, caller: Caller, *call: Any) -> object:
    """Call a function when a ``with`` statement ends, unless the returned watch has been dropped by then.

    Args:
        bound: see `exit_of_statement`.
        anchor: the frame of the statement.
        caller: the thread or task that runs it.
        call: the function and its arguments. For a task it must not block.
    """
    if bound is None:
        return None
    if caller.is_thread:
        return weakref.ref(bound, MethodType(on_drop, (anchor, *call)))

    # ``async with`` drops the method before it awaits the exit, so look when the task has ended.
    life = caller.life()
    return life and weakref.ref(life, MethodType(on_end_of_task, (weakref.ref(bound), *call)))


def on_drop(details: tuple[Any, ...], gone: object) -> None:
    """Call the watch's function if the frame of a thread's ``with`` statement has dropped the bound exit. If
    any other frame drops it, no statement has ended.
    """
    anchor, function, *arguments = details
    with suppress(ValueError, LockError):
        if sys._getframe(1) is anchor:
            function(*arguments)


def on_end_of_task(details: tuple[Any, ...], gone: object) -> None:
    """Call the watch's function if a task has ended, and its ``async with`` statement with it."""
    bound, function, *arguments = details
    if bound() is None:  # else the block goes on in a generator
        function(*arguments)


def watch_block(bound: MethodType | None, lock: Any, block: Block[Any]) -> None:
    """Set the watch of a block that has just begun. If the block is in a generator, also monitor whether the
    generator still runs.
    """
    anchor = block.anchor
    if block.lease is None or not isinstance(anchor, FrameType):
        block.watch = None
        return

    block.watch = watch(bound, anchor, block.caller, end_block, lock, block, block.lease.count)
    if anchor.f_code.co_flags & (CO_GENERATOR | CO_ASYNC_GENERATOR):
        idle_blocks.add(lock, block, anchor)


def end_block(lock: Any, block: Block[Any], count: int) -> None:
    """End a block whose exit was interrupted. ``count`` is the hold count of its lease when the block
    began.
    """
    block.watch = None
    lock._end_interrupted_block(block, count)
