"""If a node does not know a command, the same request sends the next variant, and the engine remembers it."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable

import pytest

from redbolt._redis.engine import Engine, Settings
from redbolt._redis.engine.contract import PROBE_TOKEN
from redbolt._redis.engine.event_loop import loop_engine
from redbolt._redis.protocol.commands import (
    EXISTS,
    EXTEND,
    HAND_OFF,
    IS_OWNER,
    RELEASE,
    SET_TTL,
    TYPE,
    Command,
)
from redbolt._redis.protocol.quorum import FAULT, GRANTED, YES
from tests.support.clients import SLACK, eventually, raw
from tests.support.event_loops import on_loop, received_commands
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
from tests.support.resp import OK, error
from tests.support.scripted_node import ScriptedNode
from tests.support.steps import (
    Argv,
    Step,
    expect,
    expect_end,
    hang_up,
    send,
    split,
    tell,
    unknown_command,
    wait,
)

UNSUPPORTED_ERRORS = {
    "Valkey 9, Redis 7": "ERR unknown command 'DELIFEQ', with args beginning with: 'name' 'token' ",
    "Redis 5": "ERR unknown command `DELIFEQ`, with args beginning with: `name`, `token`, ",
    "Redis 3": "ERR unknown command 'DELIFEQ'",
    "a proxy": "ERR unknown command",
    "a user without permission": "NOPERM User worker has no permissions to run the 'delifeq' command",
    "an older user": "NOPERM this user has no permissions to run the 'delifeq' command or its subcommand",
    "other arguments": "ERR wrong number of arguments for 'delifeq' command",
}
NO_SCRIPT = {
    "Valkey": "NOSCRIPT No matching script.",
    "Redis": "NOSCRIPT No matching script. Please use EVAL.",
}
DELETE_SCRIPT_LINE = "if redis.call('get', KEYS[1]) == ARGV[1] then"


def arguments(argv: Argv) -> tuple[bytes, ...]:
    """The keys and arguments of a script call, without the script's text or digest."""
    return argv[2:]


def is_digest(word: bytes) -> bool:
    return len(word) == 40 and set(word) <= set(b"0123456789abcdef")


@pytest.mark.parametrize("text", UNSUPPORTED_ERRORS.values(), ids=UNSUPPORTED_ERRORS)
@pytest.mark.parametrize("no_script", NO_SCRIPT.values(), ids=NO_SCRIPT)
def test_a_release_tries_each_command_variant_in_order(engine_of, text: str, no_script: str) -> None:
    refusals = {name: error(text.replace("delifeq", name.lower())) for name in ("DELIFEQ", "DELEX")}
    answer = by_command(**refusals, EVALSHA=error(no_script), EVAL=b":1\r\n")
    with ScriptedNode(answer=answer) as node:
        votes = send_request(warmed_up(engine_of(node.url), RELEASE), RELEASE, TOKEN)
        assert (node_votes(votes), votes.deleted) == ([YES], 1)
        first, second, third, fourth = (command.argv for command in node.received())
        assert first == (b"DELIFEQ", KEY, TOKEN)
        assert second == (b"DELEX", KEY, b"IFEQ", TOKEN)
        assert third[0] == b"EVALSHA"
        assert is_digest(third[1])
        assert fourth[0] == b"EVAL"
        assert DELETE_SCRIPT_LINE in fourth[1].decode()
        assert third[2:] == fourth[2:] == (b"1", KEY, TOKEN)
        assert len(node.peers) == 1


@pytest.mark.parametrize("no_script", NO_SCRIPT.values(), ids=NO_SCRIPT)
@pytest.mark.parametrize(
    "text", ["ERR syntax error", "NOPERM this user has no permissions to run the 'set' command"]
)
def test_an_extend_tries_each_command_variant_in_order(engine_of, text: str, no_script: str) -> None:
    answer = by_command(SET=error(text), EVALSHA=error(no_script), EVAL=b":1\r\n")
    with ScriptedNode(answer=answer) as node:
        votes = send_request(warmed_up(engine_of(node.url), EXTEND), EXTEND, TOKEN, b"777")
        assert (node_votes(votes), votes.token) == ([YES], TOKEN)
        native, by_digest, by_text = (command.argv for command in node.received())
        assert native == (b"SET", KEY, TOKEN, b"IFEQ", TOKEN, b"PX", b"777")
        assert by_digest[0] == b"EVALSHA"
        assert is_digest(by_digest[1])
        assert by_text[0] == b"EVAL"
        assert by_digest[2:] == by_text[2:] == (b"1", KEY, TOKEN, b"777")


