"""Both engines parse the same replies alike, wherever the network splits them, and send the same bytes."""

from __future__ import annotations

import subprocess
import sys
from contextlib import ExitStack

import pytest

from redbolt._redis.engine import Engine, Votes
from redbolt._redis.protocol.commands import ACQUIRE, EXISTS, EXTEND, IS_OWNER, RELEASE, TYPE, Command
from redbolt._redis.protocol.quorum import FAULT, NO, YES
from redbolt._redis.protocol.server_errors import ErrorCategory, classify_error
from tests.redis.engine.test_commands import Case, check_votes, redis_command_name
from tests.support.clients import SLACK, eventually
from tests.support.programs import finish
from tests.support.requests import (
    KEY,
    TOKEN,
    attempt,
    by_command,
    causes,
    node_votes,
    send_request,
    warmed_up,
    with_new_engines,
)
from tests.support.resp import NIL, OK, command, error, push
from tests.support.scripted_node import ScriptedNode
from tests.support.steps import Argv, Step, expect, expect_end, ignore_rest, send, split
from tests.support.timing_checks import timing_check

CHUNK_DELAY = 0.0003  # seconds between the chunks of a split reply
RESP3_NIL = b"_\r\n"
MISMATCH_MESSAGE = "the server's reply does not match the command"

ARGUMENTS: dict[Command, tuple[bytes, ...]] = {
    RELEASE: (TOKEN,),
    EXTEND: (TOKEN, b"10000"),
    EXISTS: (),
    IS_OWNER: (TOKEN, b"5"),
    TYPE: (),
}

# Errors of servers that cannot or will not execute a command.
ERRORS = (
    "LOADING server is loading",
    "READONLY You can't write",
    "NOAUTH Authentication required.",
    "MISCONF Errors writing to the AOF file",
    "MOVED 3999 127.0.0.1:6381",
    "ASK 3999 127.0.0.1:6381",
    "CLUSTERDOWN The cluster is down",
    "MASTERDOWN Link with MASTER is down",
    "BUSY Redis is busy running a script",
    "NOREPLICAS Not enough good replicas",
    "TRYAGAIN Multiple keys request",
    "ERR",
)


WRONGTYPE = "WRONGTYPE Operation against a key holding the wrong kind of value"
WRONGTYPE_WITH_SUFFIX = f"{WRONGTYPE} script: fd758d1589d044dd850a6f05d52f2eefd27f033f, on @user_script:1."

VOTES = [
    Case(ACQUIRE, OK, YES),
    Case(ACQUIRE, NIL, NO),
    Case(ACQUIRE, RESP3_NIL, NO),
    Case(ACQUIRE, b"*-1\r\n", NO),
    Case(ACQUIRE, error(WRONGTYPE), FAULT, WRONGTYPE),
    *(Case(ACQUIRE, error(text), FAULT, text) for text in ERRORS),
    Case(RELEASE, b":1\r\n", YES, deleted=1),
    Case(RELEASE, b":0\r\n", YES),
    Case(RELEASE, error(WRONGTYPE), YES),
    Case(RELEASE, error(WRONGTYPE_WITH_SUFFIX), YES),
    *(Case(RELEASE, error(text), FAULT, text) for text in ERRORS[:3]),
    Case(EXTEND, OK, YES),
    Case(EXTEND, b":1\r\n", YES),
    Case(EXTEND, NIL, NO),
    Case(EXTEND, RESP3_NIL, NO),
    Case(EXTEND, b":0\r\n", NO),
    Case(EXTEND, error(WRONGTYPE), NO),
    Case(EXTEND, error(WRONGTYPE_WITH_SUFFIX), NO),
    *(Case(EXTEND, error(text), FAULT, text) for text in ERRORS[:3]),
    Case(EXISTS, b":1\r\n", YES),
    Case(EXISTS, b":0\r\n", NO),
    Case(IS_OWNER, b"$5\r\ntoken\r\n", YES),
    Case(IS_OWNER, b"$5\r\nToken\r\n", NO),
    Case(IS_OWNER, b"$6\r\ntokens\r\n", NO),
    Case(IS_OWNER, b"$4\r\ntoke\r\n", NO),
    Case(IS_OWNER, b"$0\r\n\r\n", NO),
    Case(IS_OWNER, NIL, NO),
    Case(IS_OWNER, error(WRONGTYPE), NO),
    Case(TYPE, b"+string\r\n", YES, "string"),
    Case(TYPE, b"$6\r\nstring\r\n", YES, "string"),  # how Kvrocks sends the status of a script
    Case(TYPE, b"+none\r\n", YES, "none"),
]

