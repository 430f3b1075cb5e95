"""The commands of the reentrant lock and the redis-py-compatible lock. Both engines send the same bytes,
parse replies in the same way, and undo each command with the delete that it specifies.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator
from typing import NamedTuple

import pytest

from redbolt._base.clock import now_ns
from redbolt._redis.engine import Engine, Settings, Votes
from redbolt._redis.protocol.commands import (
    ACQUIRE,
    ACQUIRE_FOREVER,
    ADD_TIME,
    DELETE_RECEIPT,
    EXISTS,
    REENTRANT_ACQUIRE,
    REENTRANT_FORCE_UNLOCK,
    REENTRANT_IS_OWNER,
    REENTRANT_RELEASE,
    REENTRANT_SET_COUNT,
    REENTRANT_UNDO,
    RELEASE,
    SET_TTL,
    Command,
)
from redbolt._redis.protocol.quorum import FAULT, GRANTED, NO, UNDECIDED, YES, drift_ns
from redbolt.local import LocalNode
from tests.support.clients import SLACK, Client, eventually, raw
from tests.support.requests import (
    KEY,
    REQUEST_TIMEOUT,
    attempt,
    by_command,
    causes,
    node_votes,
    send_request,
    warmed_up,
    with_new_engines,
)
from tests.support.resp import NIL, OK, command, error, push
from tests.support.scripted_node import Received, ScriptedNode
from tests.support.steps import Argv, Step, expect, hang_up, ignore_rest, send, serve, split
from tests.support.timing_checks import timing_check

OWNER = b"client:1"
CHANNEL = b"redisson_lock__channel:{name}"
LATCH = b"latch"
NO_SCRIPT = error("NOSCRIPT No matching script.")
SHORT_TIMEOUT = 0.1  # seconds: for requests that are not answered; long enough to send the command
YEAR_NS = 365 * 86_400_000_000_000


class CommandCall(NamedTuple):
    """A command with its arguments, and what the server should receive: ``plain`` is the full argv of a
    native command, and ``call`` is the arguments that follow a script or its digest.
    """

    program: Command
    args: tuple[bytes, ...]
    plain: tuple[bytes, ...] = ()
    call: tuple[bytes, ...] = ()

    def __str__(self) -> str:
        return self.program.name

    @property
    def script(self) -> bytes:
        """The text of the script, as it is sent."""
        text = self.program.variants[-1][1]
        assert isinstance(text, bytes)
        return text

    @property
    def encoded_variants(self) -> list[bytes]:
        """The encoded command for each variant."""
        if self.plain:
            return [command(*self.plain)]
        digest = hashlib.sha1(self.script).hexdigest()
        encoded_variants = [command("EVALSHA", digest, *self.call), command("EVAL", self.script, *self.call)]
        # ADD_TIME is not idempotent, so it is always sent with EVAL and never needs a fallback.
        return encoded_variants[1:] if self.program is ADD_TIME else encoded_variants


def command_calls(
    key: bytes = KEY, owner: bytes = OWNER, channel: bytes = CHANNEL, latch: bytes = LATCH
) -> list[CommandCall]:
    """All tested commands, with these arguments."""
    return [
        CommandCall(ACQUIRE_FOREVER, (owner,), plain=(b"SET", key, owner, b"NX")),
        CommandCall(ADD_TIME, (owner, b"-7", b"0", b"1"), call=(b"1", key, owner, b"-7", b"0", b"1")),
        CommandCall(SET_TTL, (owner, b"777"), call=(b"1", key, owner, b"777")),
        CommandCall(REENTRANT_ACQUIRE, (owner, channel, b"10000"), call=(b"1", key, owner, b"10000")),
        CommandCall(REENTRANT_SET_COUNT, (owner, b"777", b"3"), call=(b"1", key, owner, b"777", b"3")),
        CommandCall(
            REENTRANT_RELEASE,
            (owner, channel, latch, b"20000"),
            call=(b"3", key, channel, latch, owner, b"20000"),
        ),
        CommandCall(REENTRANT_UNDO, (owner,), call=(b"1", key, owner)),
        CommandCall(REENTRANT_IS_OWNER, (owner,), plain=(b"HEXISTS", key, owner)),
        CommandCall(REENTRANT_FORCE_UNLOCK, (channel,), call=(b"2", key, channel)),
        CommandCall(DELETE_RECEIPT, (), plain=(b"DEL", key)),
    ]


CALLS = command_calls()
SCRIPT_CALLS = [invocation for invocation in CALLS if invocation.call]
ACQUIRE_CALLS = [invocation for invocation in CALLS if invocation.program.is_attempt]
CALL_BY_COMMAND: dict[Command, CommandCall] = {invocation.program: invocation for invocation in CALLS}


def success_reply(program: Command) -> bytes:
    return OK if program is ACQUIRE_FOREVER else b":1\r\n"


def redis_command_name(program: Command) -> str:
    name = program.variants[0][0]
    assert isinstance(name, bytes)
    return name.decode()


def attempt_with(
    engine: Engine,
    program: Command,
    token: bytes | None = OWNER,
    *extra: bytes,
    key: bytes = KEY,
    lease_ms: int = 10_000,
    quorum: int | None = None,
    limit: float = REQUEST_TIMEOUT,
) -> Votes:
    """Make one attempt with the given command."""
    votes = engine.votes()
    needed = len(engine.nodes) // 2 + 1 if quorum is None else quorum
    node_timeout_ns = int(limit * SLACK * 1e9)
    engine.attempt(
        votes,
        key,
        token,
        Settings(lease_ms, needed, drift_ns(lease_ms, 0.01), node_timeout_ns, program),
        extra,
    )
    return votes


def send_call(
    engine: Engine, invocation: CommandCall, key: bytes = KEY, limit: float = REQUEST_TIMEOUT
) -> Votes:
    """Send the command as a lock would: acquire commands as attempts, all others as plain requests."""
    if invocation.program is ACQUIRE_FOREVER:
        return attempt_with(engine, ACQUIRE_FOREVER, invocation.args[0], key=key, lease_ms=0, limit=limit)
    if invocation.program is REENTRANT_ACQUIRE:
        return attempt_with(engine, REENTRANT_ACQUIRE, *invocation.args[:2], key=key, limit=limit)
    return send_request(engine, invocation.program, *invocation.args, key=key, limit=limit)


# ---- what is sent ----

AWKWARD_ARGUMENTS = {
    "plain": (KEY, OWNER, CHANNEL, LATCH),
    "nul and line ends": (b"a\0\r\nb", b"\r\n*1\r\n$4\r\nPING\r\n", b"\0", b"\r\n"),
    "no text": (bytes(range(256)), bytes(reversed(range(256))), b"\xff\xfe", b"%s%n"),
    "emoji": ("lock 🔒é".encode(), "🔑".encode(), "📢".encode(), "{🚪}".encode()),
    "long": (b"k" * 65_536, b"t" * 65_536, b"c" * 65_536, b"l" * 65_536),
}


@pytest.mark.parametrize("arguments", AWKWARD_ARGUMENTS.values(), ids=AWKWARD_ARGUMENTS)
def test_every_command_is_sent_with_the_expected_bytes(
    engine_of, arguments: tuple[bytes, bytes, bytes, bytes]
) -> None:
    """A script is sent with EVAL the first time and after NOSCRIPT, and otherwise with EVALSHA."""
    script: list[Step] = []
    for invocation in command_calls(*arguments):
        *digest, full_text = invocation.encoded_variants
        script += [expect(full_text), send(success_reply(invocation.program))]
        for form in digest:
            script += [expect(form), send(NO_SCRIPT)]
        script += [
            expect(full_text),
            send(success_reply(invocation.program)),
            expect(invocation.encoded_variants[0]),
            send(success_reply(invocation.program)),
        ]
    with ScriptedNode(script) as node:
        engine = engine_of(node.url)
        for invocation in command_calls(*arguments):
            for _ in range(3):
                votes = send_call(engine, invocation, arguments[0])
                assert node_votes(votes) == [YES], invocation
                assert not invocation.program.writes or votes.token == invocation.args[0], invocation


@pytest.mark.parametrize("invocation", SCRIPT_CALLS, ids=str)
def test_scripts_are_sent_without_their_comments(invocation: CommandCall) -> None:
    """The comments of the script file are not sent; the code is."""
    assert b"--" not in invocation.script
    assert b"redis.call(" in invocation.script
    assert invocation.script.count(b"return") >= 2


def test_every_acquire_command_can_generate_a_new_token(engine_of) -> None:
    with ScriptedNode(answer=by_command(SET=OK, EVALSHA=b":1\r\n")) as node:
        engine = warmed_up(engine_of(node.url), REENTRANT_ACQUIRE)
        for program, extra in ((ACQUIRE_FOREVER, ()), (REENTRANT_ACQUIRE, (CHANNEL,))) * 3:
            votes = attempt_with(engine, program, None, *extra)
            assert len(votes.token) == 32
            assert votes.token in node.received()[-1].argv
        assert len({command.argv[2] for command in node.received("SET")}) == 3
        assert len({command.argv[4] for command in node.received("EVALSHA")}) == 3


# ---- how replies are counted ----

WRONGTYPE = "WRONGTYPE Operation against a key holding the wrong kind of value"
WRONGTYPE_WITH_SUFFIX = f"{WRONGTYPE} script: fd758d1589d044dd850a6f05d52f2eefd27f033f, on @user_script:1."
WRONGTYPE_WITH_PREFIX = f"ERR Error running script (call to f_fd758d15): @user_script:1: {WRONGTYPE}"
MISMATCH_MESSAGE = "the server's reply does not match the command"
BOOLEAN_COMMANDS = (
    ADD_TIME,
    SET_TTL,
    REENTRANT_ACQUIRE,
    REENTRANT_SET_COUNT,
    REENTRANT_IS_OWNER,
    REENTRANT_FORCE_UNLOCK,
    DELETE_RECEIPT,
)
DELETE_COMMANDS = (REENTRANT_RELEASE, REENTRANT_UNDO)
FAULTS = (  # excludes errors that the engine retries: see test_failover.py, test_unknown_errors.py
    "MISCONF Errors writing to the AOF file: No space left on device",
    "LOADING server is loading",
    "BUSY Redis is busy running a script",
    "ERR",
)


class Case(NamedTuple):
    """A reply to a command, and the expected result."""

    program: Command
    reply: bytes
    vote: int
    text: str = ""
    deleted: int = 0

    def __str__(self) -> str:
        shown = self.reply.decode(errors="replace").replace("\r\n", " ")
        return f"{self.program.name} {shown[:24]}"


VOTES = [
    Case(ACQUIRE_FOREVER, OK, YES),
    Case(ACQUIRE_FOREVER, NIL, NO),
    Case(ACQUIRE_FOREVER, b"_\r\n", NO),
    Case(ACQUIRE_FOREVER, error(WRONGTYPE), FAULT, WRONGTYPE),
    *(Case(ACQUIRE_FOREVER, error(text), FAULT, text) for text in FAULTS),
    *(Case(program, b":1\r\n", YES) for program in BOOLEAN_COMMANDS),
    *(Case(program, b":0\r\n", NO) for program in BOOLEAN_COMMANDS),
    *(
        Case(program, error(text), NO)
        for program in BOOLEAN_COMMANDS
        for text in (WRONGTYPE, WRONGTYPE_WITH_SUFFIX, WRONGTYPE_WITH_PREFIX)
    ),
    *(Case(program, error(text), FAULT, text) for program in BOOLEAN_COMMANDS for text in FAULTS[:2]),
    *(Case(program, b":1\r\n", YES, deleted=1) for program in DELETE_COMMANDS),
    *(Case(program, b":0\r\n", YES) for program in DELETE_COMMANDS),
    *(
        Case(program, error(text), YES)
        for program in DELETE_COMMANDS
        for text in (WRONGTYPE, WRONGTYPE_WITH_SUFFIX, WRONGTYPE_WITH_PREFIX)
    ),
    *(Case(program, error(text), FAULT, text) for program in DELETE_COMMANDS for text in FAULTS[:3]),
    Case(REENTRANT_ACQUIRE, push("invalidate", [KEY]) + b":1\r\n", YES),
    Case(REENTRANT_RELEASE, push("message", "channel", 0) + b":1\r\n", YES, deleted=1),
]
MISMATCHED_REPLIES = [
    *(
        Case(ACQUIRE_FOREVER, reply, FAULT, MISMATCH_MESSAGE)
        for reply in (b":1\r\n", b"$2\r\nOK\r\n", b"+QUEUED\r\n")
    ),
    *(
        Case(program, reply, FAULT, MISMATCH_MESSAGE)
        for program in BOOLEAN_COMMANDS
        for reply in (b":9999\r\n", b":-1\r\n", b"$1\r\n1\r\n", b"#t\r\n", b"*1\r\n:1\r\n")
    ),
    *(
        Case(program, reply, FAULT, MISMATCH_MESSAGE)
        for program in DELETE_COMMANDS
        for reply in (b":2\r\n", b":-2\r\n", OK, NIL, b"*1\r\n:1\r\n")
    ),
]


def split_points(reply: bytes) -> list[tuple[int, ...]]:
    """Where to split a reply: nowhere, at one of several offsets, and after each byte if it is short."""
    step = max(1, len(reply) // 12)
    splits: list[tuple[int, ...]] = [(), *((at,) for at in range(1, len(reply), step))]
    return splits if len(reply) > 80 else [*splits, tuple(range(1, len(reply)))]


def check_votes(case: Case, votes: Votes, offsets: tuple[int, ...]) -> None:
    got = (node_votes(votes), causes(votes), votes.deleted)
    assert got == ([case.vote], [case.text], case.deleted), f"cut at {offsets}"


@pytest.mark.parametrize("case", VOTES, ids=str)
def test_reply_gives_the_same_vote_wherever_it_is_split(engine_of, case: Case) -> None:
    pieces: Iterator[Step] = iter(
        [split(case.reply, *offsets, pause=0.0003) for offsets in split_points(case.reply)]
    )
    answer = by_command(
        **{
            redis_command_name(case.program): lambda argv: (
                b":0\r\n" if is_undo(argv, case.program) else next(pieces)
            )
        }
    )
    with ScriptedNode(answer=answer) as node:
        engine = warmed_up(engine_of(node.url), case.program)
        for offsets in split_points(case.reply):
            check_votes(case, send_call(engine, CALL_BY_COMMAND[case.program]), offsets)
        assert len(node.peers) == 1, "the connection was closed although the reply was valid"


def is_undo(argv: Argv, program: Command) -> bool:
    """Whether this calls another command's script by its digest, as an undo does once the digest is known."""
    return argv[0] == b"EVALSHA" and argv[1] != program.variants[0][1]


