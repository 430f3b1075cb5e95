"""The error classes: their bases, their attributes, and when each one is raised."""

from __future__ import annotations

import copy
import logging
import pickle
import time
from typing import Any

import pytest
import redis

import redbolt
from redbolt import (
    Lock,
    LockError,
    LockLost,
    LockNotOwned,
    LockTimeout,
    NodesUnavailable,
    RedboltError,
    RedLock,
    ReleaseUnconfirmed,
    SetupError,
)
from redbolt.local import LocalNode, LocalNodes
from tests.support.clients import LONG_NODE_TIMEOUT, SLACK, raw
from tests.support.resp import NIL, error
from tests.support.scripted_node import ScriptedNode
from tests.support.steps import Argv, handshake, hang_up
from tests.support.timing_checks import timing_check

SCHEDULING_DELAY = 0.15 * SLACK
LEAF_ERRORS = (LockLost, LockTimeout, NodesUnavailable, ReleaseUnconfirmed, SetupError)

# ---- the class hierarchy ----


@pytest.mark.parametrize(
    ("kind", "bases"),
    [
        (RedboltError, (redis.exceptions.RedisError,)),
        (LockError, (RedboltError, redis.exceptions.LockError)),
        (LockTimeout, (LockError,)),
        (LockNotOwned, (LockError, redis.exceptions.LockNotOwnedError)),
        (LockLost, (LockNotOwned,)),
        (NodesUnavailable, (LockError, redis.exceptions.ConnectionError)),
        (ReleaseUnconfirmed, (LockError,)),
        (SetupError, (LockError,)),
    ],
)
def test_error_classes_have_the_expected_bases(
    kind: type[Exception], bases: tuple[type[Exception], ...]
) -> None:
    for base in bases:
        assert issubclass(kind, base)


def test_no_leaf_error_subclasses_another_leaf_error() -> None:
    for one in LEAF_ERRORS:
        assert [other for other in LEAF_ERRORS if issubclass(one, other)] == [one]


@pytest.mark.parametrize("kind", [LockError, LockNotOwned, *LEAF_ERRORS])
def test_lock_name_and_causes_survive_pickling_and_copying(kind: type[LockError]) -> None:
    original = kind("cannot do it", b"na\xffme", {"127.0.0.1:1": "away", "unix:/run/v": "full"})
    for one in (original, pickle.loads(pickle.dumps(original)), copy.copy(original), copy.deepcopy(original)):
        assert type(one) is kind
        assert one.lock_name == r"na\xffme"
        assert one.causes == {"127.0.0.1:1": "away", "unix:/run/v": "full"}
        assert str(one) == "cannot do it [127.0.0.1:1: away; unix:/run/v: full]"


def test_error_message_lock_name_and_causes_are_optional() -> None:
    one = LockError("no")
    assert (str(one), one.lock_name, one.causes) == ("no", None, {})
    assert str(pickle.loads(pickle.dumps(one))) == "no"
    assert (str(LockError()), repr(LockError()), LockError().message) == ("", "LockError()", None)
    assert str(LockError(causes={"a": "away"})) == "[a: away]"


@pytest.mark.parametrize("kind", [LockError, LockNotOwned, *LEAF_ERRORS])
def test_error_str_and_repr_do_not_depend_on_the_redis_py_version(kind: type[LockError]) -> None:
    """In redis-py 5 and 6 the inherited str is a tuple, and in 8 the inherited repr lacks the message."""
    for one in (kind("no", "name", {"a": "away"}), kind("no", lock_name=b"name", causes={"a": "away"})):
        for duplicate in (one, copy.copy(one), pickle.loads(pickle.dumps(one))):
            assert str(duplicate) == duplicate.message == "no [a: away]"
            assert repr(duplicate) == f"{kind.__name__}('no [a: away]')"
            assert duplicate.args == ("no [a: away]",)
    assert repr(RedboltError("no")) == "RedboltError('no')"


def test_copied_error_keeps_its_notes_and_redis_py_attributes() -> None:
    one = NodesUnavailable("no", "name")
    one.add_note("seen on Monday")
    for duplicate in (copy.copy(one), pickle.loads(pickle.dumps(one))):
        assert vars(duplicate) == vars(one)
        assert duplicate.__notes__ == ["seen on Monday"]


@pytest.mark.parametrize(
    ("name", "shown"),
    [
        ("order:17", "'order:17'"),
        ("größe", "'größe'"),
        ("it's", '"it\'s"'),
        (b"na\xffme", r"b'na\xffme'"),
        ("a\r\nb\u2028", r"'a\r\nb\u2028'"),
    ],
)
def test_error_messages_show_the_lock_name_as_the_caller_passed_it(
    engine_kind: str, valkey: LocalNode, name: str | bytes, shown: str
) -> None:
    lock = Lock(valkey.url, name, engine=engine_kind, blocking=False)
    with pytest.raises(LockNotOwned, match="not held") as caught:
        lock.release()
    assert f"lock {shown}: " in str(caught.value)
    raw(valkey, "SET", name, "somebody else's")
    with pytest.raises(LockTimeout) as timed_out:
        lock.__enter__()
    assert f"waiting for lock {shown}:" in str(timed_out.value)
    valkey.kill()
    with pytest.raises(NodesUnavailable) as unavailable:
        lock.acquire()
    assert f"acquire {shown}: " in str(unavailable.value)


