"""Idioms from other lock libraries either work, or raise an error that names the redbolt equivalent."""

from __future__ import annotations

import asyncio
import copy
import inspect
import pickle
from datetime import timedelta
from decimal import Decimal
from fractions import Fraction
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest

import redbolt
import redbolt.asyncio
from redbolt import Lock, LockTimeout, RedLock, ReentrantLock, Retry
from redbolt.local import LocalNode
from tests.support.clients import LONG_NODE_TIMEOUT, Client, raw
from tests.support.resp import OK
from tests.support.tasks import in_tasks

URL = "redis://127.0.0.1:1"
LOCK_TYPES = [Lock, ReentrantLock, redbolt.asyncio.Lock, redbolt.asyncio.ReentrantLock]
TWO_SECONDS = [Decimal(2), Fraction(4, 2), np.float32(2), np.float64(2), np.int64(2), timedelta(seconds=2)]


@pytest.mark.parametrize("duration", TWO_SECONDS, ids=lambda duration: type(duration).__name__)
def test_duration_may_be_any_number_type_or_a_timedelta(
    engine_kind: str, valkey: LocalNode, duration: Any
) -> None:
    options: dict[str, Any] = {
        "sleep": duration,
        "blocking_timeout": duration,
        "node_timeout": duration,
        "engine": engine_kind,
    }
    lock = Lock(valkey.url, "name", duration, retry=Retry(delay=duration, max_delay=duration), **options)
    assert (lock.timeout, lock.sleep, lock.blocking_timeout, lock.retry.delay) == (2, 2, 2, 2)
    assert lock.acquire(duration, True, duration)
    assert 1500 < raw(valkey, "PTTL", "name") <= 2000
    assert lock.extend(duration, replace_ttl=True)
    assert lock.lost.wait(duration * 0) is False
    lock.release()
    renewed = Lock(
        valkey.url,
        "name",
        duration,
        renew=True,
        max_hold=duration,
        restart_grace=duration,
        engine=engine_kind,
    )
    assert renewed.timeout == 2
    assert redbolt.Locker(valkey.url, engine=engine_kind).acquire("other", duration)


def test_integer_options_accept_numpy_integers(valkey: LocalNode) -> None:
    lock = RedLock(
        [valkey.url],
        retry_count=np.int64(2),
        quorum=np.int32(1),
        max_handoffs=np.int8(3),
        node_timeout=LONG_NODE_TIMEOUT,
    )
    assert lock.lock("name", np.int64(10_000))


@pytest.mark.parametrize("lock_type", LOCK_TYPES)
def test_error_for_another_librarys_argument_names_the_equivalent(lock_type: Any) -> None:
    for name, equivalent in (("ttl", "timeout="), ("expire", "timeout="), ("auto_renewal", "renew=True")):
        with pytest.raises(TypeError, match=f"unexpected keyword argument '{name}': .*{equivalent}"):
            lock_type(URL, "name", **{name: 5})
    with pytest.raises(TypeError, match=r"unexpected keyword argument 'nonsense'$"):
        lock_type(URL, "name", nonsense=5)
    with pytest.raises(TypeError, match="pass the servers as clients="):
        RedLock([URL], "name", masters=5)


def test_threading_style_acquire_arguments_raise_with_a_hint() -> None:
    lock = Lock(URL, "name")
    with pytest.raises(TypeError, match=r"'timeout': .*blocking_timeout="):
        lock.acquire(timeout=5)
    with pytest.raises(TypeError, match="blocking=False"):
        lock.acquire(False)  # type: ignore[arg-type]


@in_tasks
async def test_asyncio_timeout_argument_and_wrong_with_form_raise_with_a_hint(
    engine_kind: str, loop_kind: str
) -> None:
    lock = redbolt.asyncio.Lock(URL, "name", engine=engine_kind)
    with pytest.raises(TypeError, match=r"'timeout': .*blocking_timeout="):
        await lock.acquire(timeout=5)
    with pytest.raises(TypeError, match="async with"):
        with lock:  # type: ignore[attr-defined]
            pytest.fail("this block must not run")
    with pytest.raises(TypeError, match=r"redbolt\.asyncio"):
        async with Lock(URL, "name", engine=engine_kind):  # type: ignore[attr-defined]
            pytest.fail("this block must not run")
    assert not hasattr(lock, "__enter__")  # duck typing must not mistake it for a sync lock