@pytest.mark.parametrize("case", MISMATCHED_REPLIES, ids=str)
def test_a_reply_of_the_wrong_kind_is_a_fault_and_ends_the_connection(engine_of, case: Case) -> None:
    for offsets in with_new_engines(split_points(case.reply)):
        script = [
            expect(redis_command_name(case.program)),
            split(case.reply, *offsets, pause=0.0003),
            ignore_rest(),
        ]
        with ScriptedNode(script, answer=by_command()) as node:
            engine = warmed_up(engine_of(node.url), case.program)
            check_votes(case, send_call(engine, CALL_BY_COMMAND[case.program]), offsets)
            eventually(lambda engine=engine: not engine.pending(OWNER), what="the undo is done")  # type: ignore[misc]


# ---- arguments ----


@pytest.fixture
def unconnected_engine(engine_of) -> Iterator[Engine]:
    """An engine that must not connect to its node."""
    with ScriptedNode() as node:
        yield engine_of(node.url)
        assert node.peers == []


@pytest.mark.parametrize("invocation", CALLS, ids=str)
def test_missing_arguments_raise_value_error_before_anything_is_sent(
    unconnected_engine: Engine, invocation: CommandCall
) -> None:
    votes = unconnected_engine.votes()
    for given in range(len(invocation.args)):
        with pytest.raises(ValueError, match="lacks arguments"):
            unconnected_engine.request(votes, invocation.program, KEY, invocation.args[:given], 1, 10**9)
        if not invocation.program.writes:
            with pytest.raises(ValueError, match="lacks arguments"):
                unconnected_engine.post(invocation.program, KEY, invocation.args[:given])
        if invocation.program.deletes and given:
            with pytest.raises(ValueError, match="lacks arguments"):
                unconnected_engine.undo(
                    KEY, invocation.args[0], -1, invocation.program, invocation.args[1:given]
                )
    assert votes.verdict == UNDECIDED
    assert not unconnected_engine.pending(OWNER)


