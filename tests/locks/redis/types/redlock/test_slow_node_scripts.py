"""After SCRIPT FLUSH, scripts are reloaded even on a node that always replies after the quorum."""

from __future__ import annotations

import pytest

from redbolt._redis.engine import Settings
from redbolt._redis.protocol.commands import REENTRANT_ACQUIRE, REENTRANT_HAND_OFF
from redbolt._redis.protocol.quorum import GRANTED
from tests.support.all_nodes import run_on_all_async
from tests.support.clients import LONG_NODE_TIMEOUT, raw
from tests.support.event_loops import LoopClient, run


@pytest.mark.parametrize("on_loop", [False, True], ids=["thread", "loop"])
@pytest.mark.parametrize("hands_off", [False, True], ids=["acquire", "hand-off"])
def test_slow_node_misses_only_one_write_after_script_flush(engine_of, valkeys, hands_off, on_loop) -> None:
    servers = list(valkeys)[:3]
    slow = servers[-1]
    engine = engine_of(*(server.url for server in servers))
    command, extra = (REENTRANT_HAND_OFF, (b"channel", b"old")) if hands_off else (REENTRANT_ACQUIRE, (b"",))

    async def write(sender, key: bytes, quorum: int) -> None:
        votes = engine.votes()
        settings = Settings(60_000, quorum, 0, int(LONG_NODE_TIMEOUT * 1e9), command)
        result = sender.attempt(votes, key, b"owner of " + key, settings, extra)
        if on_loop:
            await result
        assert votes.verdict == GRANTED

    async def write_while_node_is_paused(sender, key: bytes) -> None:
        slow.pause()
        await write(sender, key, 2)
        slow.resume()
        await run_on_all_async(servers, "PING")  # make sure that the late reply has been read

    async def main() -> None:
        sender = LoopClient(engine).connections if on_loop else engine
        await write(sender, b"first", 3)
        raw(slow, "SCRIPT", "FLUSH")

        await write_while_node_is_paused(sender, b"second")
        await write_while_node_is_paused(sender, b"third")
        assert raw(slow, "HKEYS", "third") == [b"owner of third"]

        raw(slow, "CONFIG", "RESETSTAT")
        await write(sender, b"fourth", 3)
        assert "cmdstat_eval" not in raw(slow, "INFO", "commandstats")

    if hands_off:
        for server in servers:
            for key in ("first", "second", "third", "fourth"):
                raw(server, "HSET", key, "old", 1)
    run(main)
