"""Edge cases of the pure engine's requests to a single node over an established connection."""

from unittest.mock import Mock

import pytest

from redbolt._base.clock import NEVER
from redbolt._redis.engine import Settings
from redbolt._redis.protocol.commands import ACQUIRE, RELEASE
from redbolt._redis.protocol.quorum import FAULT, GRANTED, YES
from redbolt._redis.pure.request import Request, undo_for
from redbolt._redis.pure.resp import PREPARED
from tests.redis.engine.pure.helpers import engine_of, now
from tests.support.clients import raw
from tests.support.requests import (
    KEY,
    TOKEN,
    InBackground,
    attempt,
    causes,
    node_votes,
    send_request,
    warmed_up,
)
from tests.support.resp import OK
from tests.support.scripted_node import ScriptedNode
from tests.support.steps import handshake

UNDO = undo_for(PREPARED[RELEASE.index], (KEY, TOKEN))


def connected_engine(url):
    """Return an engine whose node has answered an attempt and a release, and its connection."""
    engine = warmed_up(engine_of(url), RELEASE)
    attempt(engine)
    send_request(engine, RELEASE, TOKEN)
    (conn,) = engine._pool.connections
    return engine, conn


def scripted_node(reply):
    """Return a node that grants all attempts, and gives this reply to the one with the token "odd"."""

    def answer(argv):
        if argv[0] == b"SET":
            return reply if b"odd" in argv else OK
        return handshake(argv) or b":1\r\n"

    return ScriptedNode(answer=answer)


def after_next_send(conn, action):
    """Call ``action`` once, after the next command has been sent."""
    sock = conn.sock

    def send(*arguments):
        conn.sock = sock
        sent = sock.send(*arguments)
        action()
        return sent

    conn.sock = Mock(wraps=sock, send=send)


def test_variant_counts_as_proven_only_after_it_succeeds_on_the_connection():
    with scripted_node(OK) as node:
        engine = engine_of(node.url)
        attempt(engine)
        (conn,) = engine._pool.connections

        send_request(engine, RELEASE, TOKEN)
        assert not conn.verified_variants
        send_request(engine, RELEASE, TOKEN)

        assert conn.verified_variants & PREPARED[RELEASE.index].variant_bits[0]
        engine.close()


def test_last_element_of_a_push_is_not_mistaken_for_a_grant():
    with scripted_node(OK + b">2\r\n+invalidate\r\n") as node:
        engine, _ = connected_engine(node.url)
        assert node_votes(attempt(engine, token=b"odd")) == [YES]

        assert node_votes(attempt(engine, limit=0.06)) == [FAULT]  # the +OK is parsed as part of the push
        engine.close()


@pytest.mark.parametrize("bytes_sent", [0, 10])
def test_rest_of_a_partial_send_is_sent_later(valkey, bytes_sent):
    engine, conn = connected_engine(valkey.url)
    sock = conn.sock

    def send(data, flags):
        conn.sock = sock
        if not bytes_sent:
            raise BlockingIOError
        return sock.send(data[:bytes_sent], flags)

    conn.sock = Mock(wraps=sock, send=send)

    assert attempt(engine).verdict == GRANTED
    assert raw(valkey, "GET", KEY) == TOKEN


@pytest.mark.parametrize("flag", ["unresponsive", "is_suspect"])
def test_reply_clears_an_unresponsive_or_suspect_flag_set_during_the_request(valkey, flag):
    engine, conn = connected_engine(valkey.url)
    after_next_send(conn, lambda: setattr(conn.node, flag, True))

    assert attempt(engine).verdict == GRANTED
    assert not getattr(conn.node, flag)


def test_release_cancels_an_undo_retry_scheduled_during_the_request(valkey):
    engine, conn = connected_engine(valkey.url)
    after_next_send(conn, lambda: conn.node.failed_undos.update({UNDO: (NEVER, NEVER)}))

    assert node_votes(send_request(engine, RELEASE, TOKEN)) == [YES]
    assert not conn.node.failed_undos


@pytest.mark.parametrize(("timeout_ms", "longest_ms"), [(20, 20), (60, 50)])
def test_poll_waits_never_add_up_to_more_than_the_timeout(timeout_ms, longest_ms):
    with scripted_node(b"") as node:
        engine, conn = connected_engine(node.url)
        poll = conn.conn_set.poll = Mock(wraps=conn.conn_set.poll)
        votes = engine.votes()

        engine.attempt(votes, KEY, b"odd", Settings(10_000, 1, 0, timeout_ms * 1_000_000))

        waits_ms = [call.args[0] for call in poll.poll.call_args_list]
        assert max(waits_ms) == longest_ms
        assert sum(waits_ms) <= timeout_ms
        assert causes(votes) == [f"no answer within {timeout_ms} ms"]
        engine.close()


def test_command_queued_during_a_request_stays_in_the_backlog():
    with scripted_node(b"") as node:
        engine, conn = connected_engine(node.url)
        later = Request(PREPARED[ACQUIRE.index], (b"other", b"odd", b"1000"), 10**9, 0, 1).unawaited_copy(
            now()
        )
        after_next_send(conn, lambda: conn.send_unawaited(later))

        assert attempt(engine).verdict == GRANTED

        assert [request for request, _, _ in conn.pending_replies] == [later]
        assert conn.backlog == conn.pending_replies[0][2]
        engine.close()


def test_request_raises_instead_of_retrying_a_failing_cleanup_forever(monkeypatch):
    def fail(*arguments):
        raise RuntimeError("no interrupt")

    with scripted_node(OK) as node:
        engine = engine_of(node.url)
        with monkeypatch.context() as patch:
            patch.setattr(engine._pool, "check_out", fail)
            patch.setattr(engine._pool, "leave_to_watchdog", fail)
            with pytest.raises(RuntimeError, match="no interrupt"):
                InBackground(lambda: attempt(engine)).result()
