"""Tells a job's own successful exit from one that has interrupted it."""

from __future__ import annotations

import inspect
import signal
from functools import partial
from itertools import pairwise
from traceback import walk_tb
from types import FrameType

__all__ = ["is_successful_exit"]


def is_successful_exit(error: BaseException) -> bool:
    """Whether the job itself, and not a signal handler, ends the program with the exit code 0."""
    if not isinstance(error, SystemExit) or error.code not in (None, 0):
        return False

    frames = [frame for frame, _ in walk_tb(error.__traceback__)]
    return not _is_in_hub(frames[-1]) and not any(map(_handles_signal, frames))


def _is_in_hub(frame: FrameType) -> bool:
    """Whether it belongs to gevent or eventlet, which pass a handler's exit on without its traceback."""
    return str(frame.f_globals.get("__name__")).startswith(("gevent.", "eventlet."))


def _handles_signal(frame: FrameType) -> bool:
    """Whether it was called with a signal number and the frame that it has interrupted.

    The installed handlers alone do not tell: a handler may have replaced itself, and a job may call one.
    """
    names, star, _, values = inspect.getargvalues(frame)
    if any(name not in values for name in (*names, star) if name):  # it has deleted unused arguments
        return any(frame.f_code is _code_of(signal.getsignal(number)) for number in signal.valid_signals())

    arguments = [values[name] for name in names]
    if star and type(values[star]) is tuple:
        arguments += values[star]
    return any(
        type(number) is int and type(interrupted) is FrameType and interrupted is frame.f_back
        for number, interrupted in pairwise(arguments)
    )


def _code_of(handler: object) -> object:
    """The code that a function, a method, a partial or a callable object runs; None if it has none."""
    while isinstance(handler, partial):
        handler = handler.func
    return getattr(handler, "__code__", None) or getattr(type(handler).__call__, "__code__", None)
