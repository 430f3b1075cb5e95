"""A proxy rejects unknown commands with error texts of its own, and locks work all the same."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

import pytest

from redbolt import LockLost, ReleaseUnconfirmed, SetupError
from redbolt._redis.engine import Settings
from redbolt._redis.protocol.commands import COMMANDS, EXISTS, RELEASE, Command, Decoder
from redbolt._redis.protocol.packing import pack_arguments
from redbolt._redis.protocol.quorum import FAULT, GRANTED, YES, drift_ns
from redbolt.local import LocalNode, LocalNodes
from tests.support.clients import SLACK, Client, eventually, raw
from tests.support.requests import TOKEN, by_command, causes, node_votes, send_request, warmed_up
from tests.support.resp import OK, command, error, reply_length
from tests.support.scripted_node import ScriptedNode
from tests.support.steps import Argv

NAME = "name"
PROXY_ERRORS = [
    "unsupported command '{}'",  # Envoy's error text
    "ERR unknown command `{}`, with args beginning with: ",
    "ERR Proxy error: command {} is disabled",
    "invalid request",
    "Forbidden",
]
DELEX_WRONG_TYPE = "ERR Key should be of string type if conditions are specified"  # DELEX of Redis 8.4
UNSUPPORTED_BY_ENVOY = ("HELLO", "CLIENT", "SELECT", "SUBSCRIBE", "DELIFEQ", "DELEX")


class Proxy(ScriptedNode):
    """Forwards commands to a server, except those that it answers itself.

    Args:
        server: gets the other commands.
        refused: the error text for each refused command; ``{}`` stands for its name.
    """

    def __init__(self, server: LocalNode, refused: dict[str, str]) -> None:
        self._refused = refused
        self._client = Client(server)
        self._lock = threading.Lock()
        super().__init__(answer=self._forward)

    def _forward(self, argv: Argv) -> bytes:
        name = argv[0].decode().upper()
        if name == "SET" and b"IFEQ" in argv:
            name = "IFEQ"
        if name in self._refused:
            return error(self._refused[name].format(argv[0].decode()))
        with self._lock:
            self._client.socket.sendall(command(*argv))
            data = b""
            while not data or reply_length(data) is None:
                data += self._client.read()
            return data

    def close(self) -> None:
        super().close()
        self._client.socket.close()


@pytest.mark.parametrize("lock_type", ["Lock", "ReentrantLock", "RedLock"])
@pytest.mark.parametrize("error_text", PROXY_ERRORS)
def test_lock_works_behind_a_proxy_that_rejects_most_commands(
    make, valkeys: LocalNodes, lock_type: str, error_text: str
) -> None:
    """The proxy accepts only SET, reads and EVAL."""
    refused = dict.fromkeys((*UNSUPPORTED_BY_ENVOY, "EVALSHA", "IFEQ", "PING"), error_text)
    servers = list(valkeys)[: 3 if lock_type == "RedLock" else 1]
    proxies = [Proxy(server, refused) for server in servers]
    try:
        lock = make([proxy.url for proxy in proxies], lock_type=lock_type)
        for _ in range(2):
            assert lock.acquire(blocking=False)
            assert lock.extend(60)
            assert lock.owned()
            lock.release()
            eventually(lambda: [raw(server, "EXISTS", NAME) for server in servers] == [0] * len(servers))
    finally:
        for proxy in proxies:
            proxy.close()


def test_waiter_polls_behind_a_proxy_without_notifications(make, valkey: LocalNode) -> None:
    refused = dict.fromkeys(UNSUPPORTED_BY_ENVOY, PROXY_ERRORS[0])
    with Proxy(valkey, refused) as proxy:
        raw(valkey, "SET", NAME, "somebody else's", "PX", int(300 * SLACK))
        lock = make(proxy.url, sleep=0.02, blocking_timeout=10 * SLACK)
        assert lock.acquire()
        lock.release()


@pytest.mark.parametrize(
    "error_text", [DELEX_WRONG_TYPE, "WRONGTYPE Operation against a key of another kind"]
)
def test_release_raises_lock_lost_if_the_key_has_changed_type(
    make, valkey: LocalNode, error_text: str
) -> None:
    with Proxy(valkey, {"DELIFEQ": PROXY_ERRORS[1], "DELEX": error_text}) as proxy:
        lock = make(proxy.url)
        assert lock.acquire(blocking=False)
        raw(valkey, "DEL", NAME)
        raw(valkey, "HSET", NAME, "owner", 1)
        with pytest.raises(LockLost):
            lock.release()
        assert raw(valkey, "HGET", NAME, "owner") == b"1"


# ---- fallback to another variant of a command ----

COMMANDS_WITH_VARIANTS = [command for command in COMMANDS if len(command.variants) > 1]


@pytest.mark.parametrize("error_text", PROXY_ERRORS)
@pytest.mark.parametrize("command", COMMANDS_WITH_VARIANTS, ids=lambda command: command.name)
def test_every_command_falls_back_to_eval_on_any_proxy_error_text(
    engine_of: Callable[..., Any], command: Command, error_text: str
) -> None:
    """The last variant works, and each of the others is tried once."""
    last = b"EVAL"

    def answer(argv: Argv) -> bytes:
        good = b"+OK\r\n" if command.decoder == Decoder.TEXT else b":1\r\n"
        return good if argv[0] == last else error(error_text.format(argv[0].decode()))

    with ScriptedNode(answer=answer) as node:
        engine = engine_of(node.url)
        for _ in range(6):
            votes = engine.votes()
            arguments = [b"%d" % number for number in range(1, command.argument_count)]
            if command.packed_argument:
                arguments[-1] = pack_arguments([b"further", b"words"])
            node_timeout_ns = int(2e9 * SLACK)
            if command.is_attempt:
                extra = tuple(arguments[1:-1])
                engine.attempt(
                    votes,
                    b"key",
                    TOKEN,
                    Settings(10_000, 1, drift_ns(10_000, 0.01), node_timeout_ns, command),
                    extra,
                )
            else:
                engine.request(votes, command, b"key", (TOKEN, *arguments[1:]), 1, node_timeout_ns)
            assert votes.verdict == GRANTED
        sent_commands = [received.name for received in node.received() if received.name != "PING"]
        assert len(sent_commands) == len(command.variants) - 1 + 6


def test_unknown_error_causes_no_fallback_from_a_variant_that_has_worked(
    engine_of: Callable[..., Any],
) -> None:
    """The error is reported, and the next request uses the same variant."""
    answers = iter([b":1\r\n", error("ERR something went wrong"), b":1\r\n"])
    with ScriptedNode(answer=by_command(DELIFEQ=lambda _: next(answers))) as node:
        engine = warmed_up(engine_of(node.url), RELEASE)
        assert node_votes(send_request(engine, RELEASE, TOKEN)) == [YES]
        votes = send_request(engine, RELEASE, TOKEN)
        assert (node_votes(votes), causes(votes)) == ([FAULT], ["ERR something went wrong"])
        assert node_votes(send_request(engine, RELEASE, TOKEN)) == [YES]
        assert [command.name for command in node.received()] == ["DELIFEQ"] * 3


@pytest.mark.parametrize("error_text", ["LOADING the dataset", "BUSY a script", "no upstream host"])
def test_transient_error_causes_no_fallback(engine_of: Callable[..., Any], error_text: str) -> None:
    answers = iter([error(error_text), b":1\r\n"])
    with ScriptedNode(answer=by_command(DELIFEQ=lambda _: next(answers))) as node:
        engine = warmed_up(engine_of(node.url), RELEASE)
        votes = send_request(engine, RELEASE, TOKEN)
        assert (node_votes(votes), causes(votes)) == ([FAULT], [error_text])
        assert node_votes(send_request(engine, RELEASE, TOKEN)) == [YES]
        assert [command.name for command in node.received()] == ["DELIFEQ"] * 2


def test_unsupported_variants_are_probed_again_after_five_minutes(
    engine_of: Callable[..., Any], clock: Callable[[float], None]
) -> None:
    """The server behind an open connection may be upgraded, and then support more commands."""
    upgraded: list[str] = []

    def delete(argv: Argv) -> bytes:
        return b":1\r\n" if upgraded else error("unsupported command")

    with ScriptedNode(answer=by_command(DELIFEQ=delete, DELEX=delete, EVALSHA=b":1\r\n", SET=OK)) as node:
        engine = engine_of(node.url)

        def sent_commands() -> list[str]:
            before = len(node.received())
            assert node_votes(send_request(engine, RELEASE, TOKEN)) == [YES]
            return [command.name for command in node.received()[before:] if command.name != "PING"]

        assert [sent_commands() for _ in range(4)] == [
            ["EVAL"],
            ["DELIFEQ", "EVAL"],
            ["DELEX", "EVAL"],
            ["EVAL"],
        ]
        upgraded.append("it")
        clock(200)
        assert sent_commands() == ["EVALSHA"]
        clock(101)
        assert sent_commands() == ["DELIFEQ", "EVAL"]
        assert sent_commands() == ["DELIFEQ"]
        send_request(engine, EXISTS)


def test_an_error_of_the_last_variant_is_reported(make, valkey: LocalNode) -> None:
    refused = dict.fromkeys((*UNSUPPORTED_BY_ENVOY, "EVALSHA", "EVAL"), PROXY_ERRORS[0])
    with Proxy(valkey, refused) as proxy:
        lock = make(proxy.url)
        assert lock.acquire(blocking=False)
        with pytest.raises(ReleaseUnconfirmed, match="unsupported command 'EVAL'"):
            lock.release()
    with Proxy(valkey, {"SET": PROXY_ERRORS[0]}) as proxy:
        with pytest.raises(SetupError, match="unsupported command 'SET'"):
            make(proxy.url, "other").acquire(blocking=False)
