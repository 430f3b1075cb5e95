"""The replacement for redis-py's lock when servers and networks fail."""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable
from typing import Any

import pytest
import redis
import redis.lock
from redis.retry import Retry

import redbolt
from redbolt.compat import redis_py
from redbolt.local import LocalNode
from tests.compat.redis_py.helpers import Connect, Counting, Make
from tests.support.clients import SLACK, eventually, raw
from tests.support.faults import paused
from tests.support.proxy import FaultProxy
from tests.support.resp import OK, error
from tests.support.scripted_node import ScriptedNode
from tests.support.signals import Interrupted
from tests.support.timing_checks import timing_check

LIMIT = 0.2 * SLACK
"""Socket timeout in seconds of clients whose servers fail."""


def _errors(make: Make, client: redis.Redis) -> list[tuple[type, str]]:
    """Return what each call raises when the server fails."""
    lock = make(client, "name", timeout=9, thread_local=False)
    told = []

    def holding(call: Callable[[], object]) -> Callable[[], object]:
        def run() -> object:
            lock.local.token = b"t"
            return call()

        return run

    calls = (
        functools.partial(lock.acquire, blocking=False), lock.locked, lock.owned,
        holding(lambda: lock.extend(1)), holding(lock.reacquire), holding(lock.release), holding(lock.owned),
    )  # fmt: skip
    for call in calls:
        with pytest.raises(redis.exceptions.RedisError) as caught:
            call()
        told.append((caught.type, str(caught.value).partition(" script: ")[0]))
        client.connection_pool.disconnect()
    assert lock.local.token == b"t"  # of the last call
    return told


@pytest.mark.timing
def test_an_unresponsive_server_raises_timeout_error(ours: Make, connect: Connect, valkey: LocalNode) -> None:
    with paused(valkey):
        told = _errors(ours, connect(valkey, socket_timeout=LIMIT))
    assert {error_type for error_type, _ in told} == {redis.exceptions.TimeoutError}


def _taken(lock: Any) -> bool:
    try:
        return bool(lock.acquire(blocking=False))
    except redis.exceptions.TimeoutError:  # the node is skipped until its late replies have been read
        return False


def test_a_user_without_rights_gets_the_error_of_redis_py(
    ours: Make, connect: Connect, valkey: LocalNode
) -> None:
    raw(valkey, "ACL", "SETUSER", "reader", "on", "nopass", "~*", "+ping", "+client", "+hello")
    try:
        url = f"redis://reader:any@{valkey.host}:{valkey.port}"
        told, reference = _errors(ours, connect(url)), _errors(redis.lock.Lock, connect(url))
        redbolt.close()
    finally:
        raw(valkey, "ACL", "DELUSER", "reader")
    assert told[0] == reference[0]  # the other calls use different commands
    assert {error_type for error_type, _ in told} == {error_type for error_type, _ in reference}
    assert {error_type for error_type, _ in told} == {redis.exceptions.NoPermissionError}


@pytest.mark.parametrize(
    "text",
    [
        "LOADING Redis is loading the dataset in memory",
        "READONLY You can't write against a read only replica.",
        "OOM command not allowed when used memory > 'maxmemory'.",
        "MASTERDOWN Link with MASTER is down and replica-serve-stale-data is set to 'no'.",
        "MISCONF Errors writing to the AOF file: No space left on device",
        "CLUSTERDOWN The cluster is down",
        "MOVED 3999 127.0.0.1:6381",
        "NOREPLICAS Not enough good replicas to write.",
        "ERR something of its own",
        "BUSY Valkey is busy running a script.",
    ],
)
def test_errors_of_the_server(text: str, ours: Make, connect: Connect) -> None:
    def answer(argv: Any) -> bytes:
        quiet = argv[0].upper() in (b"CLIENT", b"HELLO", b"PING")
        return OK if quiet else error(text)

    with ScriptedNode(answer=answer) as server:
        told = []
        for make in (redis.lock.Lock, ours):
            client = connect(server, protocol=2)
            with pytest.raises(redis.exceptions.RedisError) as caught:
                make(client, "name").acquire(blocking=False)
            told.append((caught.type, str(caught.value)))
            client.close()
        redbolt.close()
    assert told[0] == told[1]


@pytest.mark.timing
@pytest.mark.parametrize("then", ["silence", "reset"])
def test_an_acquire_whose_reply_was_lost_leaves_no_key(
    then: Any, ours: Make, connect: Connect, valkey: LocalNode
) -> None:
    with FaultProxy(valkey) as proxy:
        client = connect(proxy, socket_timeout=LIMIT)
        lock = ours(client, "name")
        with lock:
            pass
        proxy.drop_reply("SET", then)
        with pytest.raises((redis.exceptions.TimeoutError, redis.exceptions.ConnectionError)):
            lock.acquire()
        assert lock.local.token is None
        with timing_check():
            assert proxy.replies_lost == 1
        proxy.clear_faults()
        eventually(lambda: not raw(valkey, "EXISTS", "name"), 5, "the try was taken back")
        redbolt.close()


def test_a_connection_reset_raises_the_same_error_as_redis_py(
    ours: Make, connect: Connect, valkey: LocalNode
) -> None:
    with FaultProxy(valkey) as proxy:
        told = []
        for make in (redis.lock.Lock, ours):
            lock = make(connect(proxy), "name")
            with lock:
                pass
            proxy.drop_reply("SET", "reset")
            with pytest.raises(redis.exceptions.ConnectionError) as caught:
                lock.acquire()
            told.append(str(caught.value))
            proxy.clear_faults()
            raw(valkey, "DEL", "name")
        assert told[0] == told[1]
        redbolt.close()


