"""A failover is followed even if a lookup of the primary fails, or ends late."""

import socket
import uuid

import pytest
import redis

import redbolt
from redbolt._clients import failover_watcher
from redbolt._clients.sentinel import SentinelPrimary
from redbolt._pure import resolve
from redbolt.node import Node
from tests.support.clients import eventually, raw

pytestmark = pytest.mark.every_case
ALWAYS = 10_000


class Sentinels:
    """Two sentinels with scripted answers. The two data servers carry their announcements."""

    def __init__(self, old, new):
        self.servers, self.name = (old, new), uuid.uuid4().hex
        self.url = f"sentinel://{old.host}:{old.port},{new.host}:{new.port}/{self.name}"
        self.epoch = 0  # also the index of the primary
        self.faults = {old.port: [], new.port: []}  # for each sentinel's next queries
        self.queries = []
        self.lookups = []  # those that are running
        self.checks = 0  # how often the watcher has looked for failed lookups

    def query(self, sentinel):
        self.queries.append(sentinel)
        faults = self.faults[sentinel[1]]
        fault = faults.pop(0) if faults else None
        if fault == "slow":
            raise redis.TimeoutError("Timeout reading from socket")
        epoch = 0 if fault == "outdated" else self.epoch
        return epoch, sentinel, (self.servers[epoch].host, self.servers[epoch].port)

    def fail_over(self, reporter_faults, other_faults):
        watcher = failover_watcher._watchers[Node.from_url(self.url).discovery]
        reporter = next(each for each in self.servers if each.port == watcher._pubsub.connection.port)
        for server in self.servers:
            self.faults[server.port] += reporter_faults if server is reporter else other_faults
        self.epoch = 1
        assert raw(reporter, "PUBLISH", "+switch-master", f"{self.name} old new")

    def wait_for_checks(self):
        """Wait until the watcher has had three chances to ask again, and no lookup is running."""
        checks = self.checks
        eventually(lambda: self.checks > checks + 3, 30)
        eventually(lambda: not self.lookups, 30)

    def is_quiet(self):
        queries = len(self.queries)
        self.wait_for_checks()
        return len(self.queries) == queries


@pytest.fixture
def sentinels(valkeys, monkeypatch):
    sentinels, pop = Sentinels(valkeys[0], valkeys[1]), SentinelPrimary.pop_failed_lookup

    def track_lookup(primary, find=SentinelPrimary.find):
        sentinels.lookups.append(primary)
        try:
            return find(primary)
        finally:
            sentinels.lookups.pop()

    def count_check(primary):
        sentinels.checks += 1
        return pop(primary)

    redbolt.close()
    raw(valkeys[1], "SET", "name", "other")
    monkeypatch.setattr(SentinelPrimary, "_query_one", sentinels.query)
    monkeypatch.setattr(SentinelPrimary, "pop_failed_lookup", count_check)
    monkeypatch.setattr(SentinelPrimary, "find", track_lookup)
    monkeypatch.setattr("redbolt._clients.sentinel._REPLY_GRACE_PERIOD", 30)  # no query outlives its lookup
    monkeypatch.setattr(failover_watcher, "_RETRIES_PER_INTERVAL", 250)
    yield sentinels
    redbolt.close()


@pytest.fixture
def lock(sentinels, engine_kind):
    """A lock on the old primary. Its key exists only on the new one."""
    lock = redbolt.Lock(sentinels.url, "name", engine=engine_kind, node_timeout=30)
    assert not lock.locked()
    eventually(lambda: len(sentinels.queries) >= 4, 30)  # the subscription causes a second lookup
    eventually(sentinels.is_quiet, 10)
    return lock


@pytest.mark.parametrize("other_fault", [None, "slow", "outdated"])
@pytest.mark.parametrize("slow_answers", [0, 3])
def test_the_reporter_is_asked_until_it_answers(sentinels, lock, slow_answers, other_fault):
    sentinels.fail_over(["slow"] * slow_answers, [other_fault] * ALWAYS)
    eventually(lock.locked, 10)
    eventually(sentinels.is_quiet, 10)


@pytest.mark.parametrize(
    ("second_fault", "later_fault"), [("slow", "slow"), ("outdated", "outdated"), (None, "slow")]
)
def test_asking_again_does_not_lead_back_to_the_old_primary(sentinels, lock, second_fault, later_fault):
    sentinels.fail_over([], [])
    eventually(lock.locked, 10)
    eventually(sentinels.is_quiet, 10)

    queries = len(sentinels.queries)
    sentinels.fail_over(["slow", second_fault] + [later_fault] * ALWAYS, ["slow"] + ["outdated"] * ALWAYS)
    eventually(lambda: len(sentinels.queries) >= queries + 3, 10)
    sentinels.wait_for_checks()
    assert lock.locked()


def test_a_late_reply_hides_neither_an_outage_nor_a_later_failover(sentinels, valkeys):
    primary = Node.from_url(sentinels.url).discovery
    assert primary.ask_reporter_again(primary.sentinels[0])
    sentinels.epoch = 1
    for faults in sentinels.faults.values():
        faults.append("slow")
    with pytest.raises(LookupError, match="no sentinel answers"):
        primary.find()
    assert primary.find() == (valkeys[1].host, valkeys[1].port)


def test_a_late_reply_expires_so_that_rebuilt_sentinels_are_followed(sentinels, valkeys, clock):
    primary = Node.from_url(sentinels.url).discovery
    sentinels.epoch = 1
    assert primary.ask_reporter_again(primary.sentinels[0])
    sentinels.epoch = 0
    assert primary.find() == (valkeys[1].host, valkeys[1].port)
    clock(6)
    assert primary.find() == (valkeys[0].host, valkeys[0].port)


@pytest.mark.parametrize(
    ("later_answer", "expected"), [("new", "new"), (None, "old")], ids=["succeeds", "fails"]
)
def test_a_slow_lookup_yields_only_to_a_later_one_that_succeeds(monkeypatch, later_answer, expected):
    answers = ["old", later_answer]

    def getaddrinfo(host, port, flags):
        if flags or (answer := answers.pop()) is None:
            raise socket.gaierror("no answer")
        return [(socket.AF_INET, answer)]

    monkeypatch.setattr(resolve, "_getaddrinfo", getaddrinfo)
    resolver = resolve.Resolver(Node.from_url("redis://primary.invalid:1"), lambda: None, lambda: None)
    earlier, later = resolve.Lookup(), resolve.Lookup()
    resolver._look_up(later)
    resolver._look_up(earlier)

    assert resolver.addresses(lambda: True).addresses == [(socket.AF_INET, expected)]