@pytest.mark.parametrize("lock_type", LOCK_TYPES)
def test_fixed_options_cannot_be_changed_after_construction(lock_type: Any) -> None:
    lock = lock_type(URL, "name", 5)
    for name in ("timeout", "name", "sleep", "thread_local"):
        with pytest.raises(AttributeError, match=f"{name} of a .* cannot be changed"):
            setattr(lock, name, 100)
    lock.order_id = 17
    assert lock.order_id == 17
    assert lock.timeout == 5
    lock.name = "name"  # assigning the same value is allowed, because subclasses often store their arguments
    lock.blocking_timeout = timedelta(seconds=1)
    assert lock.blocking_timeout == 1


@pytest.mark.parametrize("lock_type", LOCK_TYPES)
def test_assigned_options_are_validated_like_constructor_arguments(lock_type: Any) -> None:
    """Without this validation, an invalid value would fail only when the lock is first contended."""
    lock = lock_type(URL, "name", sleep=0.3, retry=redbolt.Retry(count=5))
    for name, value, error in (
        ("blocking", None, TypeError),
        ("raise_on_release_error", 1, TypeError),
        ("blocking_timeout", -1, ValueError),
        ("blocking_timeout", float("nan"), ValueError),
        ("retry", 3, TypeError),
    ):
        before = getattr(lock, name)
        with pytest.raises(error, match=name):
            setattr(lock, name, value)
        assert getattr(lock, name) == before
    lock.retry = lock.blocking_timeout = None
    assert lock.retry == lock_type(URL, "name", sleep=0.3).retry


def test_a_lock_can_be_subclassed_pickled_and_patched(engine_kind: str, valkey: LocalNode) -> None:
    """A subclass can add attributes, a test can patch methods, and ``blocking`` can be reassigned."""

    class CustomLock(Lock):
        def __init__(self, url: str) -> None:
            self.tag = "before"
            super().__init__(url, "name", engine=engine_kind)
            self.note = "after"

    lock = CustomLock(valkey.url)
    lock.later = 1  # type: ignore[attr-defined]
    assert (lock.tag, lock.note) == ("before", "after")
    unpickled = pickle.loads(pickle.dumps(PicklableLock(valkey.url)))
    assert (unpickled.tag, unpickled.name) == ("before", "name")
    with patch.object(lock, "acquire", return_value=7):
        assert lock.acquire() == 7
    lock.blocking = False
    with lock:
        assert CustomLock(valkey.url).acquire(blocking=False) is False
        other = CustomLock(valkey.url)
        other.blocking = False
        with pytest.raises(LockTimeout):
            other.__enter__()


class PicklableLock(Lock):
    """A derived class that can be pickled, because it is defined in a module."""

    def __init__(self, url: str) -> None:
        self.tag = "before"
        super().__init__(url, "name")


@pytest.mark.parametrize("lock_type", [*LOCK_TYPES, RedLock, redbolt.asyncio.RedLock])
def test_unheld_lock_can_be_pickled_and_copied(lock_type: Any, valkey: LocalNode) -> None:
    nodes: Any = [valkey.url] if issubclass(lock_type, (RedLock, redbolt.asyncio.RedLock)) else valkey.url
    lock = lock_type(nodes, "name", 5, prefix="app:", blocking_timeout=3)
    lock.blocking = False
    for other in (pickle.loads(pickle.dumps(lock)), copy.copy(lock), copy.deepcopy(lock)):
        assert type(other) is lock_type
        assert (other.name, other.timeout, other.blocking, other.blocking_timeout) == ("name", 5, False, 3)
        assert repr(other) == repr(lock)
        assert other.nodes == lock.nodes


def test_held_lock_cannot_be_pickled(engine_kind: str, valkey: LocalNode) -> None:
    lock = Lock(valkey.url, "name", engine=engine_kind)
    with lock:
        with pytest.raises(TypeError, match=r"is held.*release it first"):
            pickle.dumps(lock)
        copied = Lock(valkey.url, "name", engine=engine_kind)
    with pickle.loads(pickle.dumps(copied)) as other:
        assert other.owned()


def test_result_of_a_refused_manager_lock_is_falsy(engine_kind: str, valkey: LocalNode) -> None:
    manager = RedLock([valkey.url], retry_count=1, engine=engine_kind, node_timeout=LONG_NODE_TIMEOUT)
    first, second = (manager.lock("name", 10_000) for _ in range(2))
    assert first
    assert not second
    assert (first["validity"], second["validity"]) == (True, False)
    assert second == {"validity": False, "token": None, "validity_ms": 0, "servers": 0}
    assert manager.unlock("name", first["token"])


