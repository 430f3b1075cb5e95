"""The pure engine's connection sets, with threads and processes."""

from __future__ import annotations

import gc
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

from redbolt import Node
from redbolt._pure import Engine, node_state
from redbolt._pure.agent import AGENT
from redbolt._redis.commands import EXISTS, RELEASE
from redbolt._redis.quorum import FAULT, GRANTED, NO, YES
from tests.engine.pure.helpers import engine_of, now
from tests.support.clients import SLACK, eventually, fd_count, raw
from tests.support.requests import KEY, TOKEN, InBackground, ask, attempt, by_name, causes, said
from tests.support.resp import NIL as NIL_REPLY
from tests.support.resp import OK
from tests.support.scripted import Peer, ScriptedNode
from tests.support.steps import Step, expect, ignore_rest, send, serve, tell, wait

# ---- connection sets and threads ----


def test_a_write_for_a_token_goes_behind_the_unanswered_one_of_another_thread() -> None:
    go, seen = threading.Event(), threading.Event()
    script = [
        expect("SET"),
        tell(seen),
        wait(go),
        send(OK),
        expect("EVAL"),
        send(b":1\r\n"),
        serve(by_name(SET=OK)),
    ]
    with ScriptedNode(script, answer=by_name()) as node:
        engine = engine_of(node.url)
        first = InBackground(lambda: attempt(engine))
        assert seen.wait(5)
        votes = ask(engine, RELEASE, TOKEN, limit=0.1)
        assert (said(votes), causes(votes)) == ([FAULT], ["queued behind an unanswered write"])
        assert engine.pending(TOKEN)
        assert said(ask(engine, EXISTS)) == [NO]  # other commands use another connection set
        go.set()
        assert said(first.result()) == [YES]
        eventually(lambda: not engine.pending(TOKEN))
        assert {one.connection for one in node.received() if TOKEN in one.argv} == {0}
        engine.close()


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


def test_many_threads_share_an_engine(valkeys: Any) -> None:
    engine = engine_of(*(node.url for node in valkeys[:3]))
    inside = [0] * 4
    collisions: list[int] = []

    def work(number: int) -> int:
        granted = 0
        for count in range(60):
            which = (number + count) % 4
            key = b"shared %d" % which
            votes = attempt(engine, key, None)
            if votes.verdict == GRANTED:
                granted += 1
                inside[which] += 1
                if inside[which] != 1:
                    collisions.append(which)
                inside[which] -= 1
                assert ask(engine, RELEASE, votes.token, key=key).deleted >= 1
        return granted

    threads = [InBackground(partial(work, number)) for number in range(8)]
    assert sum(thread.result(60) for thread in threads) > 100
    assert not collisions
    assert len(engine._pool.conn_sets) <= 9
    eventually(lambda: all(raw(node, "DBSIZE") == 0 for node in valkeys[:3]))


def test_a_threads_round_does_not_stop_the_others() -> None:
    with ScriptedNode(answer=by_name(SET=None)) as node:
        engine = engine_of(node.url)
        held_back = InBackground(lambda: attempt(engine, limit=0.2))
        count = 0
        while held_back.is_alive():
            count += 1
            time.sleep(0)
        assert count > 100
        assert said(held_back.result()) == [FAULT]


def test_surplus_channels_are_closed_after_a_while(valkey: Any, clock: Callable[[float], None]) -> None:
    engine = engine_of(valkey.url)
    barrier = threading.Barrier(3)

    def work() -> None:
        channel = engine._pool.check_out(_task(engine), True)
        barrier.wait(5)
        engine._pool.put_back(channel, now(), 10**9)

    for thread in [InBackground(work) for _ in range(3)]:
        thread.result()
    assert len(engine._pool.idle) == 3
    clock(31)
    eventually(lambda: len(engine._pool.idle) == 1)
    assert len(engine._pool.conn_sets) == 1


def _task(engine: Engine) -> Any:
    from redbolt._pure.request import Request
    from redbolt._pure.resp import PREPARED

    return Request(PREPARED[EXISTS.index], (KEY,), 10**9, 0, len(engine.nodes))


# ---- processes ----


def test_a_child_has_nothing_of_its_parent(valkeys: Any) -> None:
    engine = engine_of(*(node.url for node in valkeys[:3]))
    valkeys[2].pause()
    assert attempt(engine, limit=0.1).verdict == GRANTED
    assert engine.pending(TOKEN)
    valkeys[2].resume()
    pid = os.fork()
    if pid == 0:
        code = 1
        try:
            pool = engine._pool
            assert not pool.connections
            assert not pool.conn_sets
            assert not AGENT._pipe
            assert not engine.pending(TOKEN)
            assert attempt(engine, b"child", None).verdict == GRANTED
            engine.undo(KEY, TOKEN)
            eventually(lambda: raw(valkeys[0], "EXISTS", KEY) == 0)
            code = 0
        finally:
            os._exit(code)
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0
    assert attempt(engine, b"parent", None).verdict == GRANTED
    eventually(lambda: not engine.pending(TOKEN))