def test_an_attempt_with_missing_arguments_raises_value_error(unconnected_engine: Engine) -> None:
    for program, lease_ms, extra in (
        (REENTRANT_ACQUIRE, 10_000, ()),
        (REENTRANT_ACQUIRE, 0, (CHANNEL,)),
        (ACQUIRE, 0, ()),
    ):
        for token in (OWNER, None):
            with pytest.raises(ValueError, match="lacks arguments"):
                attempt_with(unconnected_engine, program, token, *extra, lease_ms=lease_ms)
    assert not unconnected_engine.pending(OWNER)


@pytest.mark.parametrize("invocation", CALLS, ids=str)
def test_arguments_that_are_too_long_raise_value_error(
    unconnected_engine: Engine, invocation: CommandCall
) -> None:
    votes = unconnected_engine.votes()
    for position in range(len(invocation.args) + 1):
        arguments = [KEY, *invocation.args]
        arguments[position] = b"x" * 65_537
        with pytest.raises(ValueError, match="at most 65536 bytes"):
            unconnected_engine.request(
                votes, invocation.program, arguments[0], tuple(arguments[1:]), 1, 10**9
            )


# ---- attempts without a lease ----


@pytest.mark.parametrize("lease", [0, 10_000])
def test_validity_is_unlimited_only_if_the_attempt_has_no_ttl(engine_of, clock, lease: int) -> None:
    with ScriptedNode(answer=by_command(SET=OK)) as node:
        engine = engine_of(node.url)
        votes = attempt_with(engine, ACQUIRE_FOREVER, lease_ms=lease)
        assert votes.verdict == GRANTED
        if lease:
            assert votes.valid_until_ns == votes.started_ns + 10_000_000_000 - 102_000_000
        else:
            assert votes.valid_until_ns > now_ns() + 50 * YEAR_NS
        # ACQUIRE_FOREVER takes no TTL argument, so no PX is sent even if a TTL is given.
        assert node.received("SET")[0].argv == (b"SET", KEY, OWNER, b"NX")


