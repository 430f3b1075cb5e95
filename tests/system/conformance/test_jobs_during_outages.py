"""Work that ends during an outage is recorded if the servers return while its lease lasts."""

import asyncio
import threading
from concurrent.futures import wait

import pytest

import redbolt
import redbolt.zookeeper
from tests.support.clients import eventually
from tests.system.conformance.cases import rule
from tests.system.conformance.scenario import TIMEOUT
from tests.system.conformance.servers import ZooKeeperServers

GRACE = 0.2  # seconds to wait, so that a call that wrongly gives up has time to do so


def is_plain(lock_type):
    return lock_type.name in ("Lock", "RedLock")


class Job:
    """A job whose first run disconnects its servers as its last step."""

    def __init__(self, scenario, fault_proxies, callers):
        self.servers = scenario.type.address(scenario.servers)
        self.runs = 0
        self.has_run = threading.Event()
        self._proxies = fault_proxies
        self._callers = callers

    def _work(self):
        self.runs += 1
        if self.runs == 1:
            for proxy in self._proxies:
                proxy.refuse()
                proxy.reset_connections()
            self.has_run.set()
        return self.runs

    async def _task(self):
        return self._work()

    def call(self, decorator):
        if self._callers == "threads":
            return decorator(self._work)()
        return asyncio.run(decorator(self._task)())

    def end_outage(self):
        for proxy in self._proxies:
            proxy.accept()


@pytest.fixture
def job(proxies, scenario, case):
    yield Job(scenario, proxies, case[2])
    redbolt.zookeeper.close()  # close the sessions before the proxies shut down
    redbolt.close()


@pytest.fixture
def check_runs_once(job, background, clock):
    """``check_runs_once(decorator, seconds)`` checks that the job runs once, despite an outage of that
    length.
    """

    def check(decorator, seconds):
        call = background.submit(job.call, decorator)
        assert job.has_run.wait(TIMEOUT)
        wait([call], GRACE)
        clock(seconds)
        wait([call], GRACE)
        job.end_outage()

        assert call.result(TIMEOUT) == 1
        job.call(decorator)
        assert job.runs == 1

    return check


@rule("direct", is_plain)
def test_job_that_finishes_during_an_outage_is_recorded(job, scenario, check_runs_once):
    seconds = 2 if isinstance(scenario.servers, ZooKeeperServers) else 14  # a session is shorter than a lease
    check_runs_once(redbolt.once(job.servers, scenario.name, "24h"), seconds)


@rule("quorum", lambda lock_type: lock_type.name == "Lock")
def test_idempotent_result_computed_during_an_outage_is_stored(job, scenario, check_runs_once):
    check_runs_once(redbolt.idempotent(job.servers, scenario.name), 21)


@rule("direct", is_plain)
def test_job_stops_trying_to_record_its_run_when_the_lease_expires(job, scenario, background, clock):
    call = background.submit(job.call, redbolt.once(job.servers, scenario.name, "24h"))
    assert job.has_run.wait(TIMEOUT)
    wait([call], GRACE)

    clock(31)
    eventually(call.done, 3 * TIMEOUT)
    job.end_outage()
    assert isinstance(call.exception(), redbolt.ReleaseUnconfirmed | redbolt.LockLost)
