"""Temporary errors of real servers are not votes, and do no harm to a holder or a waiter."""

from __future__ import annotations

import os
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from typing import Any

import pytest

import redbolt
from redbolt import NodesUnavailable, ReleaseUnconfirmed
from redbolt._redis.protocol.commands import REENTRANT_ACQUIRE
from redbolt.local import LocalNode, LocalNodes
from tests.support.actors import APIS, Actors
from tests.support.clients import SLACK, Client, eventually, raw
from tests.support.faults import TOLERANCE, finishes_within
from tests.support.requests import InBackground, by_command
from tests.support.resp import OK, error
from tests.support.scripted_node import ScriptedNode
from tests.support.timing_checks import timing_check

NAME = "name"
NODE_TIMEOUT = 1.0 * SLACK
type State = AbstractContextManager[None]


def config_set(server: LocalNode, **options: object) -> None:
    for name, value in options.items():
        raw(server, "CONFIG", "SET", name.replace("_", "-"), str(value))


# ---- context managers that put a server into each error state ----


@contextmanager
def temporary_config(server: LocalNode, name: str, value: object, default: object) -> Iterator[None]:
    config_set(server, **{name: value})
    try:
        yield
    finally:
        config_set(server, **{name: default})


def out_of_memory(server: LocalNode) -> State:
    return temporary_config(server, "maxmemory", 1, 0)


def without_replicas(server: LocalNode) -> State:
    return temporary_config(server, "min_replicas_to_write", 1, 0)


@contextmanager
def as_replica(server: LocalNode) -> Iterator[None]:
    raw(server, "REPLICAOF", "127.0.0.1", "1")
    try:
        yield
    finally:
        raw(server, "REPLICAOF", "NO", "ONE")


@contextmanager
def as_disconnected_replica(server: LocalNode) -> Iterator[None]:
    with (
        temporary_config(server, "replica_serve_stale_data", "no", "yes"),
        temporary_config(server, "replica_read_only", "no", "yes"),
        as_replica(server),
    ):
        yield


@contextmanager
def busy_with_script(server: LocalNode) -> Iterator[None]:
    """Run an endless script."""
    config_set(server, lua_time_limit=5)
    with Client(server) as client, Client(server) as other:
        script = InBackground(lambda: client.ask("EVAL", "while true do end", 0))
        eventually(lambda: other.ask("GET", "x").startswith(b"-BUSY"))
        try:
            yield
        finally:
            assert other.ask("SCRIPT", "KILL") == OK
            script.result()


@contextmanager
def unable_to_save(server: LocalNode) -> Iterator[None]:
    folder = raw(server, "CONFIG", "GET", "dir")[1].decode()
    config_set(server, save="3600 1")
    try:
        gone = tempfile.mkdtemp()
        with temporary_config(server, "dir", gone, folder):
            os.rmdir(gone)
            eventually(lambda: not raw(server, "INFO", "persistence")["rdb_bgsave_in_progress"])
            raw(server, "BGSAVE")
            eventually(lambda: raw(server, "INFO", "persistence")["rdb_last_bgsave_status"] == "err")
            yield
    finally:
        config_set(server, save="")


@contextmanager
def without_its_slot(server: LocalNode) -> Iterator[None]:
    """Remove the slot of the key from the cluster."""
    slot = raw(server, "CLUSTER", "KEYSLOT", NAME)
    raw(server, "CLUSTER", "DELSLOTS", slot)
    try:
        yield
    finally:
        raw(server, "CLUSTER", "ADDSLOTS", slot)


ERROR_STATES: dict[str, Callable[[LocalNode], State]] = {
    "OOM": out_of_memory,
    "NOREPLICAS": without_replicas,
    "READONLY": as_replica,
    "MASTERDOWN": as_disconnected_replica,
    "BUSY": busy_with_script,
    "MISCONF": unable_to_save,
    "CLUSTERDOWN": without_its_slot,
}
ERRORS_ALLOWING_DELETES = ("OOM",)
"""With these errors a server still deletes keys, and changes their TTL."""


@pytest.fixture(scope="module")
def _servers() -> Iterator[dict[str, LocalNode]]:
    with ExitStack() as stack:
        plain = stack.enter_context(LocalNodes(config=("--enable-protected-configs", "yes")))[0]
        member = stack.enter_context(
            LocalNodes(config=("--cluster-enabled", "yes", "--cluster-require-full-coverage", "no"))
        )[0]
        raw(member, "CLUSTER", "ADDSLOTSRANGE", 0, 16383)
        eventually(lambda: b"cluster_state:ok" in raw(member, "CLUSTER", "INFO"))
        yield {error_code: member if error_code == "CLUSTERDOWN" else plain for error_code in ERROR_STATES}


@pytest.fixture(params=ERROR_STATES)
def error_code(request: pytest.FixtureRequest) -> str:
    name: str = request.param
    return name


@pytest.fixture
def failing_server(_servers: dict[str, LocalNode], error_code: str) -> LocalNode:
    raw(_servers[error_code], "FLUSHALL")
    return _servers[error_code]


@pytest.fixture(params=APIS)
def make(request: pytest.FixtureRequest, engine_kind: str) -> Iterator[Callable[..., Any]]:
    """Yield a lock factory, for threads or for tasks."""
    with closing(Actors(request.param, engine_kind)) as actors:
        yield lambda *urls: actors.lock_on(urls, NAME, 10, node_timeout=NODE_TIMEOUT, sleep=0.05)


# ---- how the errors affect a lock ----


