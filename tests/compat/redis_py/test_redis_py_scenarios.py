"""The replacement for redis-py's lock. Scenarios run with redis-py's own lock and with redbolt's, and both
must give the same results.
"""

from __future__ import annotations

from typing import Any

import pytest
import redis
import redis.lock

import redbolt
from redbolt.compat import redis_py
from redbolt.local import LocalNode
from tests.compat.redis_py.helpers import LockFactory


class FakeTime:
    """A clock that advances only by sleeping."""

    def __init__(self) -> None:
        self.now, self.sleeps = 0.0, list[float]()

    def monotonic(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.sleeps.append(seconds)
        self.now += seconds
        if len(self.sleeps) > 50:
            raise RuntimeError("it would wait for ever")


@pytest.mark.parametrize("in_constructor", [True, False])
@pytest.mark.parametrize(
    "options",
    [
        {"sleep": 0.1, "blocking_timeout": 0.25},
        {"sleep": 0.05, "blocking_timeout": 0.4},
        {"sleep": 0.125, "blocking_timeout": 0.25},
        {"sleep": 60, "blocking_timeout": 1},
        {"sleep": 0.1, "blocking_timeout": 0},
        {"sleep": 0.1, "blocking_timeout": -1},
        {"sleep": 0, "blocking_timeout": 0.5},
        {"blocking": False, "blocking_timeout": 5},
        {"blocking": False},
        {"blocking_timeout": 0.35},
        {},
    ],
    ids=str,
)
def test_blocking_acquire_sleeps_and_times_out_like_redis_py(
    options: dict[str, Any],
    in_constructor: bool,
    compat_lock: LockFactory,
    client: redis.Redis,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    client.set("name", "taken")
    outcomes = []
    for make, module in ((redis.lock.Lock, redis.lock), (compat_lock, redis_py._lock)):
        fake = FakeTime()
        monkeypatch.setattr(module, "mod_time", fake)
        lock = make(client, "name", **(options if in_constructor else {}))
        result: object
        try:
            result = lock.acquire(**({} if in_constructor else options))
        except RuntimeError as error:
            result = str(error)
        outcomes.append((result, fake.sleeps, fake.now))
    assert outcomes[0] == outcomes[1]


# ---- interoperability with redis-py's lock ----


def test_compat_lock_and_redis_py_lock_exclude_each_other(
    compat_lock: LockFactory, client: redis.Redis
) -> None:
    mine, reference = compat_lock(client, "name", timeout=9), redis.lock.Lock(client, "name", timeout=9)
    for holder, other in ((mine, reference), (reference, mine)):
        assert holder.acquire(blocking=False)
        assert not other.acquire(blocking=False)
        assert other.locked()
        assert not other.owned()
        other.local.token = holder.local.token  # the other lock object has the same token
        assert other.owned()
        assert other.extend(9)
        assert other.reacquire()
        other.release()
        assert client.get("name") is None
        with pytest.raises(redis.exceptions.LockNotOwnedError):
            holder.release()


def test_client_lock_accepts_redbolt_lock_as_lock_class(
    engine_kind: str, client: redis.Redis, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("REDBOLT_ENGINE", engine_kind)
    lock: Any = client.lock("name", blocking_timeout=0, lock_class=redbolt.Lock)
    assert isinstance(lock, redbolt.Lock)
    with lock:
        assert lock.held
        assert client.pttl("name") > 0
    assert client.get("name") is None


@pytest.mark.parametrize("lock_class", [redis_py.Lock, redbolt.Lock])
def test_the_lock_arguments_of_valkey_py_are_accepted(lock_class: Any, client: redis.Redis) -> None:
    """The ``lock()`` of valkey-py has no ``raise_on_release_error``."""
    lock = lock_class(
        client,
        "name",
        timeout=None,
        sleep=0.1,
        blocking=True,
        blocking_timeout=None,
        thread_local=True,
    )
    with lock:
        assert client.exists("name")
    assert not client.exists("name")


@pytest.mark.parametrize("not_a_client", ["redis://localhost", redbolt.Node(), None, 7], ids=str)
def test_compat_lock_rejects_anything_but_a_client(not_a_client: Any) -> None:
    with pytest.raises(TypeError, match=r"redis\.Redis"):
        redis_py.Lock(not_a_client, "name")


def test_compat_lock_accepts_a_client_subclass(engine_kind: str, valkey: LocalNode) -> None:
    class ClientSubclass(redis.Redis):
        pass

    with ClientSubclass(valkey.host, valkey.port) as special:
        with redis_py.Lock(special, "name", timeout=5, engine=engine_kind):
            assert special.exists("name")