# Replies that are valid RESP, but that a real server never sends for the command.
IMPOSSIBLE_REPLIES: dict[Command, tuple[bytes, ...]] = {
    ACQUIRE: (
        b":1\r\n", b":0\r\n", b":10000\r\n", b"$2\r\nOK\r\n", b"+QUEUED\r\n", b"+ok\r\n", b"+OK \r\n",
        b"+\r\n",
        b"*0\r\n", b"*1\r\n+OK\r\n", b"%1\r\n+OK\r\n+OK\r\n", b"~1\r\n+OK\r\n",
        b"#t\r\n", b",1.5\r\n", b"(9223372036854775808\r\n", b"=6\r\ntxt:OK\r\n",
    ),
    RELEASE: (b":2\r\n", b":-1\r\n", b":-2\r\n", b":9999\r\n", OK, NIL, b"$1\r\n1\r\n", b"#t\r\n"),
    EXTEND: (b":9999\r\n", b":-1\r\n", b"+1\r\n", b"$2\r\nOK\r\n", b"#t\r\n"),
    EXISTS: (b":2\r\n", b"$1\r\n1\r\n"),
    IS_OWNER: (b"+token\r\n", b":1\r\n", b"*1\r\n$5\r\ntoken\r\n"),
    TYPE: (b":1\r\n", NIL),
}  # fmt: skip
MISMATCHED_REPLIES = [
    Case(program, reply, FAULT, MISMATCH_MESSAGE)
    for program, replies in IMPOSSIBLE_REPLIES.items()
    for reply in replies
]

# Two replies in a row: the first to a delete that no caller waits for, the second to the request.
CONSECUTIVE_REPLIES = [
    Case(ACQUIRE, b":1\r\n" + OK, YES),
    Case(ACQUIRE, b":0\r\n" + NIL, NO),
    Case(ACQUIRE, error("OOM no room") + NIL, NO),
    Case(ACQUIRE, b":1\r\n" + error("OOM no room"), FAULT, "OOM no room"),
    Case(ACQUIRE, push("invalidate", [KEY]) + b":1\r\n" + push("message", 1, None) + OK, YES),
    Case(RELEASE, b":1\r\n:0\r\n", YES, deleted=0),
    Case(RELEASE, b":0\r\n:1\r\n", YES, deleted=1),
    Case(EXTEND, b":1\r\n:0\r\n", NO),
    Case(IS_OWNER, b":1\r\n$5\r\ntoken\r\n", YES),
]

WARM_UP_REPLIES = {ACQUIRE: OK, RELEASE: b":0\r\n", EXTEND: OK, IS_OWNER: NIL}

# Pushes and attributes, which may come before a reply.
OUT_OF_BAND_CASES = [
    Case(ACQUIRE, push("invalidate", [KEY]) + OK, YES),
    Case(ACQUIRE, push("invalidate", None) * 3 + NIL, NO),
    Case(RELEASE, push("message", "channel", 1) + b":1\r\n", YES, deleted=1),
    Case(ACQUIRE, b"|1\r\n$3\r\nttl\r\n:1\r\n" + OK, YES),
    Case(RELEASE, b"|1\r\n$3\r\nttl\r\n:1\r\n:0\r\n", YES, deleted=0),
]


def split_points(reply: bytes) -> list[tuple[int, ...]]:
    """The ways to split a reply: not at all, at each position, and into single bytes."""
    whole: list[tuple[int, ...]] = [()]
    return whole + [(at,) for at in range(1, len(reply))] + [tuple(range(1, len(reply)))]


def send_command(engine, program: Command) -> Votes:
    return attempt(engine) if program is ACQUIRE else send_request(engine, program, *ARGUMENTS[program])


