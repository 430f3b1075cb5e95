"""Fake workers for tests of the benchmarks: short programs, and peers that name the program to start."""

from __future__ import annotations

import sys
from textwrap import dedent

from bench.harness.environments import Unavailable
from bench.peers import Contending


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
