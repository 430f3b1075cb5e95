"""The commands of the reentrant lock, and those for plain keys as redis-py uses them. Both engines send the
same bytes, read replies in the same way, and undo each command with the delete that it names.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator
from typing import NamedTuple

import pytest

from redbolt._base.clock import now_ns
from redbolt._engine import Engine, Settings, Votes
from redbolt._redis.commands import (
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
from redbolt._redis.quorum import FAULT, GRANTED, NO, UNDECIDED, YES, drift_ns
from redbolt.local import LocalNode
from tests.support.clients import SLACK, Client, eventually, raw
from tests.support.requests import KEY, LIMIT, anew, ask, attempt, by_name, causes, said, warmed_up
from tests.support.resp import NIL, OK, command, error, push
from tests.support.scripted import Received, ScriptedNode
from tests.support.steps import Argv, Step, expect, hang_up, ignore_rest, send, serve, split
from tests.support.time_checks import check_of_time

OWNER = b"client:1"
CHANNEL = b"redisson_lock__channel:{name}"
LATCH = b"latch"
NO_SCRIPT = error("NOSCRIPT No matching script.")
SOON = 0.1  # seconds: for requests that are not answered; long enough to send the command
YEAR_NS = 365 * 86_400_000_000_000


class Use(NamedTuple):
    """A command with its arguments. A server receives ``plain``, or ``call`` after a script or its digest."""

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
    def forms(self) -> list[bytes]:
        """The bytes of each variant."""
        if self.plain:
            return [command(*self.plain)]
        digest = hashlib.sha1(self.script).hexdigest()
        forms = [command("EVALSHA", digest, *self.call), command("EVAL", self.script, *self.call)]
        return forms[1:] if self.program is ADD_TIME else forms  # it must not run twice


def uses(key: bytes = KEY, owner: bytes = OWNER, channel: bytes = CHANNEL, latch: bytes = LATCH) -> list[Use]:
    """All tested commands, with these arguments."""
    return [
        Use(ACQUIRE_FOREVER, (owner,), plain=(b"SET", key, owner, b"NX")),
        Use(ADD_TIME, (owner, b"-7", b"0", b"1"), call=(b"1", key, owner, b"-7", b"0", b"1")),
        Use(SET_TTL, (owner, b"777"), call=(b"1", key, owner, b"777")),
        Use(REENTRANT_ACQUIRE, (owner, channel, b"10000"), call=(b"1", key, owner, b"10000")),
        Use(REENTRANT_SET_COUNT, (owner, b"777", b"3"), call=(b"1", key, owner, b"777", b"3")),
        Use(
            REENTRANT_RELEASE,
            (owner, channel, latch, b"20000"),
            call=(b"3", key, channel, latch, owner, b"20000"),
        ),
        Use(REENTRANT_UNDO, (owner,), call=(b"1", key, owner)),
        Use(REENTRANT_IS_OWNER, (owner,), plain=(b"HEXISTS", key, owner)),
        Use(REENTRANT_FORCE_UNLOCK, (channel,), call=(b"2", key, channel)),
        Use(DELETE_RECEIPT, (), plain=(b"DEL", key)),
    ]


USES = uses()
SCRIPTS = [use for use in USES if use.call]
TRIES = [use for use in USES if use.program.is_attempt]
USED: dict[Command, Use] = {use.program: use for use in USES}


def yes_to(program: Command) -> bytes:
    return OK if program is ACQUIRE_FOREVER else b":1\r\n"


def name_of(program: Command) -> str:
    word = program.variants[0][0]
    assert isinstance(word, bytes)
    return word.decode()


def try_once(
    engine: Engine,
    program: Command,
    token: bytes | None = OWNER,
    *extra: bytes,
    key: bytes = KEY,
    lease_ms: int = 10_000,
    quorum: int | None = None,
    limit: float = LIMIT,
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


def perform(engine: Engine, use: Use, key: bytes = KEY, limit: float = LIMIT) -> Votes:
    """Send the command as its lock does."""
    if use.program is ACQUIRE_FOREVER:
        return try_once(engine, ACQUIRE_FOREVER, use.args[0], key=key, lease_ms=0, limit=limit)
    if use.program is REENTRANT_ACQUIRE:
        return try_once(engine, REENTRANT_ACQUIRE, *use.args[:2], key=key, limit=limit)
    return ask(engine, use.program, *use.args, key=key, limit=limit)


# ---- what is sent ----

AWKWARD = {
    "plain": (KEY, OWNER, CHANNEL, LATCH),
    "nul and line ends": (b"a\0\r\nb", b"\r\n*1\r\n$4\r\nPING\r\n", b"\0", b"\r\n"),
    "no text": (bytes(range(256)), bytes(reversed(range(256))), b"\xff\xfe", b"%s%n"),
    "emoji": ("lock 🔒é".encode(), "🔑".encode(), "📢".encode(), "{🚪}".encode()),
    "long": (b"k" * 65_536, b"t" * 65_536, b"c" * 65_536, b"l" * 65_536),
}


@pytest.mark.parametrize("words", AWKWARD.values(), ids=AWKWARD)
def test_every_command_is_sent_with_the_expected_bytes(
    engine_of, words: tuple[bytes, bytes, bytes, bytes]
) -> None:
    """A script is sent as text at first and if its digest is unknown, and otherwise by its digest."""
    script: list[Step] = []
    for use in uses(*words):
        *digest, whole = use.forms
        script += [expect(whole), send(yes_to(use.program))]
        for form in digest:
            script += [expect(form), send(NO_SCRIPT)]
        script += [expect(whole), send(yes_to(use.program)), expect(use.forms[0]), send(yes_to(use.program))]
    with ScriptedNode(script) as node:
        engine = engine_of(node.url)
        for use in uses(*words):
            for _ in range(3):
                votes = perform(engine, use, words[0])
                assert said(votes) == [YES], use
                assert not use.program.writes or votes.token == use.args[0], use


@pytest.mark.parametrize("use", SCRIPTS, ids=str)
def test_a_script_begins_with_code(use: Use) -> None:
    """The comments of the script file are not sent; the code is."""
    assert b"--" not in use.script
    assert b"redis.call(" in use.script
    assert use.script.count(b"return") >= 2


def test_every_acquire_command_can_generate_a_new_token(engine_of) -> None:
    with ScriptedNode(answer=by_name(SET=OK, EVALSHA=b":1\r\n")) as node:
        engine = warmed_up(engine_of(node.url), REENTRANT_ACQUIRE)
        for program, extra in ((ACQUIRE_FOREVER, ()), (REENTRANT_ACQUIRE, (CHANNEL,))) * 3:
            votes = try_once(engine, program, None, *extra)
            assert len(votes.token) == 32
            assert votes.token in node.received()[-1].argv
        assert len({one.argv[2] for one in node.received("SET")}) == 3
        assert len({one.argv[4] for one in node.received("EVALSHA")}) == 3


# ---- how replies are counted ----

WRONGTYPE = "WRONGTYPE Operation against a key holding the wrong kind of value"
WRAPPED = f"{WRONGTYPE} script: fd758d1589d044dd850a6f05d52f2eefd27f033f, on @user_script:1."
HIDDEN = f"ERR Error running script (call to f_fd758d15): @user_script:1: {WRONGTYPE}"
BELONGS = "the server's reply does not match the command"
FLAGS = (
    ADD_TIME,
    SET_TTL,
    REENTRANT_ACQUIRE,
    REENTRANT_SET_COUNT,
    REENTRANT_IS_OWNER,
    REENTRANT_FORCE_UNLOCK,
    DELETE_RECEIPT,
)
GONES = (REENTRANT_RELEASE, REENTRANT_UNDO)
FAULTS = (  # without those that make the engine try again: see test_failover.py, test_unknown_errors.py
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
    *(Case(program, b":1\r\n", YES) for program in FLAGS),
    *(Case(program, b":0\r\n", NO) for program in FLAGS),
    *(Case(program, error(text), NO) for program in FLAGS for text in (WRONGTYPE, WRAPPED, HIDDEN)),
    *(Case(program, error(text), FAULT, text) for program in FLAGS for text in FAULTS[:2]),
    *(Case(program, b":1\r\n", YES, deleted=1) for program in GONES),
    *(Case(program, b":0\r\n", YES) for program in GONES),
    *(Case(program, error(text), YES) for program in GONES for text in (WRONGTYPE, WRAPPED, HIDDEN)),
    *(Case(program, error(text), FAULT, text) for program in GONES for text in FAULTS[:3]),
    Case(REENTRANT_ACQUIRE, push("invalidate", [KEY]) + b":1\r\n", YES),
    Case(REENTRANT_RELEASE, push("message", "channel", 0) + b":1\r\n", YES, deleted=1),
]
MISFITS = [
    *(Case(ACQUIRE_FOREVER, reply, FAULT, BELONGS) for reply in (b":1\r\n", b"$2\r\nOK\r\n", b"+QUEUED\r\n")),
    *(
        Case(program, reply, FAULT, BELONGS)
        for program in FLAGS
        for reply in (b":9999\r\n", b":-1\r\n", b"$1\r\n1\r\n", b"#t\r\n", b"*1\r\n:1\r\n")
    ),
    *(
        Case(program, reply, FAULT, BELONGS)
        for program in GONES
        for reply in (b":2\r\n", b":-2\r\n", OK, NIL, b"*1\r\n:1\r\n")
    ),
]


def cuts(reply: bytes) -> list[tuple[int, ...]]:
    """Where to cut a reply: nowhere, at one of several positions, and after each byte if it is short."""
    step = max(1, len(reply) // 12)
    some: list[tuple[int, ...]] = [(), *((at,) for at in range(1, len(reply), step))]
    return some if len(reply) > 80 else [*some, tuple(range(1, len(reply)))]


def check(case: Case, votes: Votes, cut: tuple[int, ...]) -> None:
    got = (said(votes), causes(votes), votes.deleted)
    assert got == ([case.vote], [case.text], case.deleted), f"cut at {cut}"


@pytest.mark.parametrize("case", VOTES, ids=str)
def test_a_reply_is_read_alike_wherever_it_is_cut(engine_of, case: Case) -> None:
    pieces: Iterator[Step] = iter([split(case.reply, *cut, pause=0.0003) for cut in cuts(case.reply)])
    answer = by_name(
        **{name_of(case.program): lambda argv: b":0\r\n" if is_undo(argv, case.program) else next(pieces)}
    )
    with ScriptedNode(answer=answer) as node:
        engine = warmed_up(engine_of(node.url), case.program)
        for cut in cuts(case.reply):
            check(case, perform(engine, USED[case.program]), cut)
        assert len(node.peers) == 1, "the connection was given up although the reply was in order"


def is_undo(argv: Argv, program: Command) -> bool:
    """Whether this calls another command's script by its digest, as an undo does once the digest is known."""
    return argv[0] == b"EVALSHA" and argv[1] != program.variants[0][1]


