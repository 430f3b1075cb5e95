"""Each call takes the round trips that the manual promises, in a loop and after pauses."""

from itertools import product

import pytest

import redbolt.compat
from tests.conftest import KINDS
from tests.support.actors import WAYS

from .calls import CALLS, INSTALLED, ON_A_QUORUM, UNCONFIRMED, calls_on
from .servers import CountedServers
from .table import FIRST_LOCK, ON_DATABASES, ON_ZOOKEEPER, PROMISED
from .worker import Worker, new_name

IN_THE_GATE = {
    "valkey": ("pure", "threads"),
    "redis": ("native", "threads"),
    "sentinel": ("pure", "tasks"),
    "cluster": ("native", "tasks"),
}


def case(server, *client):
    marks = [pytest.mark.gate] if IN_THE_GATE[server] == client else []
    return pytest.param(server, *client, marks=[pytest.mark.slow, *marks])


each_case = pytest.mark.parametrize(
    ("server", "engine_kind", "actors"),
    [case(*values) for values in product(IN_THE_GATE, KINDS, WAYS)],
    indirect=["engine_kind", "actors"],
)


@pytest.fixture
def servers():
    with CountedServers() as made:
        yield made
        redbolt.close()


@pytest.fixture
def worker(servers, server, clock, actors, monkeypatch):
    """A worker in a process that has called ``install()``."""
    monkeypatch.setenv("REDBOLT_ENGINE", actors.engine_kind)
    made = Worker(actors, servers.network, servers.start(server), clock)
    client = made.client
    uninstall = redbolt.compat.install()
    yield made
    uninstall()
    made.do(client.aclose if made.is_task else client.close)


def connect(worker, row):
    """Open the connections with a query, so that the first call of each kind counts too."""
    worker.pause = 0
    if row == INSTALLED:
        lock = worker.client.lock(new_name())
    else:
        lock = worker.lock("RedLock" if row == ON_A_QUORUM else "Lock")
    worker.count(lock.locked)


def counts_of(worker, row, calls):
    """Make the calls without a pause, every 3 seconds, and then every 50 seconds for over five minutes."""
    connect(worker, row)
    worker.counts = []
    for worker.pause in 0, 3:
        calls(worker)

    worker.pause = 50
    end = worker.elapsed + 300
    while worker.elapsed <= end:
        calls(worker)
    return worker.counts


def test_each_row_is_counted():
    assert set(PROMISED) == {*CALLS, FIRST_LOCK, ON_DATABASES, ON_ZOOKEEPER}


@each_case
def test_each_call_takes_the_promised_round_trips(worker, server):
    promised = {**PROMISED, UNCONFIRMED: 2} if server == "cluster" else PROMISED
    wrong = [
        f"{row}, call {number}: {count}"
        for row, calls in calls_on(server).items()
        for number, count in enumerate(counts_of(worker, row, calls))
        if count.round_trips != promised[row]
    ]
    assert not wrong, "\n".join(wrong)
