"""An attempt or a request contacts only the nodes in its bit mask."""

from __future__ import annotations

import threading
import time
from contextlib import ExitStack

import pytest

from redbolt._redis.engine.drivers import Request
from redbolt._redis.protocol.commands import RENEW
from redbolt._redis.protocol.quorum import FAULT, GRANTED, NO, OPEN, REFUSED, UNDECIDED, YES
from tests.support.clients import eventually
from tests.support.key_trackers import SHORT_TIMEOUT_NS, attempt_on_nodes, scripted_tracking_node
from tests.support.requests import (
    KEY,
    TOKEN,
    InBackground,
    attempt,
    by_command,
    causes,
    node_votes,
    send_request,
)
from tests.support.resp import NIL, OK, error
from tests.support.scripted_node import ScriptedNode
from tests.support.steps import expect, send, serve, wait
from tests.support.timing_checks import timing_check


def test_only_nodes_in_the_mask_are_contacted(engine_of) -> None:
    with ExitStack() as stack:
        nodes = [stack.enter_context(scripted_tracking_node()) for _ in range(5)]
        engine = engine_of(*[node.url for node in nodes])
        votes = attempt_on_nodes(engine, nodes=0b01010, quorum=2)
        assert node_votes(votes) == [OPEN, YES, OPEN, YES, OPEN]
        assert causes(votes) == [""] * 5
        assert (votes.verdict, votes.yes, votes.no) == (GRANTED, 2, 0)
        assert votes.maybe_written == 0b01010
        assert [node.received("SET") != [] for node in nodes] == [False, True, False, True, False]
        assert [len(node.peers) for node in nodes] == [0, 1, 0, 1, 0]
        assert engine.unavailable() == 0


def test_verdict_counts_only_the_nodes_in_the_mask(engine_of) -> None:
    with ExitStack() as stack:
        replies = [OK, NIL, error("OOM no room"), OK]
        nodes = [stack.enter_context(scripted_tracking_node(SET=reply)) for reply in replies]
        engine = engine_of(*[node.url for node in nodes])
        for mask, quorum, verdict, expected_votes in (
            (0b0001, 1, GRANTED, [YES, OPEN, OPEN, OPEN]),
            (0b0010, 1, REFUSED, [OPEN, NO, OPEN, OPEN]),
            (0b0100, 1, UNDECIDED, [OPEN, OPEN, FAULT, OPEN]),
            (0b1011, 2, GRANTED, None),
            (0b0110, 2, REFUSED, None),  # one node refuses, but the quorum needs both
        ):
            votes = attempt_on_nodes(engine, nodes=mask, quorum=quorum)
            assert votes.verdict == verdict, bin(mask)
            assert expected_votes is None or node_votes(votes) == expected_votes
            assert all(vote == OPEN for index, vote in enumerate(node_votes(votes)) if not mask >> index & 1)


@pytest.mark.timing
def test_only_nodes_in_the_mask_get_an_undo_or_time_out(engine_of) -> None:
    with ExitStack() as stack:
        good = stack.enter_context(scripted_tracking_node(EVAL=b":1\r\n"))
        silent = [stack.enter_context(scripted_tracking_node(SET=None, EVAL=None)) for _ in range(2)]
        engine = engine_of(good.url, *[node.url for node in silent])
        attempt(engine, b"first", b"first", quorum=1)
        votes = attempt_on_nodes(engine, nodes=0b011, quorum=2, node_timeout_ns=SHORT_TIMEOUT_NS)
        with timing_check():
            assert node_votes(votes) == [YES, FAULT, OPEN]
        assert votes.verdict == UNDECIDED
        with timing_check():
            # The first SET may time out.
            assert engine.unavailable() & 0b101 == 0 or silent[1].received("SET")
        eventually(lambda: [command for command in good.received("EVAL") if TOKEN in command.argv])
        eventually(lambda: [command for command in silent[0].received("EVAL") if TOKEN in command.argv])
        assert [command for command in silent[1].received() if TOKEN in command.argv] == []


def test_masked_out_node_gets_no_attempt_even_with_an_earlier_write_pending(engine_of) -> None:
    with ExitStack() as stack:
        good = stack.enter_context(scripted_tracking_node(EVAL=b":1\r\n"))
        silent = stack.enter_context(scripted_tracking_node(SET=None))
        engine = engine_of(good.url, silent.url)
        first = InBackground(lambda: attempt(engine, quorum=2, limit=0.5))
        eventually(lambda: silent.received("SET"))
        attempt_on_nodes(engine, nodes=0b01, quorum=1)
        assert node_votes(first.result()) == [YES, FAULT]
        time.sleep(0.05)
        assert len(silent.received("SET")) == 1


# ---- a write other than an attempt ----

RENEWED = b":1\r\n"
NOT_HELD = b":0\r\n"


def renew_on(engine, indices, quorum=2):
    request = Request(engine.votes(), RENEW, KEY, (TOKEN, b"1000"), quorum, 30_000_000_000)
    engine.request(*request.only_for(indices, len(engine.nodes)))
    return request.votes


@pytest.mark.parametrize(
    ("second_reply", "verdict"), [(RENEWED, GRANTED), (NOT_HELD, REFUSED), (error("OOM no room"), UNDECIDED)]
)
def test_write_to_some_nodes_needs_a_whole_quorum_of_them(engine_of, second_reply, verdict) -> None:
    with ExitStack() as stack:
        replies = [RENEWED, RENEWED, second_reply]
        nodes = [stack.enter_context(ScriptedNode(answer=by_command(EVAL=reply))) for reply in replies]
        votes = renew_on(engine_of(*[node.url for node in nodes]), [1, 2])
        assert votes.verdict == verdict
        assert node_votes(votes)[0] == YES
        assert not votes.maybe_written & 1
        assert nodes[0].received() == []


def test_write_to_some_nodes_does_not_follow_a_pending_write_to_another(engine_of) -> None:
    may_answer = threading.Event()
    answer = by_command(EVAL=RENEWED, EVALSHA=RENEWED)
    with ExitStack() as stack:
        slow = stack.enter_context(ScriptedNode([expect(), wait(may_answer), send(RENEWED), serve(answer)]))
        others = [stack.enter_context(ScriptedNode(answer=answer)) for _ in range(2)]
        engine = engine_of(slow.url, *[node.url for node in others])
        pending = InBackground(lambda: send_request(engine, RENEW, TOKEN, b"2000", quorum=3, limit=30))
        eventually(slow.received)

        votes = renew_on(engine, [1, 2])
        may_answer.set()
        assert node_votes(votes)[0] == YES
        assert not votes.maybe_written & 1
        assert pending.result().verdict == GRANTED
        eventually(lambda: not engine.pending(TOKEN))
        assert [command.argv[-1] for command in slow.received()] == [b"2000"]
        engine.close()