@pytest.mark.parametrize("case", MISFITS, ids=str)
def test_a_reply_of_the_wrong_kind_is_a_fault_and_ends_the_connection(engine_of, case: Case) -> None:
    for cut in anew(cuts(case.reply)):
        script = [expect(name_of(case.program)), split(case.reply, *cut, pause=0.0003), ignore_rest()]
        with ScriptedNode(script, answer=by_name()) as node:
            engine = warmed_up(engine_of(node.url), case.program)
            check(case, perform(engine, USED[case.program]), cut)
            eventually(lambda engine=engine: not engine.pending(OWNER), what="it is undone")  # type: ignore[misc]


# ---- arguments ----


@pytest.fixture
def untouched(engine_of) -> Iterator[Engine]:
    """An engine that must not connect to its node."""
    with ScriptedNode() as node:
        yield engine_of(node.url)
        assert node.peers == []


@pytest.mark.parametrize("use", USES, ids=str)
def test_missing_arguments_raise_value_error_before_anything_is_sent(untouched: Engine, use: Use) -> None:
    votes = untouched.votes()
    for given in range(len(use.args)):
        with pytest.raises(ValueError, match="lacks arguments"):
            untouched.request(votes, use.program, KEY, use.args[:given], 1, 10**9)
        if not use.program.writes:
            with pytest.raises(ValueError, match="lacks arguments"):
                untouched.post(use.program, KEY, use.args[:given])
        if use.program.deletes and given:
            with pytest.raises(ValueError, match="lacks arguments"):
                untouched.undo(KEY, use.args[0], -1, use.program, use.args[1:given])
    assert votes.verdict == UNDECIDED
    assert not untouched.pending(OWNER)


