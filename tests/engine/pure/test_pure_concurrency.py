"""The pure engine's connection sets, with several threads."""

from __future__ import annotations

import gc
import threading
import time
from typing import Any

import pytest

from redbolt import Node
from redbolt._pure import Engine, node_state
from redbolt._redis.quorum import YES
from tests.engine.pure.helpers import engine_of
from tests.support.clients import eventually, fd_count
from tests.support.requests import KEY, TOKEN, InBackground, attempt, by_name, said
from tests.support.resp import OK
from tests.support.scripted import ScriptedNode
from tests.support.steps import expect, ignore_rest, send, wait

# ---- connection sets and threads ----


def test_a_write_for_a_token_goes_behind_one_that_is_not_sent_yet(monkeypatch: pytest.MonkeyPatch) -> None:
    """The connection of the first thread is still in its handshake."""
    go = threading.Event()
    script = [expect("AUTH"), wait(go), send(OK), expect("SET"), send(OK), expect("EVAL"), send(b":1\r\n")]
    with ScriptedNode([*script, ignore_rest()], answer=by_name(AUTH=OK)) as node:
        engine = engine_of(node.url.replace("//", "//:secret@"))
        first = InBackground(lambda: attempt(engine))
        eventually(lambda: node.received("AUTH"))
        engine.undo(KEY, TOKEN)
        time.sleep(0.02)
        assert engine.pending(TOKEN)
        go.set()
        assert said(first.result()) == [YES]
        eventually(lambda: not engine.pending(TOKEN))
        assert [one.name for one in node.received() if TOKEN in one.argv] == ["SET", "EVAL"]
        engine.close()


# ---- processes ----


def test_nothing_is_left_when_an_engine_is_used_and_forgotten(valkey: Any) -> None:
    before = fd_count()
    for _ in range(5):
        engine = Engine((Node.from_url(valkey.url),))
        attempt(engine)
        engine.close()
        del engine
    gc.collect()
    eventually(lambda: fd_count() <= before)


def test_of_two_threads_that_want_to_connect_at_the_same_time_only_one_may(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The interpreter may switch to the other thread at any call."""
    state = node_state.NodeState(0, Node.from_url("redis://127.0.0.1:1"), lambda: None, lambda _: None)
    now = 10**15
    state.note_disconnect("the connection was reset", now, True)
    pause, allowed = node_state._backoff_end_ns, []

    def switch(*arguments: int) -> int:
        if not allowed:
            allowed.append(False)
            allowed[0] = state.try_claim_connect(now)
        return pause(*arguments)

    monkeypatch.setattr(node_state, "_backoff_end_ns", switch)
    allowed.append(state.try_claim_connect(now))
    assert sorted(allowed) == [False, True]
