"""The methods that subclasses override in the replacement for redis-py's lock."""

from __future__ import annotations

from typing import Any

import pytest
import redis
import redis.lock

from redbolt.compat import redis_py
from tests.compat.redis_py.helpers import SPY_SCRIPT


def test_overridden_do_methods_are_called(engine_kind: str, client: redis.Redis) -> None:
    class RecordingLock(redis_py.Lock):
        calls: list[tuple[Any, ...]]

        def do_acquire(self, token: bytes) -> bool:
            self.calls = [("acquire", token)]
            return bool(self.redis.set(f"own:{self.name}", token, nx=True))

        def do_release(self, expected_token: bytes) -> None:
            self.calls.append(("release", expected_token, self.local.token))
            self.redis.delete(f"own:{self.name}")

        def do_extend(self, additional_time: float, replace_ttl: bool) -> Any:
            self.calls.append(("extend", additional_time, replace_ttl))
            return True

        def do_reacquire(self) -> Any:
            self.calls.append(("reacquire",))
            return True

    lock = RecordingLock(client, "name", timeout=3, engine=engine_kind)
    assert lock.acquire(token="t")
    assert client.get("own:name") == b"t"
    assert not client.exists("name")
    assert lock.extend(2, True)
    assert lock.reacquire()
    lock.release()
    assert lock.calls == [("acquire", b"t"), ("extend", 2, True), ("reacquire",), ("release", b"t", b"t")]
    assert not client.exists("own:name")


def _recorded_arguments(client: redis.Redis) -> Any:
    return client.lrange("spy", 0, -1)


@pytest.mark.parametrize("base_first", [True, False])
def test_overridden_lua_scripts_are_run_by_the_client(
    base_first: bool, engine_kind: str, client: redis.Redis
) -> None:
    class Base(redis_py.Lock):
        pass

    class SpyScriptLock(Base):
        LUA_RELEASE_SCRIPT = SPY_SCRIPT % 1
        LUA_EXTEND_SCRIPT = SPY_SCRIPT % 1
        LUA_REACQUIRE_SCRIPT = SPY_SCRIPT % 1

    if base_first:  # the subclass then inherits the registered scripts
        Base(client, "name")
    lock = SpyScriptLock(client, "name", timeout=9, engine=engine_kind)
    assert lock.acquire(token="t")
    assert lock.extend(1.5)
    assert lock.extend(1.5, replace_ttl=True)
    assert lock.reacquire()
    lock.release()
    assert _recorded_arguments(client) == [
        *(b"name", b"t", b"1500", b"0"),
        *(b"name", b"t", b"1500", b"1"),
        *(b"name", b"t", b"9000"),
        *(b"name", b"t"),
    ]
    assert client.exists("name")  # the spy script deletes nothing
    plain = Base(client, "other", timeout=9, engine=engine_kind)
    with plain:
        plain.extend(1)
    assert len(_recorded_arguments(client)) == 13


def test_a_script_that_returns_0_raises_lock_not_owned_error(engine_kind: str, client: redis.Redis) -> None:
    class NeverOwnedLock(redis_py.Lock):
        LUA_RELEASE_SCRIPT = LUA_EXTEND_SCRIPT = LUA_REACQUIRE_SCRIPT = SPY_SCRIPT % 0

    lock = NeverOwnedLock(client, "name", timeout=9, engine=engine_kind)
    lock.acquire()
    for call in (lambda: lock.extend(1), lock.reacquire, lock.release):
        with pytest.raises(redis.exceptions.LockNotOwnedError) as caught:
            call()
        assert caught.value.lock_name == "name"


def test_custom_script_objects_are_called_with_redis_py_arguments(
    engine_kind: str, client: redis.Redis
) -> None:
    calls: list[dict[str, Any]] = []

    def script(**call: Any) -> int:
        calls.append(call)
        return 1

    class CustomScriptLock(redis_py.Lock):
        lua_release = lua_extend = lua_reacquire = staticmethod(script)

    lock = CustomScriptLock(client, "name", timeout=9, engine=engine_kind)
    lock.acquire(token="t")
    lock.extend(1)
    lock.reacquire()
    lock.release()
    assert calls == [
        {"keys": ["name"], "args": [b"t", 1000, "0"], "client": client},
        {"keys": ["name"], "args": [b"t", 9000], "client": client},
        {"keys": ["name"], "args": [b"t"], "client": client},
    ]


def test_scripts_are_registered_once_per_class(engine_kind: str, client: redis.Redis) -> None:
    class CountingLock(redis_py.Lock):
        lua_release: Any = None
        lua_extend: Any = None
        lua_reacquire: Any = None
        registered = 0

        def register_scripts(self) -> None:
            CountingLock.registered += 1
            super().register_scripts()

    first = CountingLock(client, "name", engine=engine_kind)
    scripts: tuple[Any, ...] = (first.lua_release, first.lua_extend, first.lua_reacquire)
    second = CountingLock(client, "name", engine=engine_kind)
    assert CountingLock.registered == 2
    assert (CountingLock.lua_release, CountingLock.lua_extend, CountingLock.lua_reacquire) == scripts
    assert [script.script for script in scripts] == [
        CountingLock.LUA_RELEASE_SCRIPT,
        CountingLock.LUA_EXTEND_SCRIPT,
        CountingLock.LUA_REACQUIRE_SCRIPT,
    ]
    assert second.lua_release is first.lua_release
