"""Guarantees on both engines, with timeouts so long that only the test's own clock jump reaches them."""

import socket
import threading

import pytest

import redbolt
from redbolt import LockLost, NodesUnavailable, ReleaseUnconfirmed
from tests.support.clients import SLACK, eventually, raw
from tests.support.requests import InBackground, attempt, by_command
from tests.support.resp import OK, PONG, error
from tests.support.scripted_node import ScriptedNode
from tests.support.steps import Step, expect, expect_end, hang_up, tell, wait, was_reset

NODE_TIMEOUT = 600
LEASE = 10 * NODE_TIMEOUT
WAIT_TIMEOUT = 60  # real seconds to wait for an event, far less than the node timeout


def test_held_and_left_reflect_lease_expiry_without_contacting_the_server(make, clock):
    with ScriptedNode(answer=by_command(SET=OK)) as node:
        lock = make(node.url, timeout=LEASE, node_timeout=NODE_TIMEOUT)
        assert lock.acquire()
        requests = node.received()
        assert lock.left() <= 0.99 * LEASE - 0.002

        clock(lock.left() - NODE_TIMEOUT)
        assert lock.held
        assert 0 < lock.left() <= NODE_TIMEOUT

        clock(NODE_TIMEOUT)
        assert not lock.held
        assert lock.left() == 0
        assert node.received() == requests


@pytest.mark.parametrize(
    ("scheme", "options", "limit"),
    [
        pytest.param("redis", {"node_timeout": NODE_TIMEOUT}, NODE_TIMEOUT, id="given"),
        pytest.param("redis", {}, 1, id="default"),
        pytest.param("rediss", {}, 3, id="default with TLS"),
    ],
)
@pytest.mark.parametrize("lock_type", ["Lock", "RedLock"])
def test_acquire_on_a_silent_server_fails_after_the_node_timeout(
    engine_kind, clock, lock_type, scheme, options, limit
):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(WAIT_TIMEOUT)
        url = f"{scheme}://127.0.0.1:{listener.getsockname()[1]}"
        where = url if lock_type == "Lock" else [url]
        lock = getattr(redbolt, lock_type)(where, "name", LEASE, engine=engine_kind, **options)
        call = InBackground(lambda: lock.acquire(blocking=False))

        with listener.accept()[0] as connection:
            connection.settimeout(WAIT_TIMEOUT)
            # Wait for the first byte: a clock jump while connecting counts as a process stall, which
            # extends the connect timeout.
            connection.recv(1)
            clock(limit)
            with pytest.raises(NodesUnavailable, match=f"within {limit * 1000} ms"):
                call.result(WAIT_TIMEOUT)


def test_request_timeout_includes_the_replica_timeout(make, clock):
    with ScriptedNode(answer=lambda argv: None) as node:
        lock = make(node.url, timeout=LEASE, node_timeout=NODE_TIMEOUT, replicas=1, replica_timeout=100)
        call = InBackground(lambda: lock.acquire(blocking=False))
        eventually(node.received, WAIT_TIMEOUT)

        clock(NODE_TIMEOUT + 100)
        with pytest.raises(NodesUnavailable, match=f"within {(NODE_TIMEOUT + 100) * 1000} ms"):
            call.result(WAIT_TIMEOUT)


def test_release_without_a_quorum_of_replies_is_unconfirmed_after_the_node_timeout(make, valkeys, clock):
    with ScriptedNode(answer=by_command(SET=OK, PING=PONG, EVAL=None)) as silent:
        lock = make([valkeys[0].url, silent.url], timeout=LEASE, node_timeout=NODE_TIMEOUT)
        assert lock.acquire()
        call = InBackground(lock.release)
        eventually(lambda: silent.received("EVAL"), WAIT_TIMEOUT)

        clock(NODE_TIMEOUT)
        with pytest.raises(ReleaseUnconfirmed):
            call.result(WAIT_TIMEOUT)


def test_servers_that_never_had_the_token_count_toward_the_release_quorum(make, valkeys):
    """Only two of five servers delete the token, so the quorum also needs the servers that refused the
    acquire.
    """
    for node in list(valkeys)[3:]:
        raw(node, "SET", "name", "other")
    lock = make([node.url for node in valkeys], timeout=LEASE, node_timeout=NODE_TIMEOUT)
    assert lock.acquire()
    valkeys[0].kill()

    lock.release()
    eventually(lambda: not any(raw(node, "EXISTS", "name") for node in list(valkeys)[1:3]), WAIT_TIMEOUT)
    assert [raw(node, "GET", "name") for node in list(valkeys)[3:]] == [b"other"] * 2


def test_an_error_names_each_server_and_its_cause(make):
    with (
        ScriptedNode(answer=by_command(SET=error("LOADING the data"))) as loading,
        ScriptedNode(answer=by_command(SET=error("READONLY replica"))) as replica,
    ):
        lock = make([loading.url, replica.url], timeout=LEASE, node_timeout=NODE_TIMEOUT, quorum=2)
        with pytest.raises(NodesUnavailable) as caught:
            lock.acquire(blocking=False)

    for node, cause in ((loading, "LOADING"), (replica, "READONLY")):
        address = f"{node.host}:{node.port}"
        assert cause in caught.value.causes[address]
        assert address in str(caught.value)
        assert cause in str(caught.value)


def test_holder_paused_beyond_its_lease_is_replaced_and_gets_lock_lost(engine_kind, valkey, clock):
    paused, contender = (
        redbolt.Lock(valkey.url, "name", LEASE, engine=engine_kind, node_timeout=NODE_TIMEOUT)
        for _ in range(2)
    )

    with pytest.raises(LockLost), paused:
        clock(LEASE)
        raw(valkey, "PEXPIRE", "name", 0)  # expire the key on the server, too
        assert contender.acquire(blocking=False)
        assert not paused.held

    assert contender.owned()
    contender.release()


def test_connection_with_an_unanswered_delete_is_eventually_reset(engine_of, clock):
    """After the reset, only a proxy can still deliver the delete."""
    retired, expired = threading.Event(), threading.Event()

    def is_reset(peer):
        eventually(lambda: was_reset(peer), WAIT_TIMEOUT)

    script = [expect("SET"), expect("EVAL"), expect_end(), tell(retired), wait(expired)]
    script += [Step("is reset", is_reset), hang_up()]
    with ScriptedNode(script, answer=by_command(PING=PONG), timeout=WAIT_TIMEOUT) as node:
        engine = engine_of(node.url)
        call = InBackground(lambda: attempt(engine, lease=LEASE, limit=20))
        eventually(node.received, WAIT_TIMEOUT)
        clock(20 * SLACK)
        call.result(WAIT_TIMEOUT)
        eventually(lambda: node.received("EVAL"), WAIT_TIMEOUT)

        clock(31)  # past the maximum time that a silent connection is kept
        assert retired.wait(WAIT_TIMEOUT)

        clock(LEASE)
        expired.set()
        node.check()
        engine.close()
