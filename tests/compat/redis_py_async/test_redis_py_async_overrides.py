"""The methods that subclasses override in the replacement for redis-py's asyncio lock."""

from __future__ import annotations

from typing import Any

import pytest
from redis.exceptions import LockNotOwnedError

from redbolt.compat import redis_py
from redbolt.local import LocalNode
from tests.compat.redis_py.helpers import SPY_SCRIPT
from tests.compat.redis_py_async.helpers import async_test, key_is_gone, open_client
from tests.support.clients import raw


@async_test
async def test_overridden_do_methods_are_called(engine_kind: str, valkey: LocalNode) -> None:
    class RecordingLock(redis_py.AsyncLock):
        calls: list[tuple[Any, ...]]

        async def do_acquire(self, token: bytes) -> bool:
            self.calls = [("acquire", token)]
            return bool(await self.redis.set(f"own:{self.name}", token, nx=True))

        async def do_release(self, expected_token: bytes) -> None:
            self.calls.append(("release", expected_token, self.local.token))
            await self.redis.delete(f"own:{self.name}")

        async def do_extend(self, additional_time: float, replace_ttl: bool) -> Any:
            self.calls.append(("extend", additional_time, replace_ttl))
            return True

        async def do_reacquire(self) -> Any:
            self.calls.append(("reacquire",))
            return True

    async with open_client(valkey) as client:
        lock = RecordingLock(client, "name", timeout=3, engine=engine_kind)
        assert await lock.acquire(token="t")
        assert raw(valkey, "GET", "own:name") == b"t"
        assert key_is_gone(valkey)()
        assert await lock.extend(2, True)
        assert await lock.reacquire()
        await lock.release()
    assert lock.calls == [("acquire", b"t"), ("extend", 2, True), ("reacquire",), ("release", b"t", b"t")]
    assert lock.local.token is None
    assert key_is_gone(valkey, "own:name")()


@pytest.mark.parametrize("reply", [1, 0])
@async_test
async def test_overridden_lua_scripts_are_run_by_the_client(
    reply: int, engine_kind: str, valkey: LocalNode
) -> None:
    class Base(redis_py.AsyncLock):
        pass

    class SpyScriptLock(Base):
        LUA_RELEASE_SCRIPT = LUA_EXTEND_SCRIPT = LUA_REACQUIRE_SCRIPT = SPY_SCRIPT % reply

    async with open_client(valkey) as client:
        Base(client, "name")  # the subclass inherits the scripts that this registers
        lock = SpyScriptLock(client, "name", timeout=9, engine=engine_kind)
        assert await lock.acquire(token="t")
        for call in (lambda: lock.extend(1.5, replace_ttl=True), lock.reacquire, lock.release):
            if reply:
                await call()
                continue
            with pytest.raises(LockNotOwnedError) as caught:
                await call()
            assert caught.value.lock_name == "name"
        assert lock.local.token is None
        seen = [b"name", b"t", b"1500", b"1", b"name", b"t", b"9000", b"name", b"t"]
        assert raw(valkey, "LRANGE", "spy", 0, -1) == seen
        async with Base(client, "other", timeout=9, engine=engine_kind) as plain:
            await plain.extend(1)
        assert raw(valkey, "LLEN", "spy") == len(seen)


@async_test
async def test_custom_script_objects_are_called_with_redis_py_arguments(
    engine_kind: str, valkey: LocalNode
) -> None:
    calls: list[dict[str, Any]] = []

    async def script(**call: Any) -> int:
        calls.append(call)
        return 1

    class CustomScriptLock(redis_py.AsyncLock):
        lua_release = lua_extend = lua_reacquire = staticmethod(script)

    async with open_client(valkey) as client:
        lock = CustomScriptLock(client, "name", timeout=9, engine=engine_kind)
        await lock.acquire(token="t")
        await lock.extend(1)
        await lock.reacquire()
        await lock.release()
    arguments = [[b"t", 1000, "0"], [b"t", 9000], [b"t"]]
    assert calls == [{"keys": ["name"], "args": args, "client": client} for args in arguments]