def test_fallback_works_wherever_the_error_replies_are_split(engine_of) -> None:
    replies = {name: error(f"ERR unknown command '{name}'") for name in ("DELIFEQ", "DELEX")}
    replies |= {"EVALSHA": error("NOSCRIPT No matching script."), "EVAL": b":1\r\n"}
    for position in with_new_engines(range(1, 30)):
        pieces: dict[str, bytes | Step] = {
            name: split(text, position, pause=0.0003) if position < len(text) else text
            for name, text in replies.items()
        }
        with ScriptedNode(answer=by_command(**pieces)) as node:
            votes = send_request(warmed_up(engine_of(node.url), RELEASE), RELEASE, TOKEN)
            assert (node_votes(votes), votes.deleted) == ([YES], 1), f"cut at {position}"


@pytest.mark.parametrize("supported", ["DELIFEQ", "DELEX", "EVALSHA", "EVAL"])
def test_the_variant_that_worked_is_remembered(engine_of, supported: str) -> None:
    variants = ["DELIFEQ", "DELEX", "EVALSHA", "EVAL"]
    tried = variants[: variants.index(supported) + 1]

    def answer(argv: Argv) -> bytes:
        return b":1\r\n" if argv[0].decode() == supported else unknown_command(argv)

    with ScriptedNode(answer=answer) as node:
        engine = warmed_up(engine_of(node.url), RELEASE)
        for _ in range(3):
            assert node_votes(send_request(engine, RELEASE, TOKEN)) == [YES]
        assert received_commands(node) == [*tried, supported, supported]


def test_evalsha_is_used_again_after_a_flushed_script_is_reloaded(engine_of) -> None:
    scripts: set[bytes] = set()

    def answer(argv: Argv) -> bytes:
        if argv[0] == b"EVAL":
            scripts.add(argv[1])
        if argv[0] == b"EVAL" or (argv[0] == b"EVALSHA" and scripts):
            return b":1\r\n"
        return error("NOSCRIPT No matching script.") if argv[0] == b"EVALSHA" else unknown_command(argv)

    with ScriptedNode(answer=answer) as node:
        engine = warmed_up(engine_of(node.url), RELEASE)
        for _ in range(3):
            assert node_votes(send_request(engine, RELEASE, TOKEN)) == [YES]
        scripts.clear()
        for _ in range(2):
            assert node_votes(send_request(engine, RELEASE, TOKEN)) == [YES]
        first = ["DELIFEQ", "DELEX", "EVALSHA", "EVAL", "EVAL", "EVALSHA"]
        assert received_commands(node) == [*first, "EVALSHA", "EVAL", "EVALSHA"]


def test_the_working_variant_is_remembered_per_node(engine_of) -> None:
    new = by_command(SET=OK, DELIFEQ=b":1\r\n")
    redis = by_command(SET=OK, DELIFEQ=unknown_command, DELEX=b":1\r\n")
    old = by_command(SET=OK, DELIFEQ=unknown_command, DELEX=unknown_command, EVALSHA=b":1\r\n")
    with ScriptedNode(answer=new) as a, ScriptedNode(answer=redis) as b, ScriptedNode(answer=old) as c:
        engine = warmed_up(engine_of(a.url, b.url, c.url), RELEASE)
        for _ in range(2):
            votes = send_request(engine, RELEASE, TOKEN, quorum=3)
            assert (votes.verdict, votes.yes, votes.deleted) == (GRANTED, 3, 3)
        assert received_commands(a) == ["DELIFEQ", "DELIFEQ"]
        assert received_commands(b) == ["DELIFEQ", "DELEX", "DELEX"]
        assert received_commands(c) == ["DELIFEQ", "DELEX", "EVALSHA", "EVALSHA"]


def test_a_command_falls_back_when_its_permission_is_revoked(engine_of) -> None:
    answers = iter([b":1\r\n", error("NOPERM User worker has no permissions to run the 'delifeq' command")])
    with ScriptedNode(answer=by_command(DELIFEQ=lambda argv: next(answers), DELEX=b":1\r\n")) as node:
        engine = warmed_up(engine_of(node.url), RELEASE)
        assert [node_votes(send_request(engine, RELEASE, TOKEN)) for _ in range(3)] == [[YES]] * 3
        assert received_commands(node) == ["DELIFEQ", "DELIFEQ", "DELEX", "DELEX"]


def test_if_every_variant_fails_the_last_error_is_the_cause(engine_of) -> None:
    denied = error("NOPERM User worker has no permissions to run the 'eval' command")
    with ScriptedNode(
        answer=by_command(DELIFEQ=unknown_command, DELEX=unknown_command, EVALSHA=denied, EVAL=denied)
    ) as node:
        votes = send_request(warmed_up(engine_of(node.url), RELEASE), RELEASE, TOKEN)
        assert (node_votes(votes), causes(votes)) == ([FAULT], [denied[1:-2].decode()])
        assert len(node.received()) == 4


