"""Each call takes the documented number of round trips, both back to back and after idle periods."""

from itertools import product

import pytest

import redbolt.compat
from tests.conftest import ENGINE_KINDS
from tests.support.actors import APIS

from .calls import CALLS, INSTALLED_ROW, QUORUM_ROW, UNCONFIRMED_ROW, calls_on
from .servers import CountedServers
from .table import DOCUMENTED_ROUND_TRIPS, FIRST_LOCK_ROW, SQL_ROW, ZOOKEEPER_ROW
from .worker import Worker, new_name

CI_CASES = {
    "valkey": ("pure", "threads"),
    "redis": ("native", "threads"),
    "sentinel": ("pure", "tasks"),
    "cluster": ("native", "tasks"),
}
# By row and number of the call. The first call of `locked` asks whether the server is Kvrocks.
EXTRA_ROUND_TRIPS = {("a function with `@locked`", 0): 1}


def case(server, *client):
    marks = [pytest.mark.gate] if CI_CASES[server] == client else []
    return pytest.param(server, *client, marks=[pytest.mark.slow, *marks])


each_case = pytest.mark.parametrize(
    ("server", "engine_kind", "actors"),
    [case(*values) for values in product(CI_CASES, ENGINE_KINDS, APIS)],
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
    """Open the connections with `locked()`, so that the row's first call is counted without connecting."""
    worker.idle_seconds = 0
    if row == INSTALLED_ROW:
        lock = worker.client.lock(new_name())
    else:
        lock = worker.lock("RedLock" if row == QUORUM_ROW else "Lock")
    worker.do(lock.locked)  # while replies are held back, a cluster's lookup could time out
    worker.count(lock.locked)


def counts_of(worker, row, calls):
    """Make the calls back to back, every 3 seconds, and then every 50 seconds for over five minutes."""
    connect(worker, row)
    worker.counts = []
    for worker.idle_seconds in 0, 3:
        calls(worker)

    worker.idle_seconds = 50
    end = worker.elapsed + 300
    while worker.elapsed <= end:
        calls(worker)
    return worker.counts


def test_every_row_of_the_round_trip_table_has_a_test():
    assert set(DOCUMENTED_ROUND_TRIPS) == {*CALLS, FIRST_LOCK_ROW, SQL_ROW, ZOOKEEPER_ROW}


@each_case
def test_each_call_takes_the_documented_round_trips(worker, server):
    expected = (
        {**DOCUMENTED_ROUND_TRIPS, UNCONFIRMED_ROW: 2} if server == "cluster" else DOCUMENTED_ROUND_TRIPS
    )
    wrong = [
        f"{row}, call {number}: {count}"
        for row, calls in calls_on(server).items()
        for number, count in enumerate(counts_of(worker, row, calls))
        if count.round_trips != expected[row] + EXTRA_ROUND_TRIPS.get((row, number), 0)
    ]
    assert not wrong, "\n".join(wrong)
