"""The first commands on a new connection. Locks also work on servers without HELLO, CLIENT or PING."""

from __future__ import annotations

import socket
import threading
import time

import pytest

import redbolt
from redbolt import Lock, Node
from redbolt.local import LocalNode, LocalNodes
from tests.support.clients import SLACK, eventually, raw
from tests.support.processes import needs_full_backlog
from tests.support.resp import OK, error, reply
from tests.support.scripted_node import ScriptedNode
from tests.support.steps import Answer, Argv, Step, hang_up
from tests.support.timing_checks import timing_check

UNKNOWN = "ERR unknown command '{}', with args beginning with: {}"


def responder(**overrides: bytes | Step) -> Answer:
    """A server that accepts a whole handshake, except for the commands in ``overrides``."""

    def answer(argv: Argv) -> bytes | Step | None:
        name = argv[0].decode().upper()
        if name in overrides:
            return overrides[name]
        if name == "HELLO":
            return reply({"server": "redis", "proto": 3})
        return b":1\r\n" if name in ("EVAL", "EVALSHA", "DELIFEQ", "DELEX") else OK

    return answer


def handshakes_of(node: ScriptedNode) -> list[list[bytes]]:
    """The handshake commands and PINGs that each connection has sent."""
    handshakes: list[list[bytes]] = []
    for command in node.received():
        while len(handshakes) <= command.connection:
            handshakes.append([])
        if command.name in ("HELLO", "AUTH", "SELECT", "CLIENT", "PING"):
            handshakes[command.connection].append(b" ".join(command.argv))
    return handshakes


def node_of(server: ScriptedNode, **settings: object) -> Node:
    return Node(server.host, server.port, **settings)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("settings", "commands"),
    [
        ({}, []),
        ({"protocol": 2}, []),
        ({"protocol": 3}, [b"HELLO 3"]),
        ({"protocol": 3, "password": "p"}, [b"HELLO 3 AUTH default p"]),
        ({"protocol": 3, "username": "u", "password": "p"}, [b"HELLO 3 AUTH u p"]),
        ({"password": "p", "db": 2}, [b"AUTH p", b"SELECT 2"]),
        ({"username": "u"}, [b"AUTH u "]),
        ({"client_name": "me"}, [b"CLIENT SETNAME me"]),
        (
            {"protocol": 3, "db": 1, "client_name": "me", "username": "u", "password": "p"},
            [b"HELLO 3 AUTH u p", b"SELECT 1", b"CLIENT SETNAME me"],
        ),
    ],
)
def test_the_handshake_sends_only_the_commands_that_the_settings_need(
    engine_kind: str, settings: dict[str, object], commands: list[bytes]
) -> None:
    with ScriptedNode(answer=responder()) as server:
        with Lock(node_of(server, **settings), "name", engine=engine_kind):
            assert handshakes_of(server) == [commands]


@pytest.mark.parametrize(
    "missing",
    [
        error(UNKNOWN.format("HELLO", "'3', 'AUTH', 'u', 'sesame'")),
        error("NOPERM this user has no permissions to run the 'hello' command"),
        error("NOPROTO unsupported protocol version"),
        error("NOAUTH Authentication required."),
        error("ERR unsupported command"),
        hang_up(),
    ],
    ids=lambda missing: getattr(missing, "text", None) or str(missing[:12]),
)
def test_handshake_falls_back_to_auth_if_the_server_lacks_hello(
    engine_kind: str, missing: bytes | Step
) -> None:
    """The first acquire reconnects without HELLO and succeeds. Later connections skip HELLO too."""
    settings = {"protocol": 3, "username": "u", "password": "sesame", "db": 1, "client_name": "me"}
    plain = [b"AUTH u sesame", b"SELECT 1", b"CLIENT SETNAME me"]
    with ScriptedNode(answer=responder(HELLO=missing)) as server:
        lock, other = (
            Lock(node_of(server, **settings), name, thread_local=False, engine=engine_kind)
            for name in ("name", "other")
        )
        assert lock.acquire(blocking=False)
        run_concurrently(lock.release, lambda: other.acquire(blocking=False))
        handshakes = handshakes_of(server)
        assert handshakes[0][0] == b"HELLO 3 AUTH u sesame"
        assert handshakes[1:]
        assert all(commands == plain for commands in handshakes[1:])
        other.release()