@pytest.mark.parametrize("case", [*VOTES, *OUT_OF_BAND_CASES], ids=str)
def test_reply_gives_the_same_vote_wherever_it_is_split(engine_of, case: Case) -> None:
    offsets: tuple[int, ...] = ()
    variants = [variant[0].decode() for variant in case.program.variants]
    answer = by_command(
        **dict.fromkeys(variants, lambda argv: split(case.reply, *offsets, pause=CHUNK_DELAY))
    )
    with ScriptedNode(answer=answer) as node:
        engine = warmed_up(engine_of(node.url), case.program)
        for offsets in split_points(case.reply):
            check_votes(case, send_command(engine, case.program), offsets)
        if not is_wrong_server_error(case):
            assert len(node.peers) == 1, "the connection was closed although the reply was valid"


def is_wrong_server_error(case: Case) -> bool:
    """Whether the engine retries on a new connection, which may lead to the right server."""
    return classify_error(case.reply[1:]) == ErrorCategory.WRONG_SERVER


@pytest.mark.parametrize("case", CONSECUTIVE_REPLIES, ids=str)
def test_consecutive_replies_are_matched_to_their_own_commands(engine_of, case: Case) -> None:
    replies = [send(WARM_UP_REPLIES[case.program])] + [
        split(case.reply, *offsets, pause=CHUNK_DELAY) for offsets in split_points(case.reply)
    ]
    pieces = iter(replies)
    held_back: list[Argv] = []

    def answer(argv: Argv) -> bytes | Step | None:
        if b"discarded" in argv:
            held_back.append(argv)  # answered together with the next command
            return None
        return next(pieces) if argv[0].decode() == redis_command_name(case.program) else b":0\r\n"

    with ScriptedNode(answer=answer) as node:
        engine = warmed_up(engine_of(node.url), case.program)
        send_command(engine, case.program)  # opens the connection
        done: list[Votes] = []
        for offsets in split_points(case.reply):
            engine.undo(b"other", b"discarded")
            eventually(lambda: len(held_back) > len(done))
            done.append(send_command(engine, case.program))
            check_votes(case, done[-1], offsets)
        assert len(node.peers) == 1


@pytest.mark.parametrize("case", MISMATCHED_REPLIES, ids=str)
def test_a_reply_of_the_wrong_kind_is_a_fault_and_ends_the_connection(engine_of, case: Case) -> None:
    engines: list[Engine] = []
    with ExitStack() as stack:
        for offsets in split_points(case.reply):
            script = [
                expect(redis_command_name(case.program)),
                split(case.reply, *offsets, pause=CHUNK_DELAY),
                ignore_rest(),
            ]
            # Keep all nodes open until the end, so that no port, and hence no cached engine, is reused. Each
            # node's script ends only when its client disconnects.
            node = stack.enter_context(ScriptedNode(script, answer=by_command()))
            engines.append(warmed_up(engine_of(node.url), case.program))
            check_votes(case, send_command(engines[-1], case.program), offsets)
        eventually(lambda: not any(engine.pending(TOKEN) for engine in engines), what="the write is undone")


def test_attempt_with_a_mismatched_reply_is_undone(engine_of) -> None:
    with ScriptedNode([expect("SET"), send(b":1\r\n"), ignore_rest()], answer=by_command()) as node:
        assert node_votes(attempt(engine_of(node.url))) == [FAULT]
        undo = eventually(lambda: node.received("EVAL"))
        assert undo[0].argv[2:] == (b"1", KEY, TOKEN)
        assert undo[0].connection == 1


AWKWARD_ARGUMENTS = {
    "plain": (b"name", b"token"),
    "nul": (b"a\0b\0", b"\0\0token\0"),
    "line ends": (b"a\r\nb\r\n\r\n", b"\r\n*1\r\n$4\r\nPING\r\n"),
    "emoji": ("lock 🔒é".encode(), "🔑".encode()),
    "no text": (bytes(range(256)), bytes(reversed(range(256)))),
    "percent": (b"%s%d%%", b"%b%n"),
    "long": (b"k" * 65_536, b"t" * 65_536),
}


