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

__all__ = ["CONTENDERS_BY_MODE", "ContenderPair", "WorkerProgram"]

ROOT = Path(__file__).parents[2]
REPLY_TIMEOUT = 90.0
"""The extra seconds allowed for a worker's reply. A contender may wait up to 30 s for the other one."""

CONTENDERS_BY_MODE: dict[str, list[list[int]]] = {"processes": [[0], [1]], "threads": [[0, 1]]}
"""For each mode, the contender numbers that each process runs."""


def _default_command() -> tuple[list[str], dict[str, str]]:
    paths = [str(ROOT), *filter(None, [os.environ.get("PYTHONPATH")])]
    return [sys.executable, "-P", "-m", "bench.handoff.worker"], {"PYTHONPATH": os.pathsep.join(paths)}


@dataclass(frozen=True)
class WorkerProgram:
    """Describes a worker program: its lock library, the library's options, and the command that starts it.

    ``poll_interval`` is the polling interval of the library in seconds, or its mean; 0 if the library does
    not poll. The lock is held for a random part of that interval. With a constant short time, every release
    would fall into the beginning of an interval.
    """

    library: str
    options: Mapping[str, Any] = field(default_factory=dict)
    poll_interval: float = 0
    packages: Sequence[str] = ()
    command_and_env: tuple[list[str], dict[str, str]] = field(default_factory=_default_command)


class ContenderPair:
    """Two contenders for one lock, in two processes or in two threads of one process.

    Raises:
        ImportError: the library is missing, or does not support the options.
        Unavailable: a worker process failed to start.
    """

    def __init__(
        self, name: str, program: WorkerProgram, between: str, urls: Sequence[str], key: str
    ) -> None:
        self.name = name
        self.gave_up = 0
        self._jitter = program.poll_interval or JITTER
        command, env = program.command_and_env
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
                    for numbers in CONTENDERS_BY_MODE[between]
                ]
            self._stack = stack.pop_all()
        self.versions = self._processes[0].versions

    def run(self, seconds: float, limit: int) -> Slice:
        """Hand the lock off ``limit`` times or for ``seconds``; the first hand-off is not counted."""
        self._board.begin(limit + 1, time.monotonic_ns() + int(seconds * 1e9), self._jitter)
        for process in self._processes:
            process.copy_affinity()
        start = time.monotonic()
        for process in self._processes:
            process.send({})
        took_ns = array("q")
        for reply in self._replies(start + seconds + REPLY_TIMEOUT):
            took_ns.extend(reply["took_ns"])
            self.gave_up += reply["gave_up"]
        if not took_ns:
            raise RuntimeError(f"{self.name}: fewer than two hand-offs completed in {seconds:g} s")
        return Slice(took_ns, len(took_ns) / (time.monotonic() - start))

    def _replies(self, deadline: float) -> Iterator[Any]:
        """Yield worker replies as they arrive, so that a blocked worker cannot hide the other's failure."""
        pending = {process.output_fd: process for process in self._processes}
        while pending:
            ready, _, _ = select.select([*pending], [], [], max(deadline - time.monotonic(), 0))
            for output_fd in ready or [*pending]:
                yield pending.pop(output_fd).receive(max(deadline - time.monotonic(), 0))

    def close(self) -> None:
        """Stop the worker processes."""
        self._stack.close()