def test_an_attempt_with_missing_arguments_raises_value_error(untouched: Engine) -> None:
    for program, lease_ms, extra in (
        (REENTRANT_ACQUIRE, 10_000, ()),
        (REENTRANT_ACQUIRE, 0, (CHANNEL,)),
        (ACQUIRE, 0, ()),
    ):
        for token in (OWNER, None):
            with pytest.raises(ValueError, match="lacks arguments"):
                try_once(untouched, program, token, *extra, lease_ms=lease_ms)
    assert not untouched.pending(OWNER)


@pytest.mark.parametrize("use", USES, ids=str)
def test_arguments_that_are_too_long_raise_value_error(untouched: Engine, use: Use) -> None:
    votes = untouched.votes()
    for position in range(len(use.args) + 1):
        words = [KEY, *use.args]
        words[position] = b"x" * 65_537
        with pytest.raises(ValueError, match="at most 65536 bytes"):
            untouched.request(votes, use.program, words[0], tuple(words[1:]), 1, 10**9)


# ---- attempts without a lease ----


@pytest.mark.parametrize("lease", [0, 10_000])
def test_without_a_lease_validity_has_no_end(engine_of, clock, lease: int) -> None:
    with ScriptedNode(answer=by_name(SET=OK)) as node:
        engine = engine_of(node.url)
        votes = try_once(engine, ACQUIRE_FOREVER, lease_ms=lease)
        assert votes.verdict == GRANTED
        if lease:
            assert votes.valid_until_ns == votes.started_ns + 10_000_000_000 - 102_000_000
        else:
            assert votes.valid_until_ns > now_ns() + 50 * YEAR_NS
        # The lease is sent only if the command takes it as an argument.
        assert node.received("SET")[0].argv == (b"SET", KEY, OWNER, b"NX")


