"""Locks on a valkey-py client raise errors that also derive from valkey-py's exceptions."""

from __future__ import annotations

import ast
import asyncio
import copy
import pickle
import subprocess
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import redis
import valkey
import valkey.asyncio

import redbolt
import redbolt.asyncio
from redbolt import LockError, LockLost, LockNotOwned, LockTimeout, NodesUnavailable, RedboltError
from redbolt._locks.redis.transaction.commit import Commit
from redbolt._redis.clients.valkey_errors import DEFAULT_ERRORS, errors_for_any_client
from redbolt.local import LocalNode, LocalNodes
from tests.compat.redis_py_async.helpers import async_test
from tests.support.clients import eventually, raw
from tests.support.requests import InBackground

VALKEY_ERRORS = valkey.exceptions
_Client, _AsyncClient = valkey.Valkey, valkey.asyncio.Valkey


def test_lock_on_a_valkey_client_raises_valkey_exceptions(engine_kind: str, valkey: LocalNode) -> None:
    lock = redbolt.Lock(_Client.from_url(valkey.url), "name", 9, blocking=False, engine=engine_kind)
    with pytest.raises(VALKEY_ERRORS.LockNotOwnedError) as not_owned:
        lock.release()
    raw(valkey, "SET", "name", "somebody else's")
    with pytest.raises(VALKEY_ERRORS.LockError) as taken, lock:
        pass
    raw(valkey, "DEL", "name")
    with pytest.raises(VALKEY_ERRORS.LockNotOwnedError) as lost, lock:
        raw(valkey, "DEL", "name")
    valkey.kill()
    with pytest.raises(VALKEY_ERRORS.ConnectionError) as unavailable:
        lock.acquire()
    for caught, ours in (
        (not_owned, LockNotOwned), (taken, LockTimeout), (lost, LockLost), (unavailable, NodesUnavailable),
    ):  # fmt: skip
        error = caught.value
        assert isinstance(error, (ours, RedboltError))
        assert isinstance(error, redis.exceptions.LockError)
        assert isinstance(error, VALKEY_ERRORS.ValkeyError)
        assert isinstance(error, VALKEY_ERRORS.LockError)
        assert (type(error).__name__, type(error).__module__) == (ours.__name__, "redbolt.errors")
        assert repr(error).startswith(f"{ours.__name__}(")
        assert error.lock_name == "name"


@async_test
async def test_lock_on_a_valkey_client_raises_valkey_exceptions_in_tasks(
    engine_kind: str, valkey: LocalNode
) -> None:
    client = _AsyncClient.from_url(valkey.url)
    lock = redbolt.asyncio.Lock(client, "name", 9, blocking=False, engine=engine_kind)
    with pytest.raises(VALKEY_ERRORS.LockNotOwnedError):
        await lock.release()
    raw(valkey, "SET", "name", "somebody else's")
    with pytest.raises(VALKEY_ERRORS.LockError):
        async with lock:
            pass
    raw(valkey, "DEL", "name")
    with pytest.raises(VALKEY_ERRORS.LockNotOwnedError):
        async with lock:
            raw(valkey, "DEL", "name")
    with pytest.raises(VALKEY_ERRORS.LockNotOwnedError):
        async with redbolt.asyncio.Lock(client, "name", 0.05, engine=engine_kind).guard():
            await asyncio.sleep(60)
    valkey.kill()
    with pytest.raises(VALKEY_ERRORS.ConnectionError):
        await lock.acquire()
    await client.aclose()


