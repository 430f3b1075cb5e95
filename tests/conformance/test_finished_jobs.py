"""Work that ends during an outage is recorded if the servers return while its lease lasts."""

import asyncio
import threading
from concurrent.futures import wait

import pytest

import redbolt
import redbolt.zookeeper
from tests.conformance.cases import rule
from tests.conformance.scene import LIMIT
from tests.conformance.servers import ZooKeeperServers
from tests.conformance.test_unanswered_release import proxies  # noqa: F401
from tests.support.clients import eventually

GRACE = 0.2  # seconds in which a call that gives up too early shows it


def is_plain(lock_type):
    return lock_type.name in ("Lock", "RedLock")


class Job:
    """A function whose first run cuts its servers off as its last step."""

    def __init__(self, scene, fault_proxies, callers):
        self.servers = scene.type.address(scene.servers)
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
def job(proxies, scene, case):  # noqa: F811
    yield Job(scene, proxies, case[2])
    redbolt.zookeeper.close()  # while the proxies still forward
    redbolt.close()


@pytest.fixture
def outlast(job, background, clock):
    """``outlast(decorator, seconds)`` checks that the job runs once, despite an outage of that length."""

    def check(decorator, seconds):
        call = background.submit(job.call, decorator)
        assert job.has_run.wait(LIMIT)
        wait([call], GRACE)
        clock(seconds)
        wait([call], GRACE)
        job.end_outage()

        assert call.result(LIMIT) == 1
        job.call(decorator)
        assert job.runs == 1

    return check


@rule("direct", is_plain)
def test_a_run_that_ends_in_an_outage_is_recorded(job, scene, outlast):
    seconds = 2 if isinstance(scene.servers, ZooKeeperServers) else 14  # a session is shorter than a lease
    outlast(redbolt.once(job.servers, scene.name, "24h"), seconds)


@rule("quorum", lambda lock_type: lock_type.name == "Lock")
def test_a_result_from_an_outage_is_stored(job, scene, outlast):
    outlast(redbolt.idempotent(job.servers, scene.name), 21)


@rule("direct", is_plain)
def test_the_wait_to_record_a_run_ends(job, scene, background, clock):
    call = background.submit(job.call, redbolt.once(job.servers, scene.name, "24h"))
    assert job.has_run.wait(LIMIT)
    wait([call], GRACE)

    clock(31)
    eventually(call.done, 3 * LIMIT)
    job.end_outage()
    assert isinstance(call.exception(), redbolt.ReleaseUnconfirmed | redbolt.LockLost)