def run_concurrently(*calls: object) -> None:
    threads = [threading.Thread(target=call) for call in calls]  # type: ignore[arg-type]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


@pytest.mark.parametrize(
    "denied",
    [
        error(UNKNOWN.format("CLIENT", "'SETNAME', 'me'")),
        error("NOPERM this user has no permissions to run the 'client|setname' command"),
        error("ERR Client names cannot contain spaces, newlines or special characters."),
        hang_up(),
    ],
    ids=lambda denied: getattr(denied, "text", None) or str(denied[:16]),
)
@pytest.mark.parametrize("protocol", [2, 3])
def test_rejected_client_setname_is_tolerated_and_not_sent_again(
    engine_kind: str, denied: bytes | Step, protocol: int
) -> None:
    with ScriptedNode(answer=responder(CLIENT=denied)) as server:
        node = node_of(server, protocol=protocol, client_name="me")
        for name in ("a", "b"):
            lock = Lock(node, name, engine=engine_kind)
            assert lock.acquire(blocking=False)
            lock.release()
        redbolt.close()
        handshakes = handshakes_of(server)
        assert sum(b"CLIENT SETNAME me" in commands for commands in handshakes) == 1


def test_lock_works_without_hello_client_and_ping(engine_kind: str) -> None:
    unknown = {name: error(UNKNOWN.format(name, "")) for name in ("HELLO", "CLIENT", "PING")}
    with ScriptedNode(answer=responder(**unknown)) as server:
        with Lock(node_of(server, protocol=3, client_name="me"), "name", engine=engine_kind):
            pass
    with ScriptedNode(answer=responder(HELLO=hang_up(), CLIENT=hang_up(), PING=hang_up())) as server:
        with Lock(node_of(server, protocol=3, client_name="me"), "name", engine=engine_kind):
            assert len(server.peers) == 3


def test_wrongpass_reply_to_hello_raises_setup_error_without_a_fallback(engine_kind: str) -> None:
    wrong = error("WRONGPASS invalid username-password pair or user is disabled.")
    with ScriptedNode(answer=responder(HELLO=wrong)) as server:
        lock = Lock(node_of(server, protocol=3, password="sesame"), "name", engine=engine_kind)
        with pytest.raises(redbolt.SetupError, match="WRONGPASS"):
            lock.acquire(blocking=False)
        assert len(server.peers) == 1


def test_server_that_drops_every_handshake_gets_only_two_connections(engine_kind: str) -> None:
    with ScriptedNode(answer=responder(HELLO=hang_up(), AUTH=hang_up())) as server:
        lock = Lock(node_of(server, protocol=3, password="sesame"), "name", engine=engine_kind)
        with pytest.raises(redbolt.NodesUnavailable, match="closed the connection"):
            lock.acquire(blocking=False)
        assert len(server.peers) == 2


@pytest.mark.heavy
def test_hello_is_tried_again_after_a_server_restart(engine_kind: str) -> None:
    """A server's capabilities are forgotten when another server may have replaced it."""
    with LocalNodes(config=("--rename-command", "HELLO", "")) as nodes:
        server = nodes[0]
        lock = Lock(Node(server.host, server.port, protocol=3, client_name="me"), "name", engine=engine_kind)

        def protocol_versions() -> list[str]:
            return [client_info["resp"] for client_info in client_list(server) if client_info["name"] == "me"]

        with lock:
            assert set(protocol_versions()) == {"2"}
        server.kill()

        def refused() -> bool:
            with pytest.raises(redbolt.NodesUnavailable) as caught:
                lock.acquire(blocking=False)
            return "refused" in str(caught.value)

        eventually(refused)  # the first attempt may only find that its connection has ended
        server._config = ()
        server.start()
        with lock:
            pass
        lock._lock_engine.close()
        with lock:
            assert "3" in protocol_versions()
        redbolt.close()


