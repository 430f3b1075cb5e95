"""Keeps Ctrl-C away from helper processes, so that their parent can stop them in order."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from contextlib import contextmanager

__all__ = ["sigint_blocked"]


@contextmanager
def sigint_blocked() -> Iterator[None]:
    """Defer Ctrl-C until the block ends. Only the main thread can do this.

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