@pytest.mark.parametrize(("key", "token"), AWKWARD_ARGUMENTS.values(), ids=AWKWARD_ARGUMENTS)
def test_every_command_is_sent_byte_for_byte(engine_of, key: bytes, token: bytes) -> None:
    length = b"%d" % len(token)
    script = [
        expect(command(b"SET", key, token, b"NX", b"PX", b"10000")), send(OK),
        expect(command(b"SET", key, token, b"IFEQ", token, b"PX", b"777")), send(OK),
        expect(command(b"GETRANGE", key, b"0", length)), send(b"$%d\r\n%b\r\n" % (len(token), token)),
        expect(command(b"EXISTS", key)), send(b":1\r\n"),
        expect(command(b"TYPE", key)), send(b"+string\r\n"),
        expect(command(b"DELIFEQ", key, token)), send(b":1\r\n"),
    ]  # fmt: skip
    with ScriptedNode(script) as node:
        engine = warmed_up(engine_of(node.url), EXTEND, RELEASE)
        rounds = [attempt(engine, key, token)]
        for program, args in (
            (EXTEND, (token, b"777")),
            (IS_OWNER, (token, length)),
            (EXISTS, ()),
            (TYPE, ()),
            (RELEASE, (token,)),
        ):
            rounds.append(send_request(engine, program, *args, key=key))
        assert [node_votes(votes) for votes in rounds] == [[YES]] * 6
        assert [votes.token for votes in (rounds[0], rounds[1], rounds[-1])] == [token] * 3


# ---- the handshake: no command is sent to a node before it is complete ----

AUTH_AND_SELECT = command("AUTH", "me", "s3cret") + command("SELECT", 3)


def url_with_credentials(node: ScriptedNode) -> str:
    return node.url.replace("//", "//me:s3cret@") + "/3"


def test_a_handshake_is_answered_before_anything_else_is_sent(engine_of) -> None:
    replies = OK + OK
    for offsets in with_new_engines(split_points(replies)):
        script = [
            expect(AUTH_AND_SELECT),
            split(replies, *offsets, pause=CHUNK_DELAY),
            expect("SET"),
            send(OK),
            expect_end(),
        ]
        with ScriptedNode(script) as node:
            engine = engine_of(url_with_credentials(node))
            assert node_votes(attempt(engine)) == [YES]
            engine.close()


@pytest.mark.timing
def test_node_that_does_not_finish_the_handshake_gets_no_commands(engine_of) -> None:
    with ScriptedNode([expect(AUTH_AND_SELECT), send(OK), ignore_rest()], answer=lambda argv: None) as node:
        engine = engine_of(url_with_credentials(node))
        votes = attempt(engine, limit=0.05)
        assert node_votes(votes) == [FAULT]
        assert f"within {round(50 * SLACK)} ms" in causes(votes)[0]
        with timing_check():
            assert [command.name for command in node.received()] == ["AUTH", "SELECT"]
        engine.close()


REFUSALS = {
    "password": (error("WRONGPASS invalid username-password pair or user is disabled."), OK),
    "no user": (
        error("ERR AUTH <password> called without any password configured for the default user."),
        OK,
    ),
    "database": (OK, error("ERR DB index is out of range")),
    "both": (
        error("WRONGPASS invalid username-password pair or user is disabled."),
        error("NOAUTH Authentication required."),
    ),
}


@pytest.mark.parametrize("replies", REFUSALS.values(), ids=REFUSALS)
def test_rejected_handshake_is_a_node_fault_and_no_command_is_sent(
    engine_of, replies: tuple[bytes, bytes]
) -> None:
    message = next(reply for reply in replies if reply != OK)[1:-2].decode()
    stream = b"".join(replies)
    for offsets in with_new_engines([(), (len(replies[0]),), tuple(range(1, len(stream)))]):
        script = [expect(AUTH_AND_SELECT), split(stream, *offsets, pause=CHUNK_DELAY), ignore_rest()]
        with ScriptedNode(script, answer=by_command(AUTH=replies[0], SELECT=replies[1])) as node:
            votes = attempt(engine_of(url_with_credentials(node)))
            assert (node_votes(votes), causes(votes)) == ([FAULT], [message])
            assert {command.name for command in node.received()} <= {"AUTH", "SELECT"}


@pytest.mark.gate
@pytest.mark.slow
def test_both_engines_agree_on_fuzzed_replies() -> None:
    """The replies and their split points are random. `make sanitize` runs the fuzzer for longer."""
    with subprocess.Popen(
        [sys.executable, "-m", "tests.fuzz", "--seconds", "5"],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as process:
        finish(process, 60)