def test_a_command_with_one_variant_does_not_fall_back(engine_of) -> None:
    with ScriptedNode(answer=by_command(SET=unknown_command, GETRANGE=unknown_command)) as node:
        engine = engine_of(node.url)
        for votes in (attempt(engine), send_request(engine, IS_OWNER, TOKEN, b"5")):
            assert node_votes(votes) == [FAULT]
            assert "unknown command" in causes(votes)[0]


def test_script_is_used_until_a_probe_of_a_plain_command_succeeds(engine_of) -> None:
    """The node withholds each probe's reply until the next command, so the probe must be pipelined."""
    held_back = []

    def answer(argv):
        if PROBE_TOKEN in argv:
            held_back.append(b":0\r\n" if argv[0] == b"DELEX" else unknown_command(argv))
            return None
        return (held_back.pop() if held_back else b"") + b":1\r\n"

    with ScriptedNode(answer=answer) as node:
        engine = engine_of(node.url)
        assert [send_request(engine, RELEASE, TOKEN).deleted for _ in range(4)] == [1] * 4
        assert received_commands(node) == ["EVAL", "DELIFEQ", "EVAL", "DELEX", "EVAL", "DELEX"]


def test_variant_probe_does_not_modify_the_key(engine_of, valkey) -> None:
    engine = engine_of(valkey.url)
    hand_off = Settings(60_000, 1, 0, 30_000_000_000, HAND_OFF)
    for _ in range(3):
        raw(valkey, "SET", KEY, "old")
        assert engine.attempt(engine.votes(), KEY, TOKEN, hand_off, (b"old",))
        assert node_votes(send_request(engine, EXTEND, TOKEN, b"60000")) == [YES]
        assert send_request(engine, RELEASE, TOKEN).deleted == 1


def test_script_is_first_sent_with_eval_on_each_connection(engine_of) -> None:
    with ScriptedNode(answer=by_command()) as node:
        engine = engine_of(node.url)
        for _ in range(2):
            send_request(engine, SET_TTL, TOKEN, b"1000")
            send_request(engine, SET_TTL, TOKEN, b"1000")
            engine.close()
        assert received_commands(node) == ["EVAL", "EVALSHA"] * 2


@pytest.mark.every_case
@pytest.mark.parametrize(
    "error_text", ["NOPERM no right to 'eval'", "ERR ACL failure in script: no right to 'del'"]
)
def test_release_falls_back_to_delifeq_if_eval_is_denied(engine_of, error_text) -> None:
    denied = error(error_text)
    with ScriptedNode(answer=by_command(EVAL=denied, DELIFEQ=b":1\r\n")) as node:
        engine = engine_of(node.url)
        assert [send_request(engine, RELEASE, TOKEN).deleted for _ in range(2)] == [1, 1]
        assert received_commands(node) == ["EVAL", "DELIFEQ", "DELIFEQ"]


def test_proxy_that_hangs_up_on_a_probe_is_not_probed_again(engine_of, clock) -> None:
    with ScriptedNode(answer=by_command(DELIFEQ=hang_up(), DELEX=hang_up())) as node:
        engine = engine_of(node.url)
        assert node_votes(send_request(engine, RELEASE, TOKEN)) == [YES]
        eventually(lambda: node_votes(send_request(engine, RELEASE, TOKEN)) == [YES])
        eventually(lambda: not engine.pending(TOKEN))
        clock(301)
        assert node_votes(send_request(engine, RELEASE, TOKEN)) == [YES]
        assert [name for name in received_commands(node) if name.startswith("DEL")] == ["DELIFEQ"]


@on_loop
async def test_probe_does_not_cost_an_earlier_release_its_reply(engine_of) -> None:
    with ScriptedNode(answer=by_command(DELIFEQ=hang_up(), DELEX=hang_up(), EVAL=b":1\r\n")) as node:
        engine = loop_engine(engine_of(node.url))
        await engine.request(engine.votes(), EXISTS, KEY, (), 1, 30_000_000_000)  # connects
        releases = {token: engine.votes() for token in (b"first", b"second")}
        await asyncio.gather(
            *[
                engine.request(votes, RELEASE, KEY, (token,), 1, 30_000_000_000)
                for token, votes in releases.items()
            ]
        )
        assert [votes.deleted for votes in releases.values()] == [1, 1]
        engine.close()