def test_a_ttl_passed_as_an_extra_argument_does_not_limit_the_validity(engine_of) -> None:
    with ScriptedNode(answer=by_command(SET=OK)) as node:
        votes = attempt_with(engine_of(node.url), ACQUIRE, OWNER, b"1", lease_ms=0)  # b"1" is a TTL of 1 ms
        assert votes.verdict == GRANTED
        assert votes.valid_until_ns > now_ns() + 50 * YEAR_NS
        assert node.received("SET")[0].argv == (b"SET", KEY, OWNER, b"NX", b"PX", b"1")


# ---- undo ----

UNDO: dict[Command, tuple[Command, tuple[bytes, ...]]] = {
    ACQUIRE_FOREVER: (RELEASE, (b"1", KEY, OWNER)),
    REENTRANT_ACQUIRE: (REENTRANT_UNDO, (b"1", KEY, OWNER)),
    REENTRANT_RELEASE: (REENTRANT_UNDO, (b"1", KEY, OWNER)),
    REENTRANT_UNDO: (REENTRANT_UNDO, (b"1", KEY, OWNER)),
}
CALLS_WITH_UNDO = [CALL_BY_COMMAND[program] for program in UNDO]


def is_undo_of(invocation: CommandCall, argv: Argv) -> bool:
    """Whether ``argv`` is the EVAL that undoes this command, with its arguments."""
    program, call = UNDO[invocation.program]
    return argv == (b"EVAL", program.variants[-1][1], *call)


