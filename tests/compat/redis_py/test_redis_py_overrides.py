"""The methods that subclasses override in the replacement for redis-py's lock."""

from __future__ import annotations

from typing import Any

import pytest
import redis
import redis.lock

from redbolt.compat import redis_py
from tests.compat.redis_py.helpers import SPY


def test_overridden_steps(engine_kind: str, client: redis.Redis) -> None:
    class Named(redis_py.Lock):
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

    lock = Named(client, "name", timeout=3, engine=engine_kind)
    assert lock.acquire(token="t")
    assert client.get("own:name") == b"t"
    assert not client.exists("name")
    assert lock.extend(2, True)
    assert lock.reacquire()
    lock.release()
    assert lock.calls == [("acquire", b"t"), ("extend", 2, True), ("reacquire",), ("release", b"t", b"t")]
    assert not client.exists("own:name")


def _spied(client: redis.Redis) -> Any:
    return client.lrange("spy", 0, -1)


@pytest.mark.parametrize("base_first", [True, False])
def test_scripts_of_a_subclass_run_by_the_client(
    base_first: bool, engine_kind: str, client: redis.Redis
) -> None:
    class Base(redis_py.Lock):
        pass

    class Scripted(Base):
        LUA_RELEASE_SCRIPT = SPY % 1
        LUA_EXTEND_SCRIPT = SPY % 1
        LUA_REACQUIRE_SCRIPT = SPY % 1

    if base_first:  # then the subclass inherits its scripts
        Base(client, "name")
    lock = Scripted(client, "name", timeout=9, engine=engine_kind)
    assert lock.acquire(token="t")
    assert lock.extend(1.5)
    assert lock.extend(1.5, replace_ttl=True)
    assert lock.reacquire()
    lock.release()
    assert _spied(client) == [
        *(b"name", b"t", b"1500", b"0"),
        *(b"name", b"t", b"1500", b"1"),
        *(b"name", b"t", b"9000"),
        *(b"name", b"t"),
    ]
    assert client.exists("name")  # its script deletes nothing
    plain = Base(client, "other", timeout=9, engine=engine_kind)
    with plain:
        plain.extend(1)
    assert len(_spied(client)) == 13


def test_a_script_that_returns_0_raises_lock_not_owned_error(engine_kind: str, client: redis.Redis) -> None:
    class Denied(redis_py.Lock):
        LUA_RELEASE_SCRIPT = LUA_EXTEND_SCRIPT = LUA_REACQUIRE_SCRIPT = SPY % 0

    lock = Denied(client, "name", timeout=9, engine=engine_kind)
    lock.acquire()
    for call in (lambda: lock.extend(1), lock.reacquire, lock.release):
        with pytest.raises(redis.exceptions.LockNotOwnedError) as caught:
            call()
        assert caught.value.lock_name == "name"


def test_registered_scripts_of_ones_own(engine_kind: str, client: redis.Redis) -> None:
    calls: list[dict[str, Any]] = []

    def script(**call: Any) -> int:
        calls.append(call)
        return 1

    class Own(redis_py.Lock):
        lua_release = lua_extend = lua_reacquire = staticmethod(script)

    lock = Own(client, "name", timeout=9, engine=engine_kind)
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
    class Mine(redis_py.Lock):
        lua_release: Any = None
        lua_extend: Any = None
        lua_reacquire: Any = None
        registered = 0

        def register_scripts(self) -> None:
            Mine.registered += 1
            super().register_scripts()

    first = Mine(client, "name", engine=engine_kind)
    scripts: tuple[Any, ...] = (first.lua_release, first.lua_extend, first.lua_reacquire)
    second = Mine(client, "name", engine=engine_kind)
    assert Mine.registered == 2
    assert (Mine.lua_release, Mine.lua_extend, Mine.lua_reacquire) == scripts
    assert [one.script for one in scripts] == [
        Mine.LUA_RELEASE_SCRIPT,
        Mine.LUA_EXTEND_SCRIPT,
        Mine.LUA_REACQUIRE_SCRIPT,
    ]
    assert second.lua_release is first.lua_release
