"""The pure engine's connection sets, with several threads."""

from __future__ import annotations

import gc
import threading
import time
from typing import Any

import pytest

from redbolt import Node
from redbolt._base.clock import NEVER
from redbolt._redis.protocol.commands import RELEASE
from redbolt._redis.protocol.quorum import YES
from redbolt._redis.pure import Engine, node_state
from redbolt._redis.pure.maintenance import Maintenance
from redbolt._redis.pure.request import undo_for
from redbolt._redis.pure.resp import PREPARED
from tests.redis.engine.pure.helpers import engine_of
from tests.support.clients import eventually, fd_count
from tests.support.requests import KEY, TOKEN, InBackground, attempt, by_command, node_votes
from tests.support.resp import OK
from tests.support.scripted_node import ScriptedNode
from tests.support.steps import expect, ignore_rest, send, wait

# ---- connection sets and threads ----


def test_undo_is_queued_behind_an_unsent_write_of_the_same_token(monkeypatch: pytest.MonkeyPatch) -> None:
    """The write is still unsent because its connection is waiting for the reply to AUTH."""
    proceed = threading.Event()
    script = [
        expect("AUTH"),
        wait(proceed),
        send(OK),
        expect("SET"),
        send(OK),
        expect("EVAL"),
        send(b":1\r\n"),
    ]
    with ScriptedNode([*script, ignore_rest()], answer=by_command(AUTH=OK)) as node:
        engine = engine_of(node.url.replace("//", "//:secret@"))
        first = InBackground(lambda: attempt(engine))
        eventually(lambda: node.received("AUTH"))
        engine.undo(KEY, TOKEN)
        time.sleep(0.02)
        assert engine.pending(TOKEN)
        proceed.set()
        assert node_votes(first.result()) == [YES]
        eventually(lambda: not engine.pending(TOKEN))
        assert [command.name for command in node.received() if TOKEN in command.argv] == ["SET", "EVAL"]
        engine.close()


def test_undo_is_pending_while_it_travels_on_the_connection_of_another_thread(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    may_reply = threading.Event()
    script = [
        expect("SET"),
        send(OK),
        expect("EVAL"),
        expect("SET"),
        wait(may_reply),
        send(b":1\r\n" + OK),
    ]
    monkeypatch.setattr(Maintenance, "_service_node", lambda *_: None)  # or the watchdog may send it first
    with ScriptedNode([*script, ignore_rest()]) as node:
        engine = engine_of(node.url)
        attempt(engine)
        undo = undo_for(PREPARED[RELEASE.index], (KEY, TOKEN))
        engine._nodes[0].add_undo(undo, NEVER)  # as after the loss of a connection
        other = InBackground(lambda: attempt(engine, b"other", b"other token", limit=30))
        eventually(lambda: len(node.received("SET")) == 2)

        is_pending = engine.pending(TOKEN)

        may_reply.set()
        assert node_votes(other.result()) == [YES]
        assert is_pending
        assert not engine.pending(TOKEN)
        engine.close()


# ---- processes ----


def test_closed_and_collected_engine_leaks_no_file_descriptors(valkey: Any) -> None:
    before = fd_count()
    for _ in range(5):
        engine = Engine((Node.from_url(valkey.url),))
        attempt(engine)
        engine.close()
        del engine
    gc.collect()
    eventually(lambda: fd_count() <= before)


def test_only_one_of_two_racing_threads_may_reconnect(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Simulate a thread switch inside `try_claim_connect` by calling that method again from a
    patched helper.
    """
    state = node_state.NodeState(0, Node.from_url("redis://127.0.0.1:1"), lambda: None, lambda _: None, {})
    now = 10**15
    state.note_disconnect("the connection was reset", now, True)
    after_backoff, allowed = node_state._backoff_end_ns, []

    def switch_thread(*arguments: int) -> int:
        if not allowed:
            allowed.append(False)
            allowed[0] = state.try_claim_connect(now)
        return after_backoff(*arguments)

    monkeypatch.setattr(node_state, "_backoff_end_ns", switch_thread)
    allowed.append(state.try_claim_connect(now))
    assert sorted(allowed) == [False, True]
