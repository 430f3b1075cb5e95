"""The first lock of a process adds round trips only for connecting and authenticating."""

import sys
from subprocess import PIPE

import pytest

from tests.support import forked
from tests.support.docs import ROOT

from .servers import CountedServers
from .table import DOCUMENTED_ROUND_TRIPS, FIRST_LOCK_ROW


@pytest.mark.optional
@pytest.mark.gate
@pytest.mark.parametrize("role", ["process", "child"])
def test_first_lock_with_a_password_takes_the_documented_round_trips(engine_kind, api, role):
    with CountedServers() as servers:
        url, *_ = servers.start("redis")
        command = [sys.executable, "-m", "tests.system.round_trips.first_lock", url, engine_kind, api, role]
        with forked.Popen(command, cwd=ROOT, stdin=PIPE, stdout=PIPE, text=True) as program:
            pid = int(program.stdout.readline())
            with servers.network.counting(pid) as count:
                print(file=program.stdin, flush=True)
                assert program.stdout.readline()
    assert program.returncode == 0
    assert count.round_trips == DOCUMENTED_ROUND_TRIPS[FIRST_LOCK_ROW], count