@pytest.mark.parametrize("module", [redbolt, redbolt.asyncio], ids=["threads", "tasks"])
@async_test
async def test_transactions_and_other_primitives_raise_valkey_exceptions(
    engine_kind: str, valkey: LocalNode, module: Any
) -> None:
    client = (_Client if module is redbolt else _AsyncClient).from_url(valkey.url)
    lock = module.Lock(client, "name", blocking=False, engine=engine_kind)
    multi_lock = module.MultiLock(lock, module.Lock(client, "other", engine=engine_kind), blocking=False)
    enter = "__enter__" if module is redbolt else "__aenter__"

    async def check(expected: type[Exception], *calls: Callable[[], Any]) -> None:
        for call in calls:
            with pytest.raises(expected):
                await call()

    raw(valkey, "SET", "name", "somebody else's")
    blocks = multi_lock, lock.transaction("stock"), multi_lock.transaction("stock")
    await check(VALKEY_ERRORS.LockError, *(getattr(block, enter) for block in blocks))
    await check(
        VALKEY_ERRORS.LockError, lambda: lock.update(id, "stock"), lambda: multi_lock.update(id, "stock")
    )
    await check(VALKEY_ERRORS.LockNotOwnedError, multi_lock.release, lock.reacquire)
    valkey.kill()
    await check(
        VALKEY_ERRORS.ConnectionError,
        multi_lock.acquire,
        lock.locked,
        lock.holder,
        module.ReentrantLock(client, "name", engine=engine_kind).force_unlock,
        lambda: module.CountDownLatch(client, "name", engine=engine_kind).wait(0),
        lambda: module.PlainSemaphore(client, "name", engine=engine_kind).acquire(blocking=False),
        lambda: module.Locker(client, engine=engine_kind).acquire("key", retry_times=1),
    )


def test_redlock_reentrant_lock_and_locker_raise_valkey_exceptions(
    engine_kind: str, valkeys: LocalNodes
) -> None:
    clients = [_Client.from_url(valkeys[0].url), valkeys[1].url, redis.Redis.from_url(valkeys[2].url)]
    locks: list[Any] = [
        redbolt.RedLock(clients, "name", engine=engine_kind),
        redbolt.ReentrantLock(clients[0], "name", engine=engine_kind),
    ]
    for lock in locks:
        with lock:
            lease = lock.lease
        for call in (lock.release, lambda lock=lock: lock.extend(1), lease.hand_over):
            with pytest.raises(VALKEY_ERRORS.LockNotOwnedError):
                call()
    for node in valkeys:
        node.kill()
    with pytest.raises(VALKEY_ERRORS.ConnectionError):
        locks[0].lock("resource", 1000)
    with pytest.raises(VALKEY_ERRORS.ConnectionError):
        redbolt.Locker(clients, engine=engine_kind).acquire("key", retry_times=1)


def test_lock_on_a_url_or_redis_client_raises_plain_exceptions(engine_kind: str, valkey: LocalNode) -> None:
    redbolt.Lock(_Client.from_url(valkey.url), "name", engine=engine_kind)
    for client in (valkey.url, redis.Redis.from_url(valkey.url)):
        lock = redbolt.Lock(client, "name", engine=engine_kind)
        with pytest.raises(LockNotOwned) as caught:
            lock.release()
        assert caught.type is LockNotOwned


def test_lock_subclass_keeps_its_type_on_a_valkey_client(engine_kind: str, valkey: LocalNode) -> None:
    class RecordingLock(redbolt.Lock):
        def acquire(self, *arguments: Any, **options: Any) -> bool:
            self.was_called = True
            return super().acquire(*arguments, **options)

    lock = RecordingLock(_Client.from_url(valkey.url), "name", engine=engine_kind)
    assert isinstance(lock, RecordingLock)
    assert type(lock).__qualname__ == RecordingLock.__qualname__
    with lock:
        assert lock.was_called
        assert lock.held
    assert type(lock) is RecordingLock


COPY_FUNCTIONS = {
    "copy": copy.copy,
    "deepcopy": copy.deepcopy,
    "pickle": lambda error: pickle.loads(pickle.dumps(error)),
}


