"""A leader steps down on ZooKeeper as it does on Redis."""

import pytest

from redbolt import SetupError, zookeeper
from tests.services.jobs.test_step_down import TIMEOUT, TestOnEachBackend, call, election

__all__ = ["TestOnEachBackend", "election"]
pytestmark = [pytest.mark.peers, pytest.mark.slow]


@pytest.fixture
def server(zookeepers):
    yield {"client": zookeepers.url}
    zookeeper.close()


def test_wait_reports_a_wrong_password(election, zookeepers):
    async def scenario(add_candidate):
        leader = await add_candidate(
            client=zookeepers.url.replace("//", "//shop:wrong@") + "?sasl=DIGEST-MD5"
        )
        with pytest.raises(SetupError, match="these credentials"):
            await call(leader.wait, TIMEOUT)

    election(scenario)