def test_a_proxy_that_hangs_up_on_one_command_still_gets_the_delete(engine_of) -> None:
    """The undo of the lost delete is the first command on the next connection."""
    first = [expect("SET"), send(OK), expect(["DELIFEQ", KEY, TOKEN]), hang_up()]
    second = [
        expect(lambda argv: argv[0] == b"EVAL" and argv[2:] == (b"1", KEY, TOKEN)),
        send(b":1\r\n"),
        expect_end(),
    ]
    with ScriptedNode(first, second) as node:
        engine = warmed_up(engine_of(node.url), RELEASE)
        assert node_votes(attempt(engine)) == [YES]
        votes = send_request(engine, RELEASE, TOKEN)
        assert node_votes(votes) == [FAULT]
        eventually(lambda: "EVAL" in received_commands(node))
        eventually(lambda: not engine.pending(TOKEN))
        engine.close()


@pytest.mark.parametrize(
    ("command", "args"), [(RELEASE, (TOKEN,)), (EXTEND, (TOKEN, b"9000"))], ids=["drop", "extend"]
)
def test_error_reply_after_the_quorum_triggers_an_immediate_variant_fallback(
    engine_of, command: Command, args: tuple[bytes, ...]
) -> None:
    """The quorum is reached before one node replies that it does not know the command."""
    late, fallback_sent = threading.Event(), threading.Event()
    script = [
        expect("TYPE"),
        send(OK),
        expect(lambda argv: argv[0] == command.variants[0][0]),
        wait(late),
        send(error("ERR unknown command")),
        expect(lambda argv: argv[-len(args) :] == args),
        tell(fallback_sent),
        send(b":1\r\n"),
        expect_end(),
    ]
    yes = by_command(SET=OK, TYPE=OK, DELIFEQ=b":1\r\n")
    with (
        ScriptedNode(answer=yes) as one,
        ScriptedNode(answer=yes) as two,
        ScriptedNode([expect("EXISTS"), send(b":0\r\n"), hang_up()], script) as slow,
    ):
        engine = warmed_up(engine_of(one.url, two.url, slow.url), command)
        send_request(engine, EXISTS, quorum=3)  # the next connection reaches a server with fewer commands
        eventually(lambda: slow.peers and not slow.peers[0].open)
        eventually(lambda: send_request(engine, TYPE, quorum=3).verdict == GRANTED)
        assert send_request(engine, command, *args, limit=30).verdict == GRANTED
        late.set()
        assert fallback_sent.wait(5 * SLACK)
        engine.close()


# ---- commands that no caller waits for ----


def test_a_background_undo_uses_a_variant_that_needs_no_fallback(engine_of) -> None:
    """On a new connection only EVAL is sure to work. A native command is used once it has succeeded."""
    with ScriptedNode(answer=by_command(SET=OK, DELIFEQ=b":0\r\n")) as node:
        engine = engine_of(node.url)
        attempt(engine)
        engine.undo(KEY, TOKEN)
        eventually(lambda: len(node.received()) == 2)
        assert node.received()[1].argv[0] == b"EVAL"
        assert node.received()[1].argv[2:] == (b"1", KEY, TOKEN)
        send_request(engine, RELEASE, TOKEN)
        engine.undo(KEY, TOKEN)
        eventually(lambda: len(node.received()) == 4)
        assert node.received()[3].name in ("EVAL", "DELIFEQ")


def test_variant_proven_on_one_connection_is_not_assumed_on_the_next(engine_of) -> None:
    with ScriptedNode(
        [expect("SET"), send(OK), expect("DELIFEQ"), send(b":0\r\n"), hang_up()], answer=by_command(SET=OK)
    ) as node:
        engine = warmed_up(engine_of(node.url), RELEASE)
        attempt(engine)
        send_request(engine, RELEASE, TOKEN)
        eventually(lambda: node_votes(attempt(engine)) == [YES] and len(node.peers) == 2)
        engine.undo(KEY, TOKEN)
        discarded = eventually(
            lambda: [
                command for command in node.received() if command.connection == 1 and command.name != "SET"
            ]
        )
        assert discarded[0].name == "EVAL"


# ---- on real servers ----


def test_noperm_and_noscript_from_a_real_server_cause_a_fallback(
    engine_of: Callable[..., Engine], node
) -> None:
    """The user may run scripts, but neither DELIFEQ nor DELEX."""
    raw(node, "ACL", "SETUSER", "scripts", "on", ">pw", "~*", "+eval", "+evalsha", "+get", "+del", "+pexpire")
    raw(node, "ACL", "SETUSER", "scripts", "+set")
    try:
        engine = engine_of(node.url.replace("//", "//scripts:pw@"))
        assert node_votes(attempt(engine, b"key")) == [YES]
        raw(node, "SCRIPT", "FLUSH")
        votes = send_request(engine, RELEASE, TOKEN, key=b"key")
        assert (node_votes(votes), votes.deleted) == ([YES], 1)
    finally:
        raw(node, "ACL", "DELUSER", "scripts")
