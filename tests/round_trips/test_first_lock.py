"""The first lock of a process waits for a connection and a login, and for nothing else."""

import sys
from subprocess import PIPE, Popen

import pytest

from tests.support.docs import ROOT

from .servers import CountedServers
from .table import FIRST_LOCK, PROMISED


@pytest.mark.optional
@pytest.mark.gate
@pytest.mark.parametrize("role", ["process", "child"])
def test_the_first_lock_on_redis_with_a_password(engine_kind, api, role):
    with CountedServers() as servers:
        url, *_ = servers.start("redis")
        command = [sys.executable, "-m", "tests.round_trips.first_lock", url, engine_kind, api, role]
        with Popen(command, cwd=ROOT, stdin=PIPE, stdout=PIPE, text=True) as program:
            pid = int(program.stdout.readline())
            with servers.network.counting(pid) as count:
                print(file=program.stdin, flush=True)
                assert program.stdout.readline()
    assert program.returncode == 0
    assert count.round_trips == PROMISED[FIRST_LOCK], count