def test_tokens_of_parent_and_child_differ(valkey: Any) -> None:
    engine = engine_of(valkey.url)
    attempt(engine, b"first", None)
    reader, writer = os.pipe()
    pid = os.fork()
    if pid == 0:
        os.write(writer, b" ".join(attempt(engine, b"c%d" % i, None).token for i in range(20)))
        os._exit(0)
    os.waitpid(pid, 0)
    with os.fdopen(reader, "rb") as pipe:
        os.close(writer)
        theirs = set(pipe.read().split())
    ours = {attempt(engine, b"p%d" % i, None).token for i in range(80)}
    assert len(theirs) == 20
    assert not theirs & ours


def test_a_child_forked_by_a_signal_handler_does_not_continue_the_parents_round(valkey: Any) -> None:
    engine = engine_of(valkey.url)
    attempt(engine, b"first", None)
    pids: list[int] = []
    before = signal.signal(signal.SIGALRM, lambda *_: pids.append(os.fork()))
    valkey.pause()
    try:
        signal.setitimer(signal.ITIMER_REAL, 0.03)
        try:
            votes = attempt(engine, limit=0.3)
        except RuntimeError:  # in the child
            os._exit(0 if pids == [0] and not engine.pending(TOKEN) else 1)
        finally:
            if pids == [0]:
                os._exit(2)
    finally:
        signal.signal(signal.SIGALRM, before)
        valkey.resume()
    assert os.waitstatus_to_exitcode(os.waitpid(pids[0], 0)[1]) == 0
    assert said(votes) == [FAULT]
    eventually(lambda: not engine.pending(TOKEN))


@pytest.mark.slow
def test_a_fork_during_the_rounds_of_other_threads_ends_well(valkeys: Any) -> None:
    engine = engine_of(*(node.url for node in valkeys[:3]))
    stop = threading.Event()

    def work() -> None:
        while not stop.is_set():
            votes = attempt(engine, b"busy", None)
            ask(engine, RELEASE, votes.token, key=b"busy")

    threads = [InBackground(work) for _ in range(3)]
    try:
        for _ in range(15):
            pid = os.fork()
            if pid == 0:
                signal.alarm(5)
                votes = attempt(engine, b"child", None)
                dropped = ask(engine, RELEASE, votes.token, key=b"child")
                os._exit(0 if votes.verdict == dropped.verdict == GRANTED else 1)
            assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0
    finally:
        stop.set()
        for thread in threads:
            thread.result()


@pytest.mark.slow
@pytest.mark.timing
@pytest.mark.parametrize("silent", [False, True])
def test_the_end_of_the_interpreter_is_quiet_and_quick(valkeys: Any, silent: bool) -> None:
    urls = [node.url for node in valkeys[:3]]
    command = f"""
import time, redbolt
lock = redbolt.RedLock({urls!r}, "name", engine="pure")
for _ in range(20):
    lock.acquire()
    lock.release()
lock.acquire()
print(time.time())
"""
    if silent:
        valkeys[0].pause()
    done = subprocess.run(
        [sys.executable, "-X", "dev", "-W", "error", "-c", command],
        capture_output=True,
        text=True,
        timeout=20,
    )
    ended = time.time()
    assert (done.returncode, done.stderr) == (0, "")
    assert ended - float(done.stdout) < (0.05 + 0.5) * SLACK  # the node timeout, and what the docs allow


def test_nothing_is_left_when_an_engine_is_used_and_forgotten(valkey: Any) -> None:
    before = fd_count()
    for _ in range(5):
        engine = Engine((Node.from_url(valkey.url),))
        attempt(engine)
        engine.close()
        del engine
    gc.collect()
    eventually(lambda: fd_count() <= before)


def test_a_late_reply_never_counts_for_a_later_round() -> None:
    """The first reply arrives while the second request waits."""
    second = threading.Event()

    def answer_both(peer: Peer) -> None:
        peer.send(OK + NIL_REPLY)

    script = [expect("SET"), expect("EVAL"), expect("DELIFEQ"), tell(second), Step("both", answer_both)]
    with ScriptedNode([*script, ignore_rest()], answer=by_name()) as node:
        engine = engine_of(node.url)
        assert said(attempt(engine, limit=0.02)) == [FAULT]
        votes = ask(engine, RELEASE, TOKEN)
        assert said(votes) == [FAULT]  # nil is not a valid reply to the EVAL before it
        engine.close()


def test_of_two_threads_that_want_to_connect_at_the_same_time_only_one_may(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The interpreter may switch to the other thread at any call."""
    state = node_state.NodeState(0, Node.from_url("redis://127.0.0.1:1"), lambda: None, lambda _: None)
    now = 10**15
    state.ended("the connection was reset", now, True)
    pause, allowed = node_state._after_pause, []

    def switch(*arguments: int) -> int:
        if not allowed:
            allowed.append(False)
            allowed[0] = state.lets_connect(now)
        return pause(*arguments)

    monkeypatch.setattr(node_state, "_after_pause", switch)
    allowed.append(state.lets_connect(now))
    assert sorted(allowed) == [False, True]