def undos(node: ScriptedNode, invocation: CommandCall) -> list[Received]:
    return [command for command in node.received() if is_undo_of(invocation, command.argv)]


@pytest.mark.parametrize("invocation", ACQUIRE_CALLS, ids=str)
def test_failed_attempt_is_undone_with_its_commands_own_delete(engine_of, invocation: CommandCall) -> None:
    """The undo uses the same connection. Nodes that refused the attempt get no undo."""
    name, no = (
        redis_command_name(invocation.program),
        NIL if invocation.program is ACQUIRE_FOREVER else b":0\r\n",
    )
    with (
        ScriptedNode(answer=by_command(**{name: success_reply(invocation.program)})) as agrees,
        ScriptedNode(answer=by_command(**{name: error("BUSY no time")})) as fails,
        ScriptedNode(answer=by_command(**{name: no})) as refuses,
    ):
        engine = warmed_up(engine_of(agrees.url, fails.url, refuses.url), invocation.program)
        for _ in range(3):
            assert send_call(engine, invocation).verdict == UNDECIDED
        eventually(lambda: [len(undos(node, invocation)) for node in (agrees, fails)] == [3, 3])
        for node in (agrees, fails):
            assert [command.name for command in node.received()] == [name, "EVAL"] * 3
            assert len(node.peers) == 1
        assert {command.name for command in refuses.received()} == {name}


@pytest.mark.timing
@pytest.mark.parametrize("invocation", ACQUIRE_CALLS, ids=str)
@pytest.mark.every_case
def test_undo_follows_an_unanswered_attempt_on_the_same_connection(
    engine_of, invocation: CommandCall
) -> None:
    script = [
        expect(redis_command_name(invocation.program)),
        expect(lambda argv: is_undo_of(invocation, argv)),
        send(success_reply(invocation.program) + b":1\r\n"),
        serve(by_command()),
    ]
    with ScriptedNode(script) as node:
        engine = warmed_up(engine_of(node.url), invocation.program)
        assert send_call(engine, invocation, limit=SHORT_TIMEOUT).verdict == UNDECIDED
        eventually(lambda: undos(node, invocation))
        eventually(lambda: not engine.pending(OWNER))
        engine.close()


