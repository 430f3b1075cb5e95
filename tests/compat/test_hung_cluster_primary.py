"""A cluster replaces a hung primary. A call waits for the old one only once, as it does in redis-py."""

from contextlib import ExitStack

import pytest
from redis.backoff import NoBackoff
from redis.exceptions import TimeoutError

from redbolt.compat.redis_py._sender import LockSender
from redbolt.local import LocalCluster
from tests.support.clients import SLACK, eventually, raw
from tests.support.faults import paused

SOCKET_TIMEOUT = 1 * SLACK  # a second is the least for which the engine retries


class Scene:
    """A client that has locked on a cluster with one primary and its replica."""

    def __init__(self, harness, stack, retries, socket_timeout):
        self.primary, self.replica = stack.enter_context(LocalCluster(1, 1, node_timeout=60))
        eventually(lambda: len(raw(self.primary, "CLUSTER", "SLOTS")[0]) == 4, 20, "the replica is listed")
        self.harness = harness
        self.stack = stack
        self.client = self.connect(retries, socket_timeout)
        harness.resolve(self.client.get("name"))  # an asyncio client fetches its slot map on first use
        self.lock = harness.redbolt_lock(self.client, "name", timeout=60)
        assert self.lock.acquire(blocking=False)
        self.lock.release()

    def connect(self, retries, socket_timeout):
        kind = self.harness.module.RedisCluster
        options = {"retry": self.harness.retry(NoBackoff(), retries)}
        if "cluster_error_retry_attempts" in kind.__init__.__code__.co_varnames:  # redis-py 5
            options = {"cluster_error_retry_attempts": retries}
        client = kind(self.primary.host, self.primary.port, socket_timeout=socket_timeout, **options)
        return self.harness.close_later(client)

    def hang(self):
        raw(self.primary, "SET", "marker", "1")
        eventually(lambda: self.offset(self.replica) == self.offset(self.primary), 20)
        self.stack.enter_context(paused(self.primary))

    def fail_over(self):
        self.hang()
        raw(self.replica, "CLUSTER", "FAILOVER", "TAKEOVER")
        eventually(lambda: raw(self.replica, "INFO", "replication")["role"] == "master", 20)

    @staticmethod
    def offset(node):
        return raw(node, "INFO", "replication")["master_repl_offset"]


@pytest.fixture
def retries():
    return 1


@pytest.fixture
def socket_timeout():
    return SOCKET_TIMEOUT


@pytest.fixture
def scene(harness, retries, socket_timeout):
    with ExitStack() as stack:
        yield Scene(harness, stack, retries, socket_timeout)


@pytest.fixture
def client_retries(monkeypatch):
    """The errors after which the client sent the retries. Its slot map still has the old primary."""
    errors = []
    original = LockSender._run_remaining_attempts

    def run(sender, attempt, error, *others):
        errors.append(error)
        return original(sender, attempt, error, *others)

    monkeypatch.setattr(LockSender, "_run_remaining_attempts", run)
    return errors


@pytest.mark.timing
@pytest.mark.parametrize("token", [None, "own"])
def test_the_retry_of_an_acquire_goes_to_the_new_primary(scene, client_retries, token):
    scene.fail_over()
    assert scene.lock.acquire(blocking=False, token=token)
    assert raw(scene.replica, "GET", "name") == scene.lock.local.token
    assert client_retries == []


@pytest.mark.timing
def test_the_retry_finds_the_lock_of_another_holder(scene, client_retries):
    scene.fail_over()
    raw(scene.replica, "SET", "name", "other")
    assert not scene.lock.acquire(blocking=False)
    assert raw(scene.replica, "GET", "name") == b"other"
    assert client_retries == []


@pytest.mark.timing
def test_the_retry_is_not_blocked_by_its_own_replicated_attempt(scene, client_retries, monkeypatch):
    tokens = []
    original = LockSender._attempt_arguments

    def replicate_first(sender, token):
        if not tokens:
            raw(scene.replica, "SET", "name", token)
        tokens.append(token)
        return original(sender, token)

    scene.fail_over()
    monkeypatch.setattr(LockSender, "_attempt_arguments", replicate_first)
    assert scene.lock.acquire(blocking=False)
    assert raw(scene.replica, "GET", "name") == scene.lock.local.token != tokens[0]
    assert client_retries == []


@pytest.mark.timing
def test_the_retry_of_an_extension_goes_to_the_new_primary(scene, client_retries):
    assert scene.lock.acquire(blocking=False)
    scene.fail_over()
    assert scene.lock.extend(100)
    assert 100 < raw(scene.replica, "TTL", "name") <= 160
    assert client_retries == []


@pytest.mark.timing
@pytest.mark.parametrize("retries", [0])
def test_a_client_without_retries_gets_the_timeout(scene):
    scene.fail_over()
    with pytest.raises(TimeoutError):
        scene.lock.acquire(blocking=False)
    assert raw(scene.replica, "GET", "name") is None


@pytest.mark.timing
@pytest.mark.parametrize(("retries", "socket_timeout"), [(10, 0.5)])
def test_with_a_short_timeout_the_client_retries(scene, client_retries):
    scene.fail_over()
    assert scene.lock.acquire(blocking=False)
    assert [type(error) for error in client_retries] == [TimeoutError]


@pytest.mark.timing
def test_without_a_failover_the_client_retries(scene, client_retries):
    scene.hang()
    with pytest.raises(Exception, match=r"Timeout|cannot be connected"):
        scene.lock.acquire(blocking=False)
    assert [type(error) for error in client_retries] == [TimeoutError]
