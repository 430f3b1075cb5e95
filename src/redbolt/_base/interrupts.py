"""Distinguishes an exception of the user's callback from one that interrupted the thread."""

from __future__ import annotations

import signal
import threading
from inspect import CO_VARARGS
from itertools import pairwise
from traceback import walk_tb
from types import FrameType

__all__ = ["is_interrupt"]


def is_interrupt(error: BaseException) -> bool:
    """Return whether an exception was raised by a signal handler, for example on Ctrl-C or a timeout."""
    frames = [frame for frame, _ in walk_tb(error.__traceback__)]
    if any(_has_argument(callee, caller) for caller, callee in pairwise(frames)):
        return True  # a handler gets the interrupted frame. It may have uninstalled itself, as Celery's does
    if threading.current_thread() is not threading.main_thread():
        return False
    if isinstance(error, KeyboardInterrupt):
        return True
    # Listing all signal handlers is slow. So first look for frames that accept two arguments, as a handler
    # must; most tracebacks have none.
    codes = [frame.f_code for frame in frames[1:]]
    codes = [code for code in codes if code.co_argcount >= 2 or code.co_flags & CO_VARARGS]
    return bool(codes) and any(
        getattr(signal.getsignal(number), "__code__", None) in codes for number in signal.valid_signals()
    )


def _has_argument(frame: FrameType, value: object) -> bool:
    """Return whether this value is among the positional arguments of a frame."""
    code = frame.f_code
    if code.co_flags & CO_VARARGS:
        more = frame.f_locals.get(code.co_varnames[code.co_argcount + code.co_kwonlyargcount])
        if type(more) is tuple and more:
            return any(each is value for each in more)
    return any(frame.f_locals.get(name) is value for name in code.co_varnames[: code.co_argcount])