@pytest.mark.timing
def test_a_late_noscript_reply_does_not_acquire_the_lock_again_after_its_undo(engine_of) -> None:
    """NOSCRIPT arrives after the attempt has timed out, so the attempt must not be resent with EVAL."""
    with ScriptedNode(
        [expect("EVALSHA"), expect("EVAL"), send(NO_SCRIPT + b":0\r\n"), serve(by_command(EVAL=b":0\r\n"))]
    ) as node:
        engine = warmed_up(engine_of(node.url), REENTRANT_ACQUIRE)
        assert send_call(engine, CALL_BY_COMMAND[REENTRANT_ACQUIRE], limit=SHORT_TIMEOUT).verdict == UNDECIDED
        eventually(lambda: node.received("EVALSHA"))
        eventually(lambda: not engine.pending(OWNER))
        eventually(lambda: node_votes(send_request(engine, EXISTS)) == [NO])
        sent = [command.argv for command in node.received("EVAL")]
        last = max(i for i, argv in enumerate(sent) if is_undo_of(CALL_BY_COMMAND[REENTRANT_ACQUIRE], argv))
        assert [
            argv for argv in sent[last + 1 :] if argv[1] == CALL_BY_COMMAND[REENTRANT_ACQUIRE].script
        ] == []
        engine.close()


@pytest.mark.parametrize("replied", [b"", b"+", b":", b":1\r"], ids=repr)
@pytest.mark.parametrize("invocation", CALLS_WITH_UNDO, ids=str)
def test_an_unanswered_write_is_undone_first_on_the_next_connection(
    engine_of, invocation: CommandCall, replied: bytes
) -> None:
    first_connection = [expect(redis_command_name(invocation.program)), send(replied), hang_up()]
    next_connection = [
        expect(lambda argv: is_undo_of(invocation, argv)),
        send(b":1\r\n"),
        serve(by_command()),
    ]
    with ScriptedNode(first_connection, next_connection) as node:
        engine = warmed_up(engine_of(node.url), invocation.program)
        assert node_votes(send_call(engine, invocation)) == [FAULT]
        eventually(lambda: node_votes(send_request(engine, EXISTS)) == [NO])
        assert [command.name for command in node.received()][1:3] == ["EVAL", "EXISTS"]
        eventually(lambda: not engine.pending(OWNER))
        engine.close()


@pytest.mark.parametrize(
    "invocation", [invocation for invocation in CALLS if invocation.program.undo < 0], ids=str
)
def test_a_command_without_an_undo_leaves_no_pending_undo(engine_of, invocation: CommandCall) -> None:
    first_connection = [expect(redis_command_name(invocation.program)), hang_up()]
    with ScriptedNode(first_connection, answer=by_command()) as node:
        engine = warmed_up(engine_of(node.url), invocation.program)
        assert node_votes(send_call(engine, invocation)) == [FAULT]
        assert not engine.pending(OWNER)
        eventually(lambda: node_votes(send_request(engine, EXISTS)) == [NO])
        assert [command.name for command in node.received()][1:] == ["EXISTS"] * (len(node.received()) - 1)


@pytest.mark.timing
@pytest.mark.parametrize(
    "invocation", [invocation for invocation in CALLS if invocation.program.writes], ids=str
)
def test_token_is_pending_until_its_write_and_undo_are_answered(engine_of, invocation: CommandCall) -> None:
    """The token is pending until the node has answered both the write and the undo that followed it."""
    with ScriptedNode(
        answer=by_command(**{redis_command_name(invocation.program): None, "EVAL": None, "EXISTS": None})
    ) as node:
        engine = warmed_up(engine_of(node.url), invocation.program)
        assert not engine.pending(OWNER)
        assert node_votes(send_call(engine, invocation, limit=SHORT_TIMEOUT)) == [FAULT]
        with timing_check():
            assert engine.pending(OWNER)
        assert not engine.pending(b"another")
        eventually(lambda: len(node.received()) >= (2 if invocation.program.is_attempt else 1))
        with timing_check():
            assert len(node.peers) == 1
        (peer,) = node.peers
        peer.send(success_reply(invocation.program) + (b":1\r\n" if invocation.program.is_attempt else b""))
        eventually(lambda: not engine.pending(OWNER))
        engine.close()


