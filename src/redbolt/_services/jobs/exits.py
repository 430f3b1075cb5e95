"""Recognises the exceptions with which a job ends successfully, unless a signal handler raised them."""

from __future__ import annotations

import inspect
import signal
from functools import partial
from itertools import pairwise
from traceback import walk_tb
from types import FrameType

__all__ = ["is_successful_exit"]


def is_successful_exit(error: BaseException) -> bool:
    """Return whether ``error`` stands for success, and was raised by the job, not by a signal handler."""
    if not _means_success(error):
        return False

    frames = [frame for frame, _ in walk_tb(error.__traceback__)]
    return not _is_greenlet_hub_frame(frames[-1]) and not any(map(_is_signal_handler, frames))


def _means_success(error: BaseException) -> bool:
    """Return whether this is an exit with code 0, or the end of a Celery task that has replaced itself."""
    if isinstance(error, SystemExit):
        return error.code in (None, 0)
    if _is_instance(error, "click", "Exit") or _is_instance(error, "typer", "Exit"):
        return getattr(error, "exit_code", None) == 0
    if _is_instance(error, "celery", "Ignore"):
        # A task may also raise Ignore itself, after it has recorded a failure.
        return any(frame.f_code.co_qualname == "Task.replace" for frame, _ in walk_tb(error.__traceback__))
    return False


def _is_instance(error: BaseException, package: str, class_name: str) -> bool:
    """Work like `isinstance`, without importing the package."""
    return any(
        cls.__name__ == class_name and cls.__module__.partition(".")[0] == package
        for cls in type(error).__mro__
    )


def _is_greenlet_hub_frame(frame: FrameType) -> bool:
    """Return whether a frame belongs to gevent or eventlet. Both re-raise a signal handler's `SystemExit`
    without its traceback.
    """
    return str(frame.f_globals.get("__name__")).startswith(("gevent.", "eventlet."))


def _is_signal_handler(frame: FrameType) -> bool:
    """Return whether a frame was called like a signal handler: with a number and the interrupted frame.

    Checking the installed handlers is not enough: a handler may have replaced itself, and a job may call a
    handler directly.
    """
    names, varargs, _, values = inspect.getargvalues(frame)
    if any(name not in values for name in (*names, varargs) if name):  # the function deleted an argument
        return any(frame.f_code is _code_of(signal.getsignal(number)) for number in signal.valid_signals())

    arguments = [values[name] for name in names]
    if varargs and type(values[varargs]) is tuple:
        arguments += values[varargs]
    return any(
        type(number) is int and type(interrupted) is FrameType and interrupted is frame.f_back
        for number, interrupted in pairwise(arguments)
    )


def _code_of(handler: object) -> object:
    """Return the code object of a function, method, partial or callable object, or None if it has none."""
    while isinstance(handler, partial):
        handler = handler.func
    return getattr(handler, "__code__", None) or getattr(type(handler).__call__, "__code__", None)