def test_a_ttl_passed_as_an_extra_argument_does_not_limit_the_validity(engine_of) -> None:
    with ScriptedNode(answer=by_name(SET=OK)) as node:
        votes = try_once(engine_of(node.url), ACQUIRE, OWNER, b"1", lease_ms=0)  # a TTL of 1 ms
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
UNDONE = [USED[program] for program in UNDO]


def is_undo_of(use: Use, argv: Argv) -> bool:
    """Whether ``argv`` is the EVAL that undoes this command, with its arguments."""
    program, call = UNDO[use.program]
    return argv == (b"EVAL", program.variants[-1][1], *call)


def undos(node: ScriptedNode, use: Use) -> list[Received]:
    return [one for one in node.received() if is_undo_of(use, one.argv)]


@pytest.mark.parametrize("use", TRIES, ids=str)
def test_a_try_that_is_not_granted_is_undone_by_its_own_delete(engine_of, use: Use) -> None:
    """The undo goes on the same connection, to nodes that may have executed the attempt: not after a no."""
    word, no = name_of(use.program), NIL if use.program is ACQUIRE_FOREVER else b":0\r\n"
    with (
        ScriptedNode(answer=by_name(**{word: yes_to(use.program)})) as agrees,
        ScriptedNode(answer=by_name(**{word: error("BUSY no time")})) as fails,
        ScriptedNode(answer=by_name(**{word: no})) as refuses,
    ):
        engine = warmed_up(engine_of(agrees.url, fails.url, refuses.url), use.program)
        for _ in range(3):
            assert perform(engine, use).verdict == UNDECIDED
        eventually(lambda: [len(undos(node, use)) for node in (agrees, fails)] == [3, 3])
        for node in (agrees, fails):
            assert [one.name for one in node.received()] == [word, "EVAL"] * 3
            assert len(node.peers) == 1
        assert {one.name for one in refuses.received()} == {word}


