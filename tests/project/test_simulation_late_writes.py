"""The simulation with commands that arrive after their connection was given up."""

import asyncio
from collections import Counter

import pytest

from tests.system.simulation import Violation, simulate_late_writes
from tests.system.simulation.commands import Commands
from tests.system.simulation.late_writes import LateWrites

CI_SEEDS = range(10)


@pytest.mark.heavy
def test_servers_keep_the_key_for_as_long_as_left_says_when_writes_arrive_late():
    runs = [simulate_late_writes(seed).seen for seed in CI_SEEDS]

    assert all(seen["late commands on a valid lease"] >= 5 for seen in runs)
    total = sum(runs, Counter())
    for kind in "extensions", "shortenings", "reacquires", "nested acquires", "nested releases", "cancelled":
        assert total[kind] >= 10, kind


class ShortenedKey(LateWrites):
    """A run without faults, in which the key's TTL is lowered on some of three servers."""

    node_counts = (3,)

    def __init__(self, shortened_count):
        super().__init__(seed=0, events=0)
        self.shortened_count = shortened_count

    async def run(self):
        lock = self.lock("name", is_reentrant=False)
        async with lock:
            self.lease = lock.lease
            await asyncio.sleep(0.02)  # wait until all servers have the key
            for server in self.servers[: self.shortened_count]:
                Commands(server)(b"PEXPIRE", b"name", b"1000")
            self.check_invariant()
            self.seen["checked"] += 1
        await self.close()


def test_a_shorter_ttl_on_a_minority_is_no_violation():
    assert ShortenedKey(shortened_count=1).result(0, mutant=None).seen["checked"]


def test_a_shorter_ttl_on_a_majority_is_a_violation_before_the_key_expires():
    with pytest.raises(Violation, match=r"left\(\) says"):
        ShortenedKey(shortened_count=2).result(0, mutant=None)