# ---- which error is raised ----


def test_the_error_without_a_quorum_reports_the_replies_and_the_causes(
    engine_kind: str, valkeys: LocalNodes
) -> None:
    urls = [node.url for node in valkeys]
    for node in list(valkeys)[:2]:
        raw(node, "SET", "name", "somebody else's", "PX", 60_000)
    lock = RedLock(urls, "name", engine=engine_kind, node_timeout=0.9)
    for node in list(valkeys)[2:]:
        node.pause()
    with pytest.raises(NodesUnavailable) as caught:
        lock.acquire(blocking=False)  # the three silent nodes might grant it, so the result is unknown
    for node in list(valkeys)[2:]:
        node.resume()
    text = str(caught.value)
    assert "3 of 5 servers are unavailable" in text
    assert "the lock is taken on 2" in text
    assert "needs 3" in text
    assert caught.value.lock_name == "name"
    assert set(caught.value.causes) == {f"127.0.0.1:{node.port}" for node in list(valkeys)[2:]}
    assert set(caught.value.causes.values()) == {"no answer within 900 ms"}


def test_locked_and_owned_raise_an_error_without_a_quorum(engine_kind: str, valkeys: LocalNodes) -> None:
    lock = RedLock(
        [node.url for node in valkeys], "name", 10, engine=engine_kind, node_timeout=LONG_NODE_TIMEOUT
    )
    lock.acquire()
    for node in list(valkeys)[:4]:
        node.kill()
    for operation in (lock.locked, lock.owned):
        with pytest.raises(NodesUnavailable, match="cannot tell"):
            operation()
    assert lock.held


@pytest.mark.parametrize(
    ("server_error", "expected"),
    [
        ("LOADING server is loading the dataset in memory", NodesUnavailable),
        ("BUSY server is busy running a script", NodesUnavailable),
        ("MASTERDOWN Link with MASTER is down", NodesUnavailable),
        ("READONLY You can't write against a read only replica.", NodesUnavailable),
        ("MISCONF errors writing to disk", NodesUnavailable),
        ("OOM command not allowed when used memory > 'maxmemory'.", NodesUnavailable),
        ("ERR something else", NodesUnavailable),
        ("NOAUTH Authentication required.", SetupError),
        ("NOPERM User default has no permissions to run the 'set' command", SetupError),
        ("MOVED 12182 10.0.0.1:6379", SetupError),
        ("ASK 12182 10.0.0.1:6379", SetupError),
        ("CROSSSLOT Keys in request don't hash to the same slot", SetupError),
        ("ERR unknown command 'SET', with args beginning with: ", SetupError),
        ("ERR syntax error", SetupError),
        ("ERR DB index is out of range", SetupError),
    ],
)
def test_server_error_reply_determines_the_exception_type(
    engine_kind: str, server_error: str, expected: type[LockError]
) -> None:
    def respond(argv: Argv) -> bytes | None:
        return error(server_error) if argv[0] == b"SET" else handshake(argv)

    with ScriptedNode(answer=respond) as node:
        lock = Lock(node.url, "name", engine=engine_kind)
        with pytest.raises(expected) as caught:
            lock.acquire(blocking=False)
        assert caught.type is expected
        assert server_error.strip() in caught.value.causes[f"127.0.0.1:{node.port}"].strip()
        assert not lock.held


@pytest.mark.timing
def test_a_permission_error_is_raised_without_a_retry(engine_kind: str) -> None:
    with ScriptedNode(
        answer=lambda argv: error("NOPERM no") if argv[0] == b"SET" else handshake(argv)
    ) as node:
        started = time.monotonic()
        with pytest.raises(SetupError):
            Lock(node.url, "name", engine=engine_kind).acquire()
        with timing_check():
            assert time.monotonic() - started < SCHEDULING_DELAY
        assert len(node.received("SET")) == 1


def test_misconfigured_minority_does_not_raise_setup_error(engine_kind: str, valkeys: LocalNodes) -> None:
    with ScriptedNode(answer=lambda argv: handshake(argv) or error("NOPERM no")) as node:
        lock = RedLock(
            [node.url, valkeys[0].url, valkeys[1].url],
            "name",
            engine=engine_kind,
            node_timeout=LONG_NODE_TIMEOUT,
        )
        assert lock.acquire() is True
        lock.release()
        valkeys[0].kill()
        with pytest.raises(NodesUnavailable) as caught:
            lock.acquire(blocking=False)
        assert "NOPERM no" in caught.value.causes[f"127.0.0.1:{node.port}"]