@pytest.mark.timing
def test_an_own_token_is_set_again_only_after_its_late_answers(
    ours: Make, connect: Connect, valkey: LocalNode
) -> None:
    lock = ours(connect(valkey, socket_timeout=LIMIT), "name")
    with lock:
        pass
    with paused(valkey):
        with pytest.raises(redis.exceptions.TimeoutError):
            lock.acquire(token="own")
    assert lock.acquire(token="own")
    assert lock.owned()
    lock.release()


@pytest.mark.parametrize("call", ["acquire", "locked"])
def test_errors_of_the_server_are_not_repeated(
    call: str, ours: Make, connect: Connect, valkey: LocalNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = connect(valkey, retry=Retry(Counting(), 3))
    client.lpush("name", "element")
    monkeypatch.setattr(Counting, "computed", 0)
    with pytest.raises(redis.exceptions.ResponseError):
        getattr(ours(client, "name", timeout=-1), call)()
    assert Counting.computed == 0


@pytest.mark.timing
def test_a_release_whose_reply_is_lost(ours: Make, connect: Connect, valkey: LocalNode) -> None:
    with FaultProxy(valkey) as proxy:
        lock = ours(connect(proxy, socket_timeout=LIMIT), "name")
        lock.acquire()
        proxy.drop_reply()
        with pytest.raises(redis.exceptions.TimeoutError):
            lock.release()
        assert lock.local.token is not None  # so the release can be repeated
        proxy.clear_faults()
        eventually(lambda: not lock._lock_engine.unavailable(), what="the reset connection is replaced")
        with timing_check():
            assert not raw(valkey, "EXISTS", "name")
        with pytest.raises(redis.exceptions.LockNotOwnedError):
            lock.release()
        assert lock.local.token is None
        redbolt.close()


def test_a_release_leaves_the_token_of_the_next_acquire(
    ours: Make, client: redis.Redis, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Threads may share the token: another one may acquire before the release has returned."""
    lock = ours(client, "name", thread_local=False)
    lock.acquire()
    release = lock.do_release

    def then_acquire(token: bytes) -> None:
        release(token)
        assert lock.acquire(blocking=False)

    monkeypatch.setattr(lock, "do_release", then_acquire)
    lock.release()
    assert lock.owned()
    monkeypatch.undo()
    lock.release()


@pytest.mark.slow
def test_a_client_without_time_limit(ours: Make, connect: Connect, valkey: LocalNode) -> None:
    """Without a socket timeout the lock waits for the server, unlike `redbolt.Lock`."""
    lock = ours(connect(valkey, socket_timeout=None), "name")
    with lock:
        pass
    valkey.pause()
    waker = threading.Timer(1.2, valkey.resume)
    waker.start()
    assert lock.acquire()
    waker.join()
    lock.release()


def test_an_interrupt_after_the_key_is_set_leaves_no_key(engine_kind: str, client: redis.Redis) -> None:
    class Late(redis_py.Lock):
        def do_acquire(self, token: bytes) -> bool:
            assert super().do_acquire(token)
            raise Interrupted

    lock = Late(client, "name", engine=engine_kind)
    with pytest.raises(Interrupted):
        lock.acquire()
    assert lock.local.token is None
    eventually(lambda: not client.exists("name"), 5, "the key is gone")


def test_an_interrupt_spares_an_earlier_hold_with_the_same_token(
    engine_kind: str, client: redis.Redis
) -> None:
    holder = redis_py.Lock(client, "name", engine=engine_kind)
    assert holder.acquire(token="own")

    class Late(redis_py.Lock):
        def do_acquire(self, token: bytes) -> bool:
            assert not super().do_acquire(token)
            raise Interrupted

    with pytest.raises(Interrupted):
        Late(client, "name", engine=engine_kind).acquire(token="own")
    client.set("marker", "token")
    holder._lock_engine.undo(b"marker", b"token")  # is queued after any undo of the interrupted acquire
    eventually(lambda: not client.exists("marker"), 5, "the queue was worked off")
    assert holder.owned()
    holder.release()


@pytest.mark.parametrize("call", ["extend", "release"])
def test_another_thread_waits_for_the_answer_of_the_same_token(
    call: str, engine_kind: str, ours: Make, connect: Connect, valkey: LocalNode
) -> None:
    """A pending write of the same token by another thread is completed first, so the result is correct."""
    lock = ours(connect(valkey), "name", timeout=20, thread_local=False)
    lock.acquire()
    lock.extend(0)  # loads the script into the server
    token = lock.local.token
    with paused(valkey):
        problems: list[BaseException] = []

        def extend() -> None:
            try:
                lock.do_extend(5, False)
            except BaseException as problem:
                problems.append(problem)

        first = threading.Thread(target=extend)
        first.start()
        eventually(lambda: lock._lock_engine.pending(token), 5, "the extend is under way")
        second: list[object] = []

        def other() -> None:
            try:
                second.append(lock.extend(5) if call == "extend" else lock.release())
            except BaseException as problem:
                second.append(problem)

        thread = threading.Thread(target=other)
        thread.start()
        thread.join(0.1)
    thread.join(10 * SLACK)
    first.join(10 * SLACK)
    assert problems == []
    assert second == [True if call == "extend" else None]
    if call == "extend":
        assert 20_000 < raw(valkey, "PTTL", "name") <= 30_000
    else:
        assert not raw(valkey, "EXISTS", "name")
