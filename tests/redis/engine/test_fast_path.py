"""The fast path for a single node that has answered the command before; see ``_core/fast_path.pxi``."""

from __future__ import annotations

import pytest

import redbolt
from redbolt._redis.engine import engine_for
from redbolt._redis.protocol.commands import TYPE
from redbolt._redis.protocol.quorum import GRANTED, REFUSED, YES
from tests.support.clients import eventually
from tests.support.requests import attempt
from tests.support.resp import OK
from tests.support.scripted_node import ScriptedNode
from tests.support.steps import handshake

NIL = b"$-1\r\n"
MARKED_TOKEN = b"doubtful"


def responder(reply):
    """Return a handler that grants all attempts, but gives ``reply`` to the one with MARKED_TOKEN."""

    def answer(argv):
        if argv[0] == b"SET":
            return reply if MARKED_TOKEN in argv else OK
        return handshake(argv) or b":1\r\n"

    return answer


def warm_engine(node, kind):
    engine = engine_for((redbolt.Node.from_url(node.url),), kind)
    for token in b"first", b"second":
        assert attempt(engine, token=token).verdict == GRANTED
    return engine


def is_undone(node):
    return any(MARKED_TOKEN in command.argv and command.name != "SET" for command in node.received())


@pytest.mark.parametrize(("reply", "verdict"), [(OK, GRANTED), (NIL, REFUSED)])
def test_ok_or_nil_reply_decides_the_attempt_without_an_undo(engine_kind, reply, verdict):
    with ScriptedNode(answer=responder(reply)) as node:
        engine = warm_engine(node, engine_kind)

        assert attempt(engine, token=MARKED_TOKEN).verdict == verdict

        assert attempt(engine, token=b"last").verdict == GRANTED
        assert not is_undone(node)
        engine.close()


@pytest.mark.parametrize("reply", [b"", b"+OK", b"+KO\r\n", b":1\r\n", b"-ERR who knows\r\n"])
def test_attempt_with_a_missing_or_unexpected_reply_is_undone(engine_kind, reply):
    with ScriptedNode(answer=responder(reply)) as node:
        engine = warm_engine(node, engine_kind)

        assert attempt(engine, token=MARKED_TOKEN, limit=0.12).verdict not in (GRANTED, REFUSED)

        eventually(lambda: is_undone(node))
        engine.close()


@pytest.mark.parametrize("text", ["", "behind 3000000 17", "x" * 196, "x" * 197, "x" * 199])
def test_status_reply_reaches_the_caller_untruncated(engine_kind, text):
    with ScriptedNode(answer=lambda argv: handshake(argv) or f"+{text}\r\n".encode()) as node:
        engine = engine_for((redbolt.Node.from_url(node.url),), engine_kind)
        for _ in range(3):  # the fast path applies from the second request on
            votes = engine.votes()
            engine.request(votes, TYPE, b"name", (), 1, 20 * 10**9)

            assert votes.outcomes() == [(YES, text)]
        engine.close()
