"""Handles Ctrl-C and SIGTERM in the main process, so that it can stop its helper processes in order."""

from __future__ import annotations

import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import NoReturn

__all__ = ["run_and_exit", "sigint_blocked", "was_terminated"]


def run_and_exit(main: Callable[[], int | None]) -> NoReturn:
    """Run a command, and exit with its status: 130 after Ctrl-C, and 143 after SIGTERM.

    Both signals raise KeyboardInterrupt, so the same code cleans up after either.
    """
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job inherits SIG_IGN
    signal.signal(signal.SIGTERM, _interrupt)
    try:
        status = main()
    except KeyboardInterrupt:
        status = 128 + signal.SIGINT
    sys.exit(128 + signal.SIGTERM if was_terminated() else status)


def was_terminated() -> bool:
    """Return whether the command has received SIGTERM."""
    return signal.getsignal(signal.SIGTERM) is _ignore


def _interrupt(number: int, frame: FrameType | None) -> None:
    # `timeout` signals the process and then its group. The second signal must not interrupt the cleanup.
    signal.signal(signal.SIGTERM, _ignore)

    # Use the current handler, because asyncio and `sigint_blocked` defer the exception to a safe point.
    handler = signal.getsignal(signal.SIGINT)
    assert callable(handler)
    handler(signal.SIGINT, frame)


def _ignore(number: int, frame: FrameType | None) -> None:
    """Do nothing. Unlike SIG_IGN, this is not inherited by a helper that is just starting."""


@contextmanager
def sigint_blocked() -> Iterator[None]:
    """Defer KeyboardInterrupt until the block ends. Only the main thread can do this.

    A process that starts in the block inherits the signal mask, so it gets no SIGINT, even during its
    imports. Register its cleanup in the same block.
    """
    received: list[int] = []
    # The mask covers only this thread, and the kernel may deliver the signal to another one.
    handler = signal.signal(signal.SIGINT, lambda number, _: received.append(number))
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        signal.signal(signal.SIGINT, handler)
        if received:
            signal.raise_signal(signal.SIGINT)