@pytest.mark.timing
def test_blocking_acquire_retries_until_the_server_error_clears(
    make, failing_server: LocalNode, error_code: str
) -> None:
    lock = make(failing_server.url)
    with ERROR_STATES[error_code](failing_server):
        with pytest.raises(NodesUnavailable) as caught:
            lock.acquire(blocking=False)
        with timing_check():
            assert error_code in str(caught.value.causes)
        started = time.monotonic()
        with (
            timing_check(),
            finishes_within(0.2 + NODE_TIMEOUT + TOLERANCE),
            pytest.raises(NodesUnavailable, match=error_code),
        ):
            lock.acquire(blocking_timeout=0.2)
        assert time.monotonic() - started > 0.19
        waiting = InBackground(lambda: lock.acquire(blocking_timeout=20 * SLACK) and lock.release() is None)
        time.sleep(0.05)  # so that the attempt gets the error
        assert waiting.is_alive()
    assert waiting.result()
    eventually(lambda: not raw(failing_server, "EXISTS", NAME))


def test_lock_works_while_one_of_five_servers_returns_errors(
    make, failing_server: LocalNode, error_code: str, valkeys: LocalNodes
) -> None:
    urls = [failing_server.url, *[one.url for one in valkeys][:4]]
    lock = make(*urls)
    with lock_held(lock), ERROR_STATES[error_code](failing_server):
        assert lock.extend(5)
    with ERROR_STATES[error_code](failing_server):
        for _ in range(3):
            assert lock.acquire(blocking=False)
            assert lock.extend(5)
            lock.release()
    for one in (failing_server, *list(valkeys)[:4]):
        eventually(lambda one=one: not raw(one, "EXISTS", NAME))  # type: ignore[misc]


@contextmanager
def lock_held(lock: Any) -> Iterator[None]:
    assert lock.acquire()
    yield
    lock.release()


def test_holder_extends_and_releases_if_allowed_and_otherwise_gets_the_server_error(
    make, failing_server: LocalNode, error_code: str
) -> None:
    """After an error, the holder can retry its release."""
    lock = make(failing_server.url)
    assert lock.acquire()
    with ERROR_STATES[error_code](failing_server):
        if error_code in ERRORS_ALLOWING_DELETES:
            assert lock.extend(20, replace_ttl=True)
            assert 15_000 < raw(failing_server, "PTTL", NAME) <= 20_000
            assert lock.extend(20, replace_ttl=True)
            lock.release()
            assert not raw(failing_server, "EXISTS", NAME)
        else:
            assert_extend_and_release_fail(lock, error_code)
    if error_code in ERRORS_ALLOWING_DELETES:
        assert lock.acquire()
        assert lock.extend(20)
    lock.release()
    assert not raw(failing_server, "EXISTS", NAME)


def assert_extend_and_release_fail(lock: Any, error_code: str) -> None:
    with pytest.raises(NodesUnavailable, match=error_code):
        lock.extend(20)
    assert lock.held
    with pytest.raises(ReleaseUnconfirmed, match=error_code) as caught:
        lock.release()
    assert error_code in str(caught.value.causes)
    assert not lock.held


# ---- rare errors ----


@pytest.mark.parametrize(
    "text",
    [
        "LOADING Redis is loading the dataset in memory",
        "TRYAGAIN Multiple keys request during rehashing of slot",
        "READONLY You can't write against a read only replica. script: 0a1b, on @user_script:3.",
        "ERR Error running script (call to f_0a1b): @user_script:3: @user_script: 3: "
        "-READONLY You can't write against a read only replica.",
    ],
)
@pytest.mark.parametrize("lock_type", ["Lock", "ReentrantLock"])
def test_blocking_acquire_retries_after_rare_transient_errors(
    engine_kind: str, text: str, lock_type: str
) -> None:
    """The last two cases are READONLY errors that the server's Lua engine has wrapped in its own text."""
    errors_left = 3
    acquire_scripts = [variant[1] for variant in REENTRANT_ACQUIRE.variants]

    def answer(argv: Any) -> bytes:
        nonlocal errors_left
        if argv[0] != b"SET" and argv[1] not in acquire_scripts:
            return b":1\r\n"
        errors_left -= 1
        return error(text) if errors_left >= 0 else b":1\r\n" if lock_type == "ReentrantLock" else b"+OK\r\n"

    replies = by_command(SET=answer, EVALSHA=answer, EVAL=answer, DELIFEQ=b":1\r\n")
    with ScriptedNode(answer=replies) as node:
        lock = getattr(redbolt, lock_type)(node.url, NAME, 10, engine=engine_kind, sleep=0.01)
        with pytest.raises(NodesUnavailable) as caught:
            lock.acquire(blocking=False)
        assert text[:7] in str(caught.value)
        assert lock.acquire(blocking_timeout=5 * SLACK)
        assert errors_left < 0
        lock.release()
        redbolt.close()


# ---- flushed scripts ----


@pytest.mark.slow
def test_lock_works_if_scripts_are_flushed_before_every_call(make, nodes: LocalNodes) -> None:
    """Debian's Redis has no compare-and-set commands, so extensions and releases use scripts."""
    for urls in ([nodes[0].url], [node.url for node in nodes]):
        lock = make(*urls)
        for _ in range(3):
            for method in (lock.acquire, lambda lock=lock: lock.extend(5), lock.owned, lock.release):
                for node in nodes:
                    raw(node, "SCRIPT", "FLUSH")
                assert method() is not False
        for node in nodes:
            eventually(lambda node=node: not raw(node, "EXISTS", NAME))  # type: ignore[misc]