@pytest.mark.timing
@pytest.mark.parametrize("use", TRIES, ids=str)
@pytest.mark.every_case
def test_the_undo_follows_an_unanswered_try_on_its_connection(engine_of, use: Use) -> None:
    script = [
        expect(name_of(use.program)),
        expect(lambda argv: is_undo_of(use, argv)),
        send(yes_to(use.program) + b":1\r\n"),
        serve(by_name()),
    ]
    with ScriptedNode(script) as node:
        engine = warmed_up(engine_of(node.url), use.program)
        assert perform(engine, use, limit=SOON).verdict == UNDECIDED
        eventually(lambda: undos(node, use))
        eventually(lambda: not engine.pending(OWNER))
        engine.close()


@pytest.mark.timing
def test_a_late_noscript_reply_does_not_acquire_the_lock_again_after_its_undo(engine_of) -> None:
    """The node reports the unknown digest after the timeout: then only the undo may be sent."""
    with ScriptedNode(
        [expect("EVALSHA"), expect("EVAL"), send(NO_SCRIPT + b":0\r\n"), serve(by_name(EVAL=b":0\r\n"))]
    ) as node:
        engine = warmed_up(engine_of(node.url), REENTRANT_ACQUIRE)
        assert perform(engine, USED[REENTRANT_ACQUIRE], limit=SOON).verdict == UNDECIDED
        eventually(lambda: node.received("EVALSHA"))
        eventually(lambda: not engine.pending(OWNER))
        eventually(lambda: said(ask(engine, EXISTS)) == [NO])
        sent = [one.argv for one in node.received("EVAL")]
        last = max(i for i, argv in enumerate(sent) if is_undo_of(USED[REENTRANT_ACQUIRE], argv))
        assert [argv for argv in sent[last + 1 :] if argv[1] == USED[REENTRANT_ACQUIRE].script] == []
        engine.close()


@pytest.mark.parametrize("replied", [b"", b"+", b":", b":1\r"], ids=repr)
@pytest.mark.parametrize("use", UNDONE, ids=str)
def test_an_unanswered_write_is_undone_first_on_the_next_connection(
    engine_of, use: Use, replied: bytes
) -> None:
    dying = [expect(name_of(use.program)), send(replied), hang_up()]
    owed = [expect(lambda argv: is_undo_of(use, argv)), send(b":1\r\n"), serve(by_name())]
    with ScriptedNode(dying, owed) as node:
        engine = warmed_up(engine_of(node.url), use.program)
        assert said(perform(engine, use)) == [FAULT]
        eventually(lambda: said(ask(engine, EXISTS)) == [NO])
        assert [one.name for one in node.received()][1:3] == ["EVAL", "EXISTS"]
        eventually(lambda: not engine.pending(OWNER))
        engine.close()


@pytest.mark.parametrize("use", [use for use in USES if use.program.undo < 0], ids=str)
def test_a_command_without_an_undo_leaves_no_pending_undo(engine_of, use: Use) -> None:
    dying = [expect(name_of(use.program)), hang_up()]
    with ScriptedNode(dying, answer=by_name()) as node:
        engine = warmed_up(engine_of(node.url), use.program)
        assert said(perform(engine, use)) == [FAULT]
        assert not engine.pending(OWNER)
        eventually(lambda: said(ask(engine, EXISTS)) == [NO])
        assert [one.name for one in node.received()][1:] == ["EXISTS"] * (len(node.received()) - 1)


@pytest.mark.timing
@pytest.mark.parametrize("use", [use for use in USES if use.program.writes], ids=str)
def test_an_unanswered_write_is_pending(engine_of, use: Use) -> None:
    """It is pending until the node has answered it, and the undo that followed it."""
    with ScriptedNode(answer=by_name(**{name_of(use.program): None, "EVAL": None, "EXISTS": None})) as node:
        engine = warmed_up(engine_of(node.url), use.program)
        assert not engine.pending(OWNER)
        assert said(perform(engine, use, limit=SOON)) == [FAULT]
        with check_of_time():
            assert engine.pending(OWNER)
        assert not engine.pending(b"another")
        eventually(lambda: len(node.received()) >= (2 if use.program.is_attempt else 1))
        with check_of_time():
            assert len(node.peers) == 1
        (peer,) = node.peers
        peer.send(yes_to(use.program) + (b":1\r\n" if use.program.is_attempt else b""))
        eventually(lambda: not engine.pending(OWNER))
        engine.close()


