"""A proxy rejects unknown commands with error texts of its own, and locks work all the same."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

import pytest

from redbolt import LockLost, ReleaseUnconfirmed, SetupError
from redbolt._engine import Settings
from redbolt._redis.commands import COMMANDS, EXISTS, RELEASE, Command, Decoder
from redbolt._redis.packing import pack_arguments
from redbolt._redis.quorum import FAULT, GRANTED, YES, drift_ns
from redbolt.local import LocalNode, LocalNodes
from tests.support.clients import SLACK, Client, eventually, raw
from tests.support.requests import TOKEN, ask, by_name, causes, said, warmed_up
from tests.support.resp import OK, command, error, reply_length
from tests.support.scripted import ScriptedNode
from tests.support.steps import Argv

NAME = "name"
WORDS = [
    "unsupported command '{}'",  # Envoy
    "ERR unknown command `{}`, with args beginning with: ",
    "ERR Proxy error: command {} is disabled",
    "invalid request",
    "Forbidden",
]
OF_OTHER_TYPE = "ERR Key should be of string type if conditions are specified"  # DELEX of Redis 8.4
ENVOY = ("HELLO", "CLIENT", "SELECT", "SUBSCRIBE", "DELIFEQ", "DELEX")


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
        super().__init__(answer=self._pass_on)

    def _pass_on(self, argv: Argv) -> bytes:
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
@pytest.mark.parametrize("words", WORDS)
def test_a_lock_behind_a_proxy(make, valkeys: LocalNodes, lock_type: str, words: str) -> None:
    """The proxy accepts only SET, reads and EVAL."""
    refused = dict.fromkeys((*ENVOY, "EVALSHA", "IFEQ", "PING"), words)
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


def test_who_waits_behind_a_proxy_polls(make, valkey: LocalNode) -> None:
    refused = dict.fromkeys(ENVOY, WORDS[0])
    with Proxy(valkey, refused) as proxy:
        raw(valkey, "SET", NAME, "somebody else's", "PX", int(300 * SLACK))
        lock = make(proxy.url, sleep=0.02, blocking_timeout=10 * SLACK)
        assert lock.acquire()
        lock.release()


@pytest.mark.parametrize("words", [OF_OTHER_TYPE, "WRONGTYPE Operation against a key of another kind"])
def test_a_lock_whose_name_has_another_type_now_is_lost(make, valkey: LocalNode, words: str) -> None:
    with Proxy(valkey, {"DELIFEQ": WORDS[1], "DELEX": words}) as proxy:
        lock = make(proxy.url)
        assert lock.acquire(blocking=False)
        raw(valkey, "DEL", NAME)
        raw(valkey, "HSET", NAME, "owner", 1)
        with pytest.raises(LockLost):
            lock.release()
        assert raw(valkey, "HGET", NAME, "owner") == b"1"


# ---- by command ----

VARIANTS = [command for command in COMMANDS if len(command.variants) > 1]


@pytest.mark.parametrize("words", WORDS)
@pytest.mark.parametrize("command", VARIANTS, ids=lambda command: command.name)
def test_every_command_that_has_variants(engine_of: Callable[..., Any], command: Command, words: str) -> None:
    """The last variant works, and each of the others is tried once."""
    last = b"EVAL"

    def answer(argv: Argv) -> bytes:
        good = b"+OK\r\n" if command.decoder == Decoder.TEXT else b":1\r\n"
        return good if argv[0] == last else error(words.format(argv[0].decode()))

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
        names = [one.name for one in node.received() if one.name != "PING"]
        assert len(names) == len(command.variants) - 1 + 6


def test_an_error_to_a_variant_that_was_answered_is_no_missing_command(engine_of: Callable[..., Any]) -> None:
    """The error is reported, and the next request uses the same variant."""
    answers = iter([b":1\r\n", error("ERR something went wrong"), b":1\r\n"])
    with ScriptedNode(answer=by_name(DELIFEQ=lambda _: next(answers))) as node:
        engine = warmed_up(engine_of(node.url), RELEASE)
        assert said(ask(engine, RELEASE, TOKEN)) == [YES]
        votes = ask(engine, RELEASE, TOKEN)
        assert (said(votes), causes(votes)) == ([FAULT], ["ERR something went wrong"])
        assert said(ask(engine, RELEASE, TOKEN)) == [YES]
        assert [one.name for one in node.received()] == ["DELIFEQ"] * 3


@pytest.mark.parametrize("words", ["LOADING the dataset", "BUSY a script", "no upstream host"])
def test_an_error_that_passes_is_no_missing_command(engine_of: Callable[..., Any], words: str) -> None:
    answers = iter([error(words), b":1\r\n"])
    with ScriptedNode(answer=by_name(DELIFEQ=lambda _: next(answers))) as node:
        engine = warmed_up(engine_of(node.url), RELEASE)
        votes = ask(engine, RELEASE, TOKEN)
        assert (said(votes), causes(votes)) == ([FAULT], [words])
        assert said(ask(engine, RELEASE, TOKEN)) == [YES]
        assert [one.name for one in node.received()] == ["DELIFEQ"] * 2


def test_what_a_node_lacks_is_found_out_anew(
    engine_of: Callable[..., Any], clock: Callable[[float], None]
) -> None:
    """After five minutes, since a proxy or server may be replaced while the connection stays open."""
    knows: list[str] = []

    def delete(argv: Argv) -> bytes:
        return b":1\r\n" if knows else error("unsupported command")

    with ScriptedNode(answer=by_name(DELIFEQ=delete, DELEX=delete, EVALSHA=b":1\r\n", SET=OK)) as node:
        engine = engine_of(node.url)

        def names() -> list[str]:
            before = len(node.received())
            assert said(ask(engine, RELEASE, TOKEN)) == [YES]
            return [one.name for one in node.received()[before:] if one.name != "PING"]

        assert [names() for _ in range(4)] == [["EVAL"], ["DELIFEQ", "EVAL"], ["DELEX", "EVAL"], ["EVAL"]]
        knows.append("it")
        clock(200)
        assert names() == ["EVALSHA"]
        clock(101)
        assert names() == ["DELIFEQ", "EVAL"]
        assert names() == ["DELIFEQ"]
        ask(engine, EXISTS)


def test_an_error_of_the_last_variant_is_reported(make, valkey: LocalNode) -> None:
    refused = dict.fromkeys((*ENVOY, "EVALSHA", "EVAL"), WORDS[0])
    with Proxy(valkey, refused) as proxy:
        lock = make(proxy.url)
        assert lock.acquire(blocking=False)
        with pytest.raises(ReleaseUnconfirmed, match="unsupported command 'EVAL'"):
            lock.release()
    with Proxy(valkey, {"SET": WORDS[0]}) as proxy:
        with pytest.raises(SetupError, match="unsupported command 'SET'"):
            make(proxy.url, "other").acquire(blocking=False)
