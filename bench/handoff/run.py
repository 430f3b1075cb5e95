"""A row of ``python -m bench handoff``: two contenders that hand one lock back and forth."""

from __future__ import annotations

import os
import select
import sys
import time
from array import array
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from bench.baselines.handoff_board import JITTER, Board
from bench.harness.runner import Slice
from bench.peers import Process

__all__ = ["BETWEEN", "Pair", "Program"]

ROOT = Path(__file__).parents[2]
REPLY_TIMEOUT = 90.0
"""The extra seconds allowed for a worker's reply. A contender may wait up to 30 s for the other one."""

BETWEEN: dict[str, list[list[int]]] = {"processes": [[0], [1]], "threads": [[0, 1]]}
"""For each mode, the contender numbers that each process runs."""


def _own() -> tuple[list[str], dict[str, str]]:
    paths = [str(ROOT), *filter(None, [os.environ.get("PYTHONPATH")])]
    return [sys.executable, "-P", "-m", "bench.handoff.worker"], {"PYTHONPATH": os.pathsep.join(paths)}


@dataclass(frozen=True)
class Program:
    """Describes a worker program: its lock library, the library's options, and the command that starts it.

    ``polls`` is the polling interval of the library in seconds, or its mean; 0 if the library does not poll.
    The lock is held for a random part of that interval. With a constant short time, every release would fall
    into the beginning of an interval.
    """

    library: str
    options: Mapping[str, Any] = field(default_factory=dict)
    polls: float = 0
    packages: Sequence[str] = ()
    started: tuple[list[str], dict[str, str]] = field(default_factory=_own)


class Pair:
    """Two contenders for one lock, in two processes or in two threads of one process.

    Raises:
        ImportError: the library is missing, or does not support the options.
        Unavailable: a worker process failed to start.
    """

    def __init__(self, name: str, program: Program, between: str, urls: Sequence[str], key: str) -> None:
        self.name = name
        self.gave_up = 0
        self._jitter = program.polls or JITTER
        command, env = program.started
        with ExitStack() as stack:
            self._board = stack.enter_context(closing(Board.create()))
            with ExitStack() as files:
                files.callback(self._board.remove)
                self._processes = [
                    stack.enter_context(
                        closing(
                            Process(
                                name,
                                command,
                                urls,
                                env,
                                key=key,
                                library=program.library,
                                options=dict(program.options),
                                packages=list(program.packages),
                                board=self._board.path,
                                contenders=numbers,
                            )
                        )
                    )
                    for numbers in BETWEEN[between]
                ]
            self._stack = stack.pop_all()
        self.versions = self._processes[0].versions

    def run(self, seconds: float, limit: int) -> Slice:
        """Hand the lock off ``limit`` times or for ``seconds``; the first hand-off is not counted."""
        self._board.begin(limit + 1, time.monotonic_ns() + int(seconds * 1e9), self._jitter)
        for process in self._processes:
            process.follow()
        start = time.monotonic()
        for process in self._processes:
            process.say({})
        took_ns = array("q")
        for done in self._answers(start + seconds + REPLY_TIMEOUT):
            took_ns.extend(done["took_ns"])
            self.gave_up += done["gave_up"]
        if not took_ns:
            raise RuntimeError(f"{self.name}: fewer than two hand-offs completed in {seconds:g} s")
        return Slice(took_ns, len(took_ns) / (time.monotonic() - start))

    def _answers(self, end: float) -> Iterator[Any]:
        """Yield worker replies as they arrive, so that a blocked worker cannot hide the other's failure."""
        silent = {process.output: process for process in self._processes}
        while silent:
            ready, _, _ = select.select([*silent], [], [], max(end - time.monotonic(), 0))
            for output in ready or [*silent]:
                yield silent.pop(output).hear(max(end - time.monotonic(), 0))

    def close(self) -> None:
        """Stop the worker processes."""
        self._stack.close()