@pytest.mark.parametrize("copy_error", COPY_FUNCTIONS.values(), ids=COPY_FUNCTIONS)
def test_copied_or_pickled_error_is_still_a_valkey_exception(copy_error: Callable[[Any], Any]) -> None:
    original = errors_for_any_client().NodesUnavailable("no", "name", {"a": "away"})
    copied: Any = copy_error(original)
    assert type(copied) is type(original)
    assert issubclass(type(copied), VALKEY_ERRORS.ConnectionError)
    assert (copied.message, copied.lock_name, copied.causes) == ("no [a: away]", "name", {"a": "away"})


def test_every_lock_error_has_a_valkey_compatible_subclass() -> None:
    public = [getattr(redbolt.errors, name) for name in redbolt.errors.__all__]
    assert set(DEFAULT_ERRORS) == {
        one for one in public if isinstance(one, type) and issubclass(one, LockError)
    }
    for name, combined in errors_for_any_client()._asdict().items():
        assert issubclass(combined, getattr(DEFAULT_ERRORS, name))
        assert issubclass(combined, VALKEY_ERRORS.LockError)


@pytest.mark.slow
def test_redis_lock_code_creates_errors_only_through_the_clients_error_classes() -> None:
    sources = Path(redbolt.__file__).parent
    direct = {
        path.relative_to(sources).as_posix()
        for path in sources.rglob("*.py")
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Call)
        and isinstance(node.func, ast.Name)
        and node.func.id in DEFAULT_ERRORS._fields
    }
    # Only a lease whose lock object is gone, and a pytest fixture, create plain errors directly.
    assert {
        path for path in direct if not path.startswith(("_locks/sessions", "_locks/sql", "_locks/zookeeper"))
    } == {
        "_locks/redis/lease/lease.py",
        "_tools/lock_losses.py",
    }


def test_update_does_not_convert_another_locks_error_to_valkeys(engine_kind: str, valkey: LocalNode) -> None:
    other = redbolt.Lock(valkey.url, "other", engine=engine_kind)
    with pytest.raises(LockNotOwned) as caught:
        redbolt.Lock(_Client.from_url(valkey.url), "name", engine=engine_kind).update(
            lambda _: other.release()
        )
    assert caught.type is LockNotOwned


def test_updates_in_one_queue_get_the_errors_of_their_own_clients(
    engine_kind: str, valkey: LocalNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Updates with different exception classes must not be batched, because a batch shares one error."""
    conclude = Commit._record_outcome
    monkeypatch.setattr(
        Commit, "_record_outcome", lambda *given: conclude(*given[:-1], "too few replicas have it")
    )

    def update(client: Any) -> bool:
        with pytest.raises(redbolt.ReleaseUnconfirmed) as caught:
            redbolt.Lock(client, "name", engine=engine_kind).update(lambda tx: tx.set("n", 1))
        return isinstance(caught.value, VALKEY_ERRORS.LockError)

    pending = []
    with redbolt.Lock(valkey.url, "name", engine=engine_kind) as holder:
        for client in (valkey.url, _Client.from_url(valkey.url), valkey.url):
            pending.append(InBackground(partial(update, client)))
            eventually(lambda: len(holder._wait_queue.waiters) == len(pending), what="the update waits")
    assert [call.result(30) for call in pending] == [False, True, False]


@pytest.mark.slow
def test_valkey_py_is_not_imported_by_redis_py_locks_or_unpickled_errors(valkey: LocalNode) -> None:
    sent = pickle.dumps(errors_for_any_client().LockError("no", "name"))
    command = (
        "import pickle, sys, redis, redbolt, redbolt.asyncio, redbolt.compat.redis_py as compat\n"
        f"client = redis.Redis.from_url({valkey.url!r})\n"
        "for lock_class in (redbolt.Lock, compat.Lock):\n"
        "    with client.lock('name', timeout=5, lock_class=lock_class): pass\n"
        f"error = pickle.loads({sent!r})\n"
        "assert type(error) is redbolt.LockError, type(error)\n"
        "assert not any(name.startswith('valkey.') for name in sys.modules)\n"
    )
    subprocess.run([sys.executable, "-c", command], check=True, timeout=60)
