"""Fakes for tests of the benchmarks: workers, peers that name the program to start, and a lock."""

from __future__ import annotations

import os
import shlex
import shutil
import sys
from textwrap import dedent

import pytest

from bench.harness.environments import Unavailable
from bench.peers import Contending

needs_cc = pytest.mark.skipif(
    shutil.which(shlex.split(os.environ.get("CC", "cc"))[0]) is None, reason="no C compiler"
)


def worker(source: str) -> tuple[list[str], dict[str, str]]:
    """The command and environment variables of a worker that runs ``source``.

    ``source`` can use ``json``, ``sys``, and ``begun``, the first message that the worker received.
    """
    start = "import json, sys\nbegun = json.loads(sys.stdin.readline())\n"
    return [sys.executable, "-c", start + dedent(source)], {}


class Peer(Contending):
    """A peer whose command consists of the program's name and the peer's own. The peer "away" cannot run."""

    def program(self, what: str) -> tuple[list[str], dict[str, str]]:
        if self.name == "away":
            raise Unavailable("no network")
        return [what, self.name], {}


class Lock:
    """Records its calls."""

    def __init__(self, granted: object = True) -> None:
        self.calls: list[str] = []
        self._granted = granted

    def acquire(self, *, blocking: bool) -> bool:
        assert not blocking
        self.calls.append("acquire")
        return self._granted  # type: ignore[return-value]

    def release(self) -> None:
        self.calls.append("release")