@pytest.mark.timing
@pytest.mark.parametrize(
    "use", [USED[REENTRANT_IS_OWNER], USED[REENTRANT_FORCE_UNLOCK], USED[DELETE_RECEIPT]], ids=str
)
def test_what_writes_no_token_is_not_pending(engine_of, use: Use) -> None:
    with ScriptedNode(answer=by_name(**{name_of(use.program): None})) as node:
        engine = warmed_up(engine_of(node.url), use.program)
        assert said(perform(engine, use, limit=SOON)) == [FAULT]
        eventually(lambda: node.received())
        assert not engine.pending(OWNER)
        assert not engine.pending(CHANNEL)
        engine.close()


# ---- post ----


def test_what_is_posted_goes_out_alone_if_nothing_else_does(engine_of) -> None:
    with ScriptedNode(answer=by_name(SET=OK, DEL=b":1\r\n", EVAL=b":1\r\n")) as node:
        engine = engine_of(node.url)
        attempt(engine)
        for _ in range(3):
            before = len(node.received())
            engine.post(DELETE_RECEIPT, LATCH, ())
            engine.post(REENTRANT_FORCE_UNLOCK, KEY, (CHANNEL,))
            eventually(lambda before=before: len(node.received()) == before + 2)  # type: ignore[misc]
            forget, force = (one.argv for one in node.received()[before:])
            assert forget == (b"DEL", LATCH)
            assert force == (
                b"EVAL",
                USED[REENTRANT_FORCE_UNLOCK].script,
                *USED[REENTRANT_FORCE_UNLOCK].call,
            )  # a posted EVALSHA could not fall back to EVAL


# ---- on real servers ----


@pytest.fixture
def engine(engine_of: Callable[..., Engine], node: LocalNode) -> Engine:
    """An engine for one real server."""
    return engine_of(node.url)


@pytest.fixture
def heard(node: LocalNode) -> Iterator[Callable[[], bytes]]:
    """A function that returns the next message on the channel, or nothing at the end of the stream."""
    with Client(node) as client:
        assert client.ask("SUBSCRIBE", CHANNEL).startswith(b"*3\r\n$9\r\nsubscribe")

        def read() -> bytes:
            return client.read()

        yield read
        assert client.is_silent()


MESSAGE = b"*3\r\n$7\r\nmessage\r\n$%d\r\n%b\r\n$1\r\n0\r\n" % (len(CHANNEL), CHANNEL)


def hash_is(node: LocalNode, count: bytes, least_ms: int, most_ms: int) -> None:
    assert raw(node, "HGETALL", KEY) == {OWNER: count}
    assert least_ms < raw(node, "PTTL", KEY) <= most_ms


def test_reentrant_set_count_sets_count_and_ttl_only_for_the_owner(engine: Engine, node: LocalNode) -> None:
    assert said(ask(engine, REENTRANT_SET_COUNT, OWNER, b"20000", b"1")) == [NO]  # no key is created
    assert raw(node, "EXISTS", KEY) == 0
    try_once(engine, REENTRANT_ACQUIRE, OWNER, CHANNEL)
    assert said(ask(engine, REENTRANT_SET_COUNT, b"another", b"99000", b"7")) == [NO]
    hash_is(node, b"1", 9_000, 10_000)
    for count in (b"2", b"2", b"1"):
        assert said(ask(engine, REENTRANT_SET_COUNT, OWNER, b"20000", count)) == [YES]
        hash_is(node, count, 19_000, 20_000)


def test_leave_keeps_its_answer_for_a_repetition(engine: Engine, node: LocalNode, heard) -> None:
    leave = (OWNER, CHANNEL, LATCH, b"20000")
    votes = ask(engine, REENTRANT_RELEASE, *leave)
    assert (said(votes), votes.deleted) == ([YES], 0)
    assert raw(node, "EXISTS", LATCH) == 0
    try_once(engine, REENTRANT_ACQUIRE, OWNER, CHANNEL)
    votes = ask(engine, REENTRANT_RELEASE, b"another", *leave[1:])
    assert (said(votes), votes.deleted) == ([YES], 0)
    hash_is(node, b"1", 9_000, 10_000)
    for _ in range(3):
        votes = ask(engine, REENTRANT_RELEASE, *leave)
        assert (said(votes), votes.deleted) == ([YES], 1)
        assert raw(node, "EXISTS", KEY) == 0
    assert 19_000 < raw(node, "PTTL", LATCH) <= 20_000
    assert heard() == MESSAGE  # published once
    assert said(ask(engine, DELETE_RECEIPT, key=LATCH)) == [YES]
    assert said(ask(engine, DELETE_RECEIPT, key=LATCH)) == [NO]
    assert ask(engine, REENTRANT_RELEASE, *leave).deleted == 0


