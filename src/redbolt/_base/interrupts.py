"""Distinguishes an exception of the user's callback from one that interrupted the thread."""

from __future__ import annotations

import signal
import threading
from inspect import CO_VARARGS
from traceback import walk_tb

__all__ = ["is_interrupt"]


def is_interrupt(error: BaseException) -> bool:
    """Return whether an exception was raised by a signal handler, for example on Ctrl-C or a timeout."""
    if threading.current_thread() is not threading.main_thread():
        return False
    if isinstance(error, KeyboardInterrupt):
        return True
    # Listing all signal handlers is slow. So first look for frames that accept two arguments, as a handler
    # must; most tracebacks have none.
    codes = [frame.f_code for frame, _ in walk_tb(error.__traceback__)][1:]
    codes = [code for code in codes if code.co_argcount >= 2 or code.co_flags & CO_VARARGS]
    return bool(codes) and any(
        getattr(signal.getsignal(number), "__code__", None) in codes for number in signal.valid_signals()
    )
