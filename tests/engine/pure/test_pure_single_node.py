"""What may happen to the pure engine's request to a single node that has answered before."""

from unittest.mock import Mock

import pytest

from redbolt._base.clock import NEVER
from redbolt._engine import Settings
from redbolt._pure.request import Request, undo_for
from redbolt._pure.resp import PREPARED
from redbolt._redis.commands import ACQUIRE, RELEASE
from redbolt._redis.quorum import FAULT, GRANTED, YES
from tests.engine.pure.helpers import engine_of, now
from tests.support.clients import raw
from tests.support.requests import KEY, TOKEN, InBackground, ask, attempt, causes, said, warmed_up
from tests.support.resp import OK
from tests.support.scripted import ScriptedNode
from tests.support.steps import handshake

UNDO = undo_for(PREPARED[RELEASE.index], (KEY, TOKEN))


def connected(url):
    """Return an engine whose node has answered an attempt and a release, and its connection."""
    engine = warmed_up(engine_of(url), RELEASE)
    attempt(engine)
    ask(engine, RELEASE, TOKEN)
    (conn,) = engine._pool.connections
    return engine, conn


def scripted(reply):
    """Return a node that grants all attempts, and gives this reply to the one with the token "odd"."""

    def answer(argv):
        if argv[0] == b"SET":
            return reply if b"odd" in argv else OK
        return handshake(argv) or b":1\r\n"

    return ScriptedNode(answer=answer)


def while_sending(conn, action):
    """Call ``action`` once, after the next command has been sent."""
    sock = conn.sock

    def send(*arguments):
        conn.sock = sock
        sent = sock.send(*arguments)
        action()
        return sent

    conn.sock = Mock(wraps=sock, send=send)


def test_a_variant_that_was_not_answered_here_is_not_sent_as_a_proven_one():
    with scripted(OK) as node:
        engine = engine_of(node.url)
        attempt(engine)
        (conn,) = engine._pool.connections

        ask(engine, RELEASE, TOKEN)
        assert not conn.verified_variants
        ask(engine, RELEASE, TOKEN)

        assert conn.verified_variants & PREPARED[RELEASE.index].variant_bits[0]
        engine.close()


def test_the_end_of_a_push_is_not_taken_for_a_grant():
    with scripted(OK + b">2\r\n+invalidate\r\n") as node:
        engine, _ = connected(node.url)
        assert said(attempt(engine, token=b"odd")) == [YES]

        assert said(attempt(engine, limit=0.06)) == [FAULT]  # its +OK completes the push
        engine.close()


@pytest.mark.parametrize("taken", [0, 10])
def test_what_the_socket_does_not_take_is_sent_later(valkey, taken):
    engine, conn = connected(valkey.url)
    sock = conn.sock

    def send(data, flags):
        conn.sock = sock
        if not taken:
            raise BlockingIOError
        return sock.send(data[:taken], flags)

    conn.sock = Mock(wraps=sock, send=send)

    assert attempt(engine).verdict == GRANTED
    assert raw(valkey, "GET", KEY) == TOKEN


@pytest.mark.parametrize("doubt", ["unresponsive", "unconfirmed"])
def test_a_reply_ends_a_doubt_that_has_come_up_meanwhile(valkey, doubt):
    engine, conn = connected(valkey.url)
    while_sending(conn, lambda: setattr(conn.node, doubt, True))

    assert attempt(engine).verdict == GRANTED
    assert not getattr(conn.node, doubt)


def test_a_release_cancels_a_repeat_that_has_come_up_meanwhile(valkey):
    engine, conn = connected(valkey.url)
    while_sending(conn, lambda: conn.node.failed_undos.update({UNDO: (NEVER, NEVER)}))

    assert said(ask(engine, RELEASE, TOKEN)) == [YES]
    assert not conn.node.failed_undos


@pytest.mark.parametrize(("limit_ms", "longest_ms"), [(20, 20), (60, 50)])
def test_no_wait_goes_beyond_the_timeout(limit_ms, longest_ms):
    with scripted(b"") as node:
        engine, conn = connected(node.url)
        poll = conn.conn_set.poll = Mock(wraps=conn.conn_set.poll)
        votes = engine.votes()

        engine.attempt(votes, KEY, b"odd", Settings(10_000, 1, 0, limit_ms * 1_000_000))

        waits_ms = [call.args[0] for call in poll.poll.call_args_list]
        assert max(waits_ms) == longest_ms
        assert sum(waits_ms) <= limit_ms
        assert causes(votes) == [f"no answer within {limit_ms} ms"]
        engine.close()


def test_a_command_that_is_queued_meanwhile_stays_in_the_backlog():
    with scripted(b"") as node:
        engine, conn = connected(node.url)
        later = Request(PREPARED[ACQUIRE.index], (b"other", b"odd", b"1000"), 10**9, 0, 1).unawaited_copy(
            now()
        )
        while_sending(conn, lambda: conn.send_unawaited(later))

        assert attempt(engine).verdict == GRANTED

        assert [request for request, _, _ in conn.pending_replies] == [later]
        assert conn.backlog == conn.pending_replies[0][2]
        engine.close()


def test_a_clean_up_that_always_fails_is_given_up(monkeypatch):
    def fail(*arguments):
        raise RuntimeError("no interrupt")

    with scripted(OK) as node:
        engine = engine_of(node.url)
        with monkeypatch.context() as patch:
            patch.setattr(engine._pool, "check_out", fail)
            patch.setattr(engine._pool, "leave_to_watchdog", fail)
            with pytest.raises(RuntimeError, match="no interrupt"):
                InBackground(lambda: attempt(engine)).result()