@pytest.mark.timing
@pytest.mark.parametrize(
    "invocation",
    [
        CALL_BY_COMMAND[REENTRANT_IS_OWNER],
        CALL_BY_COMMAND[REENTRANT_FORCE_UNLOCK],
        CALL_BY_COMMAND[DELETE_RECEIPT],
    ],
    ids=str,
)
def test_command_that_writes_no_token_is_never_pending(engine_of, invocation: CommandCall) -> None:
    with ScriptedNode(answer=by_command(**{redis_command_name(invocation.program): None})) as node:
        engine = warmed_up(engine_of(node.url), invocation.program)
        assert node_votes(send_call(engine, invocation, limit=SHORT_TIMEOUT)) == [FAULT]
        eventually(lambda: node.received())
        assert not engine.pending(OWNER)
        assert not engine.pending(CHANNEL)
        engine.close()


# ---- posted commands, which no caller waits for ----


def test_fire_and_forget_commands_are_sent_even_if_no_request_follows(engine_of) -> None:
    with ScriptedNode(answer=by_command(SET=OK, DEL=b":1\r\n", EVAL=b":1\r\n")) as node:
        engine = engine_of(node.url)
        attempt(engine)
        for _ in range(3):
            before = len(node.received())
            engine.post(DELETE_RECEIPT, LATCH, ())
            engine.post(REENTRANT_FORCE_UNLOCK, KEY, (CHANNEL,))
            eventually(lambda before=before: len(node.received()) == before + 2)  # type: ignore[misc]
            delete_receipt, force = (command.argv for command in node.received()[before:])
            assert delete_receipt == (b"DEL", LATCH)
            assert force == (
                b"EVAL",
                CALL_BY_COMMAND[REENTRANT_FORCE_UNLOCK].script,
                *CALL_BY_COMMAND[REENTRANT_FORCE_UNLOCK].call,
            )  # a posted EVALSHA could not fall back to EVAL


# ---- on real servers ----


@pytest.fixture
def engine(engine_of: Callable[..., Engine], node: LocalNode) -> Engine:
    """An engine for one real server."""
    return engine_of(node.url)


@pytest.fixture
def next_message(node: LocalNode) -> Iterator[Callable[[], bytes]]:
    """A function that returns the next message on the channel, or nothing at the end of the stream."""
    with Client(node) as client:
        assert client.ask("SUBSCRIBE", CHANNEL).startswith(b"*3\r\n$9\r\nsubscribe")

        def read() -> bytes:
            return client.read()

        yield read
        assert client.is_silent()


MESSAGE = b"*3\r\n$7\r\nmessage\r\n$%d\r\n%b\r\n$1\r\n0\r\n" % (len(CHANNEL), CHANNEL)


def assert_count_and_ttl(node: LocalNode, count: bytes, min_ms: int, max_ms: int) -> None:
    assert raw(node, "HGETALL", KEY) == {OWNER: count}
    assert min_ms < raw(node, "PTTL", KEY) <= max_ms


def test_reentrant_set_count_sets_count_and_ttl_only_for_the_owner(engine: Engine, node: LocalNode) -> None:
    # Setting the count of a missing key does not create the key.
    assert node_votes(send_request(engine, REENTRANT_SET_COUNT, OWNER, b"20000", b"1")) == [NO]
    assert raw(node, "EXISTS", KEY) == 0
    attempt_with(engine, REENTRANT_ACQUIRE, OWNER, CHANNEL)
    assert node_votes(send_request(engine, REENTRANT_SET_COUNT, b"another", b"99000", b"7")) == [NO]
    assert_count_and_ttl(node, b"1", 9_000, 10_000)
    for count in (b"2", b"2", b"1"):
        assert node_votes(send_request(engine, REENTRANT_SET_COUNT, OWNER, b"20000", count)) == [YES]
        assert_count_and_ttl(node, count, 19_000, 20_000)


def test_retried_reentrant_release_gets_the_same_result_from_its_receipt(
    engine: Engine, node: LocalNode, next_message
) -> None:
    release_args = (OWNER, CHANNEL, LATCH, b"20000")
    votes = send_request(engine, REENTRANT_RELEASE, *release_args)
    assert (node_votes(votes), votes.deleted) == ([YES], 0)
    assert raw(node, "EXISTS", LATCH) == 0
    attempt_with(engine, REENTRANT_ACQUIRE, OWNER, CHANNEL)
    votes = send_request(engine, REENTRANT_RELEASE, b"another", *release_args[1:])
    assert (node_votes(votes), votes.deleted) == ([YES], 0)
    assert_count_and_ttl(node, b"1", 9_000, 10_000)
    for _ in range(3):
        votes = send_request(engine, REENTRANT_RELEASE, *release_args)
        assert (node_votes(votes), votes.deleted) == ([YES], 1)
        assert raw(node, "EXISTS", KEY) == 0
    assert 19_000 < raw(node, "PTTL", LATCH) <= 20_000
    assert next_message() == MESSAGE  # only the first of the three releases publishes a message
    assert node_votes(send_request(engine, DELETE_RECEIPT, key=LATCH)) == [YES]
    assert node_votes(send_request(engine, DELETE_RECEIPT, key=LATCH)) == [NO]
    assert send_request(engine, REENTRANT_RELEASE, *release_args).deleted == 0