def test_a_server_at_its_client_limit_raises_nodes_unavailable(engine_kind: str) -> None:
    with LocalNodes(config=("--maxclients", "1")) as nodes:
        with redis.Redis.from_url(nodes[0].url) as other_client:
            other_client.ping()
            with pytest.raises(NodesUnavailable, match="max number of clients") as caught:
                Lock(nodes[0].url, "name", engine=engine_kind).acquire(blocking=False)
            assert caught.type is NodesUnavailable
        redbolt.close()


def test_a_node_that_hangs_up_is_unavailable(engine_kind: str) -> None:
    with ScriptedNode(answer=lambda argv: hang_up()) as node:
        with pytest.raises(NodesUnavailable, match=r"closed the connection|reset"):
            Lock(node.url, "name", engine=engine_kind).acquire(blocking=False)


# ---- messages ----


def test_names_in_messages_are_quoted(
    engine_kind: str, valkey: LocalNode, caplog: pytest.LogCaptureFixture
) -> None:
    name = "a\r\nERROR forged line\x1b[31m\x00"
    lock, other = Lock(valkey.url, name, engine=engine_kind), Lock(valkey.url, name, engine=engine_kind)
    texts = []

    def record_error(failing_call: Any) -> None:
        with pytest.raises(LockError) as caught:
            failing_call()
        texts.append(str(caught.value))

    lock.acquire()
    record_error(lock.acquire)
    record_error(other.release)
    record_error(lambda: other.extend(1))
    other.blocking = False
    record_error(other.__enter__)
    raw(valkey, "DEL", name)
    record_error(lambda: lock.extend(1))
    record_error(lock.release)
    valkey.kill()
    record_error(lambda: lock.acquire(blocking=False))
    record_error(lock.locked)
    with caplog.at_level(logging.DEBUG):
        valkey.start()
        assert lock.acquire(sleep=0.01, blocking_timeout=2 * SLACK)
        lock.raise_on_release_error = False
        raw(valkey, "DEL", name)
        lock.__exit__(None, None, None)
    texts += [record.getMessage() for record in caplog.records if record.module != "connection_log"]
    assert len(texts) >= 9
    for text in texts:
        assert r"a\r\nERROR forged line\x1b[31m\x00" in text
        assert text.isprintable()


def test_server_text_in_an_error_is_printable_and_limited_in_length(engine_kind: str) -> None:
    with ScriptedNode(answer=lambda argv: b"-ERR \x1b[31m\x07\x00" + b"x" * 10_000 + b"\r\n") as node:
        with pytest.raises(LockError) as caught:
            Lock(node.url, "name", engine=engine_kind).acquire(blocking=False)
    assert str(caught.value).isprintable()
    assert len(str(caught.value)) < 1000


def test_waiting_for_a_held_lock_logs_only_its_connections(
    engine_kind: str, valkey: LocalNode, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.DEBUG):
        with Lock(valkey.url, "name", engine=engine_kind):
            assert (
                Lock(valkey.url, "name", engine=engine_kind).acquire(sleep=0.01, blocking_timeout=0.1)
                is False
            )
    assert [record for record in caplog.records if record.module != "connection_log"] == []


def test_waiting_acquire_queries_the_key_type_only_once(engine_kind: str) -> None:
    def respond(argv: Argv) -> bytes | None:
        return {b"SET": NIL, b"TYPE": b"+string\r\n", b"PTTL": b":9\r\n", b"GETRANGE": NIL}.get(
            argv[0]
        ) or handshake(argv)

    with ScriptedNode(answer=respond) as node:
        lock = Lock(node.url, "name", engine=engine_kind, waiting="polling")
        assert lock.acquire(sleep=0.01, blocking_timeout=1) is False
        assert len(node.received("SET")) > 3
        assert len(node.received("TYPE")) == 1
        assert lock.acquire(blocking=False) is False
        assert len(node.received("TYPE")) == 1  # a non-blocking acquire sends no TYPE


@pytest.mark.every_case
@pytest.mark.parametrize(
    "text", ["EOF occurred in violation of protocol", "TLS/SSL connection has been closed (EOF)"]
)
def test_a_hang_up_in_the_tls_handshake_hints_at_the_client_limit(text):
    error = NodesUnavailable("no quorum", "name", {"host:6380": f"ConnectionError: {text} (_ssl.c:992)."})
    assert "max number of clients" in str(error)


def test_outage_error_counts_the_servers_that_are_down(make, valkeys) -> None:
    servers = list(valkeys)[:3]
    for server in servers[1:]:
        server.kill()
    for _ in range(3):  # later attempts fail before the healthy server has answered
        with pytest.raises(NodesUnavailable, match="2 of 3 servers are unavailable, and a quorum needs 2"):
            make([server.url for server in servers]).acquire(blocking=False)