@pytest.mark.parametrize("text", ["UNKNOWN `AUTH`", "unknown command 'AUTH', with args beginning with: "])
def test_password_echoed_by_the_server_is_redacted_from_errors(engine_kind: str, text: str) -> None:
    answer = responder(AUTH=error(f"ERR {text} 'sesame'"), HELLO=error(f"ERR {text} 'sesame'"))
    for protocol in (2, 3):
        with ScriptedNode(answer=answer) as server:
            lock = Lock(node_of(server, protocol=protocol, password="sesame"), "name", engine=engine_kind)
            with pytest.raises(redbolt.LockError, match="AUTH") as caught:
                lock.acquire(blocking=False)
            assert "sesame" not in str(caught.value) + repr(caught.value.causes)


# ---- real servers ----


@pytest.mark.parametrize("protocol", [None, 2, 3])
def test_handshake_sets_the_db_user_name_and_protocol_on_a_real_server(
    engine_kind: str, node: LocalNode, protocol: int | None
) -> None:
    raw(node, "ACL", "SETUSER", "ann", "on", ">hers", "~*", "+@all")
    settings = {"db": 3, "username": "ann", "password": "hers", "client_name": "me", "protocol": protocol}
    for address in (Node(node.host, node.port, **settings), Node(path=node.unix_path, **settings)):  # type: ignore[arg-type]
        with Lock(address, "name", engine=engine_kind) as lock:
            lock.extend(1)
            assert lock.owned()
            assert lock.locked()
            assert not Lock(address, "name", engine=engine_kind).acquire(blocking=False)
            mine = [line for line in client_list(node) if line["name"] == "me"]
            assert [(client_info["db"], client_info["user"]) for client_info in mine] == [("3", "ann")]
            assert mine[0].get("resp", str(protocol or 2)) == str(protocol or 2)
        redbolt.close()
        eventually(lambda: not [line for line in client_list(node) if line["name"] == "me"])


def client_list(node: LocalNode) -> list[dict[str, str]]:
    """The server's CLIENT LIST."""
    lines = raw(node.url, "CLIENT", "LIST")
    text = lines.decode() if isinstance(lines, bytes) else ""
    found = (
        lines
        if not text
        else [dict(w.partition("=")[::2] for w in line.split()) for line in text.splitlines()]
    )
    return [{str(k): str(v) for k, v in one.items()} for one in found]


def test_lock_works_for_a_user_without_permission_for_client_setname(
    engine_kind: str, node: LocalNode
) -> None:
    raw(node, "ACL", "SETUSER", "bob", "on", "nopass", "~*", "+@all", "-client")
    address = Node(node.host, node.port, username="bob", protocol=3, client_name="me")
    with Lock(address, "name", engine=engine_kind):
        assert [client_info["name"] for client_info in client_list(node) if client_info["user"] == "bob"] == [
            ""
        ]


# ---- connect timeouts ----


@pytest.mark.timing
@needs_full_backlog
def test_connect_timeout_applies_if_shorter_than_the_node_timeout(engine_kind: str) -> None:
    """The backlog of the port is full, so the kernel does not answer the connect."""
    with socket.create_server(("127.0.0.1", 0), backlog=0) as full:
        port = full.getsockname()[1]
        fillers = [socket.socket() for _ in range(4)]
        try:
            for filler in fillers:
                filler.setblocking(False)
                filler.connect_ex(("127.0.0.1", port))
            lock = Lock(Node(port=port, connect_timeout=0.1), "name", engine=engine_kind, node_timeout=5)
            started = time.monotonic()
            with pytest.raises(redbolt.NodesUnavailable, match="no connection within 100 ms"):
                lock.acquire(blocking=False)
            took = time.monotonic() - started
            assert took >= 0.1
            with timing_check():
                assert took < 0.1 + 0.15 * SLACK
        finally:
            for filler in fillers:
                filler.close()


@pytest.mark.timing
def test_connect_timeout_does_not_apply_to_replies(engine_kind: str) -> None:
    def slow_reply(argv: Argv) -> bytes | Step | None:
        time.sleep(0.1)
        return responder()(argv)

    with ScriptedNode(answer=slow_reply) as server:
        with Lock(node_of(server, connect_timeout=0.05), "name", engine=engine_kind, node_timeout=5):
            pass