def test_reentrant_undo_deletes_the_key_only_for_its_owner(
    engine: Engine, node: LocalNode, next_message
) -> None:
    attempt_with(engine, REENTRANT_ACQUIRE, OWNER, CHANNEL)
    send_request(engine, REENTRANT_SET_COUNT, OWNER, b"20000", b"5")
    assert send_request(engine, REENTRANT_UNDO, b"another", CHANNEL).deleted == 0
    assert_count_and_ttl(node, b"5", 19_000, 20_000)
    assert send_request(engine, REENTRANT_UNDO, OWNER, CHANNEL).deleted == 1
    assert raw(node, "EXISTS", KEY) == 0
    assert next_message() == MESSAGE
    assert send_request(engine, REENTRANT_UNDO, OWNER, CHANNEL).deleted == 0


def test_acquire_forever_creates_a_key_without_a_ttl(engine: Engine, node: LocalNode) -> None:
    assert node_votes(attempt_with(engine, ACQUIRE_FOREVER, lease_ms=0)) == [YES]
    assert (raw(node, "GET", KEY), raw(node, "PTTL", KEY)) == (OWNER, -1)
    for token in (OWNER, b"another"):
        assert node_votes(attempt_with(engine, ACQUIRE_FOREVER, token, lease_ms=0)) == [NO]
    assert raw(node, "GET", KEY) == OWNER
    assert send_request(engine, RELEASE, OWNER).deleted == 1


def test_add_time_and_set_ttl_change_the_ttl_only_for_the_owning_token(
    engine: Engine, node: LocalNode
) -> None:
    def assert_ttl(min_ms: int, max_ms: int) -> None:
        assert min_ms < raw(node, "PTTL", KEY) <= max_ms

    add, put = (b"5000", b"0", b"0"), (b"5000", b"1", b"0")
    for program, args in ((ADD_TIME, add), (ADD_TIME, put), (SET_TTL, (b"5000",))):
        assert node_votes(send_request(engine, program, OWNER, *args)) == [NO]
        raw(node, "SET", KEY, "another", "PX", 10_000)
        assert node_votes(send_request(engine, program, OWNER, *args)) == [NO]
        assert_ttl(9_000, 10_000)
        raw(node, "SET", KEY, OWNER, "PX", 10_000)
        assert node_votes(send_request(engine, program, OWNER, *args)) == [YES]
        assert_ttl(*((14_000, 15_000) if args is add else (4_000, 5_000)))
        raw(node, "SET", KEY, OWNER)  # without a TTL
        assert node_votes(send_request(engine, program, OWNER, *args)) == (
            [NO] if program is ADD_TIME else [YES]
        )
        raw(node, "DEL", KEY)
    raw(node, "SET", KEY, OWNER, "PX", 10_000)
    assert node_votes(send_request(engine, ADD_TIME, OWNER, b"-4000", b"0", b"0")) == [YES]
    assert_ttl(5_000, 6_000)
    assert node_votes(send_request(engine, ADD_TIME, OWNER, b"-6001", b"0", b"0")) == [YES]
    assert_ttl(5_000, 6_000)  # unchanged, because the new TTL would not be positive
    assert node_votes(send_request(engine, ADD_TIME, OWNER, b"-6001", b"0", b"1")) == [YES]
    assert raw(node, "EXISTS", KEY) == 0


@pytest.mark.parametrize(
    "invocation", [invocation for invocation in CALLS if invocation.program is not DELETE_RECEIPT], ids=str
)
def test_a_key_of_another_type_is_left_alone(
    engine: Engine, node: LocalNode, invocation: CommandCall
) -> None:
    raw(node, "RPUSH", KEY, "a", "b")
    for _ in range(2):  # a script is sent as text, then by its digest
        votes = send_call(engine, invocation)
        assert node_votes(votes) == ([YES] if invocation.program.deletes else [NO])
        assert votes.deleted == 0
    assert raw(node, "LRANGE", KEY, 0, -1) == [b"a", b"b"]
    assert raw(node, "PTTL", KEY) == -1
