"""When the watcher counts, on a scripted engine and in virtual time."""

from types import SimpleNamespace

import pytest

from redbolt._redis.engine import replica_watcher
from redbolt._redis.protocol.quorum import YES

MS = 1_000_000
START_MS = 10_300
END_MS = 15_500


class ScriptedEngine:
    """Has one healthy replica, and a primary whose offset is the time. All times are in milliseconds.

    Attributes:
        counts: the time of each count, and the offset that it requires of a replica.
        lookups: when the sentinels were asked.
        pauses: for the time of a count, how long the primary delays its answer.
    """

    kind = "pure"

    def __init__(self, missing_since_ms, has_sentinels, pauses):
        self.nodes = (SimpleNamespace(discovery=SimpleNamespace(vouched_ns=[0]) if has_sentinels else None),)
        self.now_ms = START_MS
        self.counts = {}
        self.lookups = []
        self.pauses = dict(pauses)
        self.watcher = 0
        self._missing_since_ms = missing_since_ms

    def sleep(self, seconds):
        self.now_ms += round(seconds * 1000)

    def replica_status(self):
        is_missing = self.now_ms >= self._missing_since_ms
        return replica_watcher.ReplicaStatus(
            watcher=self.watcher if self.now_ms < END_MS else 0,
            address_version=0,
            is_guess=False,
            is_full=False,
            missing_since_ns=self._missing_since_ms * MS if is_missing else 0,
            dropped_ns=0,
        )

    def run_query(self, watcher, query):
        self.counts[self.now_ms] = int(query.arguments[1])
        self.now_ms += self.pauses.get(self.now_ms, 0)
        return SimpleNamespace(outcomes=lambda: [(YES, f"1001 {self.now_ms}")])

    def refresh_addresses(self):
        self.lookups.append(self.now_ms)

    def idle_since_ns(self):
        return None

    def note_replicas(self, *count):
        pass

    def end_watch(self, watcher):
        pass


@pytest.fixture
def run_watcher(monkeypatch):
    """Run a watcher in this thread until `END_MS`, and return its engine."""

    def run_watcher(missing_since_ms=0, has_sentinels=False, pauses=()):
        engine = ScriptedEngine(missing_since_ms, has_sentinels, pauses)
        with monkeypatch.context() as patch:
            patch.setattr(replica_watcher, "now_ns", lambda: engine.now_ms * MS)
            watcher = replica_watcher._Watcher(engine, b"name")
            watcher.wake_event = SimpleNamespace(wait=engine.sleep, set=lambda: None)
            engine.watcher = watcher.number
            watcher._run()
        return engine

    return run_watcher


def test_counts_after_the_first_are_at_whole_seconds(run_watcher):
    assert list(run_watcher().counts) == [11_300, 12_000, 13_000, 14_000, 15_000]


def test_extra_count_comes_when_a_missing_replica_may_be_dropped(run_watcher):
    assert list(run_watcher(missing_since_ms=11_400).counts) == [
        11_300,
        12_000,
        13_000,
        13_400,
        14_000,
        15_000,
    ]


def test_sentinels_are_asked_as_soon_as_their_answer_permits_a_drop(run_watcher):
    engine = run_watcher(missing_since_ms=11_400, has_sentinels=True)
    assert engine.lookups[0] == 12_900


def test_extra_counts_do_not_shorten_the_time_that_a_replica_has_to_confirm(run_watcher):
    counts = run_watcher(missing_since_ms=11_400, has_sentinels=True).counts
    assert min(asked_ms - offset for asked_ms, offset in counts.items()) == 2000


def test_pause_of_the_primary_does_not_shorten_the_time_that_a_replica_has_to_confirm(run_watcher):
    counts = run_watcher(pauses={12_000: 2300}).counts
    assert min(asked_ms - offset for asked_ms, offset in counts.items()) >= 2000