def test_timeout_error_says_that_another_lock_type_uses_the_name(engine_kind: str, valkey: LocalNode) -> None:
    plain, reentrant = (
        lock_type(valkey.url, "name", engine=engine_kind, blocking_timeout=0.01)
        for lock_type in (Lock, ReentrantLock)
    )
    with reentrant, pytest.raises(LockTimeout, match="a ReentrantLock or a lock of Redisson uses the same"):
        plain.__enter__()
    with plain, pytest.raises(LockTimeout, match="a Lock, a RedLock or a lock of another library uses"):
        reentrant.__enter__()


INSUFFICIENT_ACL_RULES = {
    "no channel": ("~*", "+@all"),
    "no further keys": ("~name", "&*", "+@all"),
    "no deletes": ("~*", "&*", "+@all", "-hdel"),
}


@pytest.mark.parametrize("rules", INSUFFICIENT_ACL_RULES)
def test_a_reentrant_lock_without_all_permissions_is_not_acquired(
    engine_kind: str, valkey: LocalNode, rules: str
) -> None:
    with Client(valkey) as admin:
        assert admin.ask("ACL", "SETUSER", "app", "reset", "on", ">pw", *INSUFFICIENT_ACL_RULES[rules]) == OK
        try:
            lock = ReentrantLock(f"redis://app:pw@127.0.0.1:{valkey.port}", "name", 5, engine=engine_kind)
            with pytest.raises(redbolt.SetupError):
                lock.acquire()
            assert raw(valkey, "DBSIZE") == 0
        finally:
            redbolt.close()
            admin.ask("ACL", "DELUSER", "app")


def test_a_release_without_publish_permission_deletes_the_key(engine_kind: str, valkey: LocalNode) -> None:
    """The lock is released, but the release is not published."""
    with Client(valkey) as admin:
        assert admin.ask("ACL", "SETUSER", "app", "reset", "on", ">pw", "~*", "&*", "+@all") == OK
        try:
            lock = ReentrantLock(f"redis://app:pw@127.0.0.1:{valkey.port}", "name", 5, engine=engine_kind)
            with lock:
                assert admin.ask("ACL", "SETUSER", "app", "resetchannels") == OK
            assert not raw(valkey, "EXISTS", "name")
        finally:
            redbolt.close()
            admin.ask("ACL", "DELUSER", "app")


@pytest.mark.parametrize("lock_type", [Lock, redbolt.ReentrantLock, redbolt.asyncio.Lock])
def test_client_may_be_passed_by_the_redis_or_valkey_keyword(lock_type: Any) -> None:
    assert lock_type(redis=URL, name="name").nodes == lock_type(valkey=URL, name="name").nodes
    with pytest.raises(TypeError, match="'redis': pass the server as client="):
        lock_type(URL, "name", redis=URL)
    with pytest.raises(TypeError, match="missing 1 required positional argument: 'name'"):
        lock_type(redis=URL)


def test_local_attribute_is_read_only_unless_a_subclass_assigns_its_own() -> None:
    class CustomLock(Lock):
        def __init__(self) -> None:
            super().__init__(URL, "name")
            self.local = "its own"

    assert CustomLock().local == "its own"
    with pytest.raises(AttributeError, match="hand_over"):
        Lock(URL, "name").local.token = b"token"


@pytest.mark.parametrize("api", [redbolt, redbolt.asyncio], ids=["threads", "tasks"])
def test_timeout_keyword_of_a_semaphore_names_blocking_timeout(api) -> None:
    with pytest.raises(TypeError, match=r"'timeout': .*blocking_timeout="):
        asyncio.run(api.Semaphore(URL, "name", 2).acquire(timeout=1))


@pytest.mark.parametrize("api", [redbolt, redbolt.asyncio], ids=["threads", "tasks"])
@pytest.mark.parametrize("name", ["MultiLock", "PlainSemaphore", "RateLimiter"])
def test_signature_of_acquire_refuses_an_unknown_keyword(api, name) -> None:
    """Type checkers hold subclasses to it, and ``create_autospec`` checks calls with it."""
    acquire = inspect.signature(getattr(api, name).acquire)
    with pytest.raises(TypeError, match="timeout"):
        acquire.bind(None, timeout=1)


@pytest.mark.parametrize("api", [redbolt, redbolt.asyncio], ids=["threads", "tasks"])
def test_redlock_of_locks_as_in_redisson_names_what_works(api) -> None:
    locks = [api.ReentrantLock(URL, name) for name in "abc"]
    for lock_type in (api.RedLock, api.ReentrantRedLock):
        for arguments in (locks, [locks], [locks, "name"]):
            with pytest.raises(TypeError, match=r"RedLock\(\[url1, .* MultiLock\(lock1"):
                lock_type(*arguments)