def test_abandon_deletes_what_is_the_owners(engine: Engine, node: LocalNode, heard) -> None:
    try_once(engine, REENTRANT_ACQUIRE, OWNER, CHANNEL)
    ask(engine, REENTRANT_SET_COUNT, OWNER, b"20000", b"5")
    assert ask(engine, REENTRANT_UNDO, b"another", CHANNEL).deleted == 0
    hash_is(node, b"5", 19_000, 20_000)
    assert ask(engine, REENTRANT_UNDO, OWNER, CHANNEL).deleted == 1
    assert raw(node, "EXISTS", KEY) == 0
    assert heard() == MESSAGE
    assert ask(engine, REENTRANT_UNDO, OWNER, CHANNEL).deleted == 0


def test_keep_makes_a_key_without_an_end(engine: Engine, node: LocalNode) -> None:
    assert said(try_once(engine, ACQUIRE_FOREVER, lease_ms=0)) == [YES]
    assert (raw(node, "GET", KEY), raw(node, "PTTL", KEY)) == (OWNER, -1)
    for token in (OWNER, b"another"):
        assert said(try_once(engine, ACQUIRE_FOREVER, token, lease_ms=0)) == [NO]
    assert raw(node, "GET", KEY) == OWNER
    assert ask(engine, RELEASE, OWNER).deleted == 1


def test_add_time_and_set_time_lengthen_what_is_the_tokens_and_has_an_end(
    engine: Engine, node: LocalNode
) -> None:
    def ttl_is(least_ms: int, most_ms: int) -> None:
        assert least_ms < raw(node, "PTTL", KEY) <= most_ms

    add, put = (b"5000", b"0", b"0"), (b"5000", b"1", b"0")
    for program, args in ((ADD_TIME, add), (ADD_TIME, put), (SET_TTL, (b"5000",))):
        assert said(ask(engine, program, OWNER, *args)) == [NO]
        raw(node, "SET", KEY, "another", "PX", 10_000)
        assert said(ask(engine, program, OWNER, *args)) == [NO]
        ttl_is(9_000, 10_000)
        raw(node, "SET", KEY, OWNER, "PX", 10_000)
        assert said(ask(engine, program, OWNER, *args)) == [YES]
        ttl_is(*((14_000, 15_000) if args is add else (4_000, 5_000)))
        raw(node, "SET", KEY, OWNER)  # without a TTL
        assert said(ask(engine, program, OWNER, *args)) == ([NO] if program is ADD_TIME else [YES])
        raw(node, "DEL", KEY)
    raw(node, "SET", KEY, OWNER, "PX", 10_000)
    assert said(ask(engine, ADD_TIME, OWNER, b"-4000", b"0", b"0")) == [YES]
    ttl_is(5_000, 6_000)
    assert said(ask(engine, ADD_TIME, OWNER, b"-6001", b"0", b"0")) == [YES]
    ttl_is(5_000, 6_000)  # no time would be left
    assert said(ask(engine, ADD_TIME, OWNER, b"-6001", b"0", b"1")) == [YES]
    assert raw(node, "EXISTS", KEY) == 0


@pytest.mark.parametrize("use", [use for use in USES if use.program is not DELETE_RECEIPT], ids=str)
def test_a_key_of_another_type_is_left_alone(engine: Engine, node: LocalNode, use: Use) -> None:
    raw(node, "RPUSH", KEY, "a", "b")
    for _ in range(2):  # a script is sent as text, then by its digest
        votes = perform(engine, use)
        assert said(votes) == ([YES] if use.program.deletes else [NO])
        assert votes.deleted == 0
    assert raw(node, "LRANGE", KEY, 0, -1) == [b"a", b"b"]
    assert raw(node, "PTTL", KEY) == -1
