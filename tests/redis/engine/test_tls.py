"""TLS on both engines, on a real TLS server and on the test support's `TlsProxy`."""

from __future__ import annotations

import asyncio
import functools
import json
import select
import shutil
import socket
import ssl
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import redis
import redis.asyncio
import redis.connection
from valkey import Valkey
from valkey.asyncio import Valkey as AsyncValkey

import redbolt
import redbolt.asyncio
from redbolt import Lock, Node, NodesUnavailable, RedLock, SetupError
from redbolt._redis.pure.tls import TlsSocket
from redbolt.local import LocalNode, LocalNodes
from tests.support.clients import SLACK, client_list, eventually, raw
from tests.support.event_loops import on_loop
from tests.support.lock_uses import use_all_operations
from tests.support.programs import finish, program
from tests.support.requests import InBackground
from tests.support.timing_checks import timing_check
from tests.support.tls import Certificate, TlsProxy

pytestmark = pytest.mark.optional  # needs the openssl command, and redis-server for its TLS support


@pytest.fixture(scope="module")
def certificate(tmp_path_factory: pytest.TempPathFactory) -> Certificate:
    return Certificate(tmp_path_factory.mktemp("tls"))


@pytest.fixture
def front(valkey: LocalNode, certificate: Certificate) -> Iterator[TlsProxy]:
    with TlsProxy(valkey, certificate) as front:
        yield front
        redbolt.close()


class TlsNode:
    """A real server that speaks TLS."""

    def __init__(self, node: LocalNode) -> None:
        self.node = node
        self.port = node.tls_port
        self.path, self.key = node._certificate  # type: ignore[misc]

    def url(self, options: str = "", credentials: str = "", host: str = "localhost") -> str:
        return f"rediss://{credentials}{host}:{self.port}?ssl_ca_certs={self.path}{options}"


@pytest.fixture(scope="module")
def tls_server() -> Iterator[TlsNode]:
    """A TLS server run by the system's redis-server, because the Valkey wheel is built without TLS."""
    if shutil.which("redis-server") is None:
        pytest.skip("redis-server is not installed (Debian: apt-get install redis-server)")
    with LocalNodes(server="redis-server", tls=True) as nodes:
        raw(nodes[0], "ACL", "SETUSER", "ann", "on", ">sesame", "~*", "+@all")
        assert TlsNode(nodes[0]).url() == nodes[0].tls_url
        yield TlsNode(nodes[0])


# ---- a real server ----


def test_tls_connection_uses_the_db_user_and_protocol_of_the_url(
    engine_kind: str, tls_server: TlsNode
) -> None:
    lock = Lock(tls_server.url("&client_name=url&protocol=3&db=4", "ann:sesame@"), "name", engine=engine_kind)
    with lock:
        connections = [
            client_info for client_info in client_list(tls_server.node) if client_info["name"] == "url"
        ]
        assert [
            (client_info["db"], client_info["user"], client_info["resp"]) for client_info in connections
        ] == [("4", "ann", "3")]
        assert connections[0]["laddr"].endswith(f":{tls_server.port}")
        assert not Lock(tls_server.url("&db=4", "ann:sesame@"), "name").acquire(blocking=False)
    use_all_operations(lock)


@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize("client_class", [redis.Redis, Valkey, redis.asyncio.Redis, AsyncValkey])
def test_lock_works_with_a_tls_client_and_hides_its_password(
    engine_kind: str, tls_server: TlsNode, client_class: Any, protocol: int
) -> None:
    settings: dict[str, Any] = {"ssl": True, "ssl_ca_certs": tls_server.path, "protocol": protocol}
    user = {"username": "ann", "password": "sesame"}
    client = client_class(host="localhost", port=tls_server.port, db=1, **user, **settings)
    lock = Lock(Node.from_client(client), "name", engine=engine_kind)
    use_all_operations(lock)
    assert lock.nodes[0].address == f"localhost:{tls_server.port}"
    assert "sesame" not in repr(lock.nodes) + repr(lock) + repr(lock.nodes[0].dialer)


@pytest.mark.timing
def test_redlock_works_with_a_mix_of_tls_and_plain_nodes(
    engine_kind: str, tls_server: TlsNode, valkeys: LocalNodes
) -> None:
    lock = RedLock(
        [tls_server.url(), valkeys[0].url, valkeys[1].unix_url],
        "name",
        quorum=3,
        node_timeout=2,
        engine=engine_kind,
    )
    use_all_operations(lock)
    valkeys[0].pause()
    use_all_operations(
        RedLock(
            [tls_server.url(), valkeys[0].url, valkeys[1].unix_url],
            "name",
            node_timeout=0.2,
            engine=engine_kind,
        )
    )
    valkeys[0].resume()


def test_a_client_certificate_is_presented(engine_kind: str, tls_server: TlsNode) -> None:
    raw(tls_server.node, "CONFIG", "SET", "tls-auth-clients", "yes")
    try:
        with pytest.raises(SetupError, match="ALERT"):
            Lock(tls_server.url(), "name", engine=engine_kind).acquire(blocking=False)
        cert_options = f"&ssl_certfile={tls_server.path}&ssl_keyfile={tls_server.key}"
        use_all_operations(Lock(tls_server.url(cert_options), "name", engine=engine_kind))
    finally:
        raw(tls_server.node, "CONFIG", "SET", "tls-auth-clients", "optional")


def test_untrusted_certificate_raises_setup_error_unless_verification_is_off(
    engine_kind: str, tls_server: TlsNode, tmp_path: Path
) -> None:
    other = Certificate(tmp_path, "other")
    for url in (
        f"rediss://localhost:{tls_server.port}",
        tls_server.url().replace(tls_server.path, other.path),
    ):
        for options in ({"blocking": False}, {"blocking_timeout": 5}):
            with pytest.raises(SetupError, match="certificate verify failed"):
                Lock(url, "name", engine=engine_kind).acquire(**options)
    assert raw(tls_server.node, "EXISTS", "name") == 0
    use_all_operations(
        Lock(f"rediss://localhost:{tls_server.port}?ssl_cert_reqs=none", "name", engine=engine_kind)
    )


def test_intermediate_ca_alone_is_trusted_only_from_python_3_13_on(engine_kind, valkey, tmp_path):
    served = Certificate(tmp_path)  # the loop below overwrites the certificate's files
    for name, options in (
        ("root", "keyUsage=critical,keyCertSign"),
        ("issuer", "keyUsage=critical,keyCertSign -CA root.crt -CAkey root.key"),
        (
            "server",
            "subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE -CA issuer.crt -CAkey issuer.key",
        ),
    ):
        make = f"openssl req -x509 -nodes -newkey ed25519 -subj /CN={name} -keyout {name}.key -out {name}.crt"
        subprocess.run(f"{make} -addext {options}".split(), cwd=tmp_path, check=True, capture_output=True)
    with TlsProxy(valkey, served) as front:
        lock = Lock(front.url.replace("server.crt", "issuer.crt"), "name", engine=engine_kind)
        use_all_operations(lock)
        redbolt.close()


def test_host_name_mismatch_raises_setup_error_unless_the_check_is_off(
    engine_kind: str, valkey: LocalNode, tmp_path: Path
) -> None:
    with TlsProxy(valkey, Certificate(tmp_path, "elsewhere", "DNS:example.org")) as front:
        with pytest.raises(SetupError, match="certificate verify failed"):
            Lock(front.url, "name", engine=engine_kind).acquire(blocking=False)
        use_all_operations(Lock(front.url + "&ssl_check_hostname=False", "name", engine=engine_kind))
        redbolt.close()


def test_wrong_credentials_are_a_setup_error_without_the_password(
    engine_kind: str, tls_server: TlsNode
) -> None:
    for credentials in ("ann:seesame@", "nobody:seesame@"):
        with pytest.raises(SetupError, match=r"AuthenticationError|WRONGPASS") as caught:
            Lock(tls_server.url(credentials=credentials), "name", engine=engine_kind).acquire()
        assert "seesame" not in str(caught.value) + repr(caught.value.__dict__)


def test_a_lock_reconnects_over_tls_after_a_server_restart(engine_kind: str, tls_server: TlsNode) -> None:
    lock = Lock(tls_server.url(), "name", timeout=20, engine=engine_kind)
    use_all_operations(lock)
    tls_server.node.kill()
    try:
        with pytest.raises(NodesUnavailable):
            lock.acquire(blocking=False)
    finally:
        tls_server.node.start()
        raw(tls_server.node, "ACL", "SETUSER", "ann", "on", ">sesame", "~*", "+@all")
    assert lock.acquire(blocking_timeout=5)
    lock.release()


@pytest.mark.timing
def test_paused_tls_server_executes_the_undo_when_it_resumes(engine_kind: str, tls_server: TlsNode) -> None:
    """The attempt, its undo and the end of the stream reach the server in this order, also over TLS."""
    lock = Lock(tls_server.url(), "undone", node_timeout=0.1, timeout=20, engine=engine_kind)
    use_all_operations(lock)
    tls_server.node.pause()
    try:
        with pytest.raises(NodesUnavailable):
            lock.acquire(blocking=False)
        redbolt.close()
    finally:
        tls_server.node.resume()
    raw(tls_server.node, "PING")
    eventually(lambda: raw(tls_server.node, "EXISTS", "undone") == 0)
    eventually(
        lambda: all(
            client_info["laddr"].endswith(f":{tls_server.node.port}")
            for client_info in client_list(tls_server.node)
        )
    )


# ---- settings and faults ----


def test_the_engine_is_native_unless_a_setting_needs_the_pure_one(tls_server: TlsNode) -> None:
    assert str(redbolt.engine(Lock(tls_server.url(), "name"))) == "native (the default)"
    checked = redis.Redis(host="localhost", port=tls_server.port, ssl=True, ssl_validate_ocsp=True)
    reason = "this TLS configuration is supported only by the pure engine"
    assert redbolt.engine(Lock(checked, "name")).reason == reason


def test_expired_certificate_raises_setup_error(engine_kind: str, valkey: LocalNode, tmp_path: Path) -> None:
    with TlsProxy(valkey, Certificate(tmp_path, expired=True)) as front:
        with pytest.raises(SetupError, match=rf"{front.port}: .*certificate has expired"):
            Lock(front.url, "name", engine=engine_kind).acquire()
        redbolt.close()


@pytest.mark.slow
def test_replaced_ca_file_is_reloaded_for_new_connections(
    engine_kind: str, valkey: LocalNode, tmp_path: Path
) -> None:
    """The files are read again for new connections, as long-running programs outlive their certificates."""
    ca = tmp_path / "ca.crt"
    for name in ("first", "second"):
        certificate = Certificate(tmp_path, name)
        shutil.copy(certificate.path, ca)
        with TlsProxy(valkey, certificate) as front:
            url = f"rediss://{front.host}:{front.port}?ssl_ca_certs={ca}"
            use_all_operations(Lock(url, "name", engine=engine_kind))
            if name == "first":
                old_lock, port = Lock(url, "name", engine=engine_kind), front.port
    with TlsProxy(valkey, certificate, port) as front:
        eventually(lambda: old_lock.acquire(blocking=False) or None)
        old_lock.release()
        redbolt.close()


def test_missing_certificate_file_raises_setup_error(
    engine_kind: str, tls_server: TlsNode, tmp_path: Path
) -> None:
    missing = tmp_path / "missing.crt"
    for option in (f"ssl_ca_certs={missing}", f"ssl_certfile={missing}"):
        url = f"rediss://localhost:{tls_server.port}?ssl_cert_reqs=none&{option}"
        with pytest.raises(SetupError, match="No such file"):
            Lock(url, "name", engine=engine_kind).acquire()


def test_ssl_min_version_rejects_a_server_with_older_tls(
    engine_kind: str, valkey: LocalNode, certificate: Certificate
) -> None:
    with TlsProxy(valkey, certificate, newest=ssl.TLSVersion.TLSv1_2) as front:
        settings: dict[str, Any] = {"ssl": True, "ssl_ca_certs": front.ca, "host": front.host}
        use_all_operations(Lock(redis.Redis(port=front.port, **settings), "name", engine=engine_kind))
        newer = redis.Redis(port=front.port, ssl_min_version=ssl.TLSVersion.TLSv1_3, **settings)
        with pytest.raises(SetupError, match=r"\[SSL: TLSV1_ALERT_PROTOCOL_VERSION\]"):
            Lock(newer, "name", engine=engine_kind).acquire()
        redbolt.close()


@pytest.mark.timing
def test_unanswered_tls_handshake_fails_at_the_node_timeout(
    engine_kind: str, certificate: Certificate
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"rediss://127.0.0.1:{silent.getsockname()[1]}?ssl_ca_certs={certificate.path}"
        started = time.monotonic()
        with pytest.raises(NodesUnavailable, match="no connection within 200 ms"):
            Lock(url, "name", engine=engine_kind, node_timeout=0.2).acquire(blocking=False)
        with timing_check():
            assert time.monotonic() - started < 0.5 * SLACK
        redbolt.close()
        connection, _ = silent.accept()
    with connection:  # the ssl module leaks a socket that is reset before its handshake has begun
        connection.recv(1)


@pytest.mark.slow
@on_loop
async def test_concurrent_tasks_can_lock_over_tls(engine_kind: str, loop_kind: str, front: TlsProxy) -> None:
    locks = [
        redbolt.asyncio.Lock(front.url, f"name {i}", engine=engine_kind, node_timeout=5) for i in range(20)
    ]

    async def work(lock: redbolt.asyncio.Lock) -> None:
        for _ in range(5):
            async with lock:
                assert await lock.owned()

    await asyncio.gather(*map(work, locks))
    await redbolt.asyncio.close()


# ---- TLS sockets ----


class SmallBufferConnection(redis.connection.SSLConnection):
    """A connection with a small send buffer."""

    def _connect(self) -> Any:
        sock = super()._connect()
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
        return sock


def test_commands_larger_than_the_send_buffer_arrive_intact_over_tls(tls_server: TlsNode) -> None:
    pool = redis.ConnectionPool(
        connection_class=SmallBufferConnection,
        host="localhost",
        port=tls_server.port,
        ssl_ca_certs=tls_server.path,
    )
    node = Node.from_client(redis.Redis(connection_pool=pool))
    engine = Lock(node, "name")._lock_engine
    names = ["x" * 60_000 + str(i) for i in range(8)]
    assert Lock(node, names[0], timeout=30, node_timeout=5).acquire(blocking=False)
    tls_server.node.pause()
    try:
        for name in names:  # the server is paused, so the undos pile up in the client's buffers
            engine.undo(name.encode(), b"token")
        acquires = [InBackground(Lock(node, name, timeout=30, node_timeout=5).acquire) for name in names[1:3]]
    finally:
        tls_server.node.resume()
    assert [call.result() for call in acquires] == [True, True]
    assert all(raw(tls_server.node, "EXISTS", name) for name in names[:3])
    raw(tls_server.node, "FLUSHALL")


def tls_pair(certificate: Certificate) -> tuple[ssl.SSLSocket, ssl.SSLSocket]:
    ours, theirs = socket.socketpair()
    server = InBackground(lambda: certificate.context().wrap_socket(theirs, server_side=True))
    context = ssl.create_default_context(cafile=certificate.path)
    return context.wrap_socket(ours, server_hostname="localhost"), server.result()


def test_tls_socket_recv_returns_all_data_that_is_already_decrypted(certificate: Certificate) -> None:
    """poll() does not report data in OpenSSL's buffer, so `recv` must drain it or the reader would hang."""
    client, server = tls_pair(certificate)
    with client, server:
        server.sendall(b"x" * 10_000)
        client.setblocking(False)
        ours = TlsSocket(client)
        assert len(eventually(lambda: read(ours))) == 10_000
        assert read(ours) == b""


def read(ours: TlsSocket) -> bytes:
    try:
        return ours.recv(100)
    except BlockingIOError:
        return b""


def test_a_tls_socket_with_a_full_send_buffer_raises_blocking_io_error(certificate: Certificate) -> None:
    client, server = tls_pair(certificate)
    with client, server:
        client.setblocking(False)
        ours = TlsSocket(client)
        data, sent = bytearray(b"y" * 1_000_000), 0
        with pytest.raises(BlockingIOError):
            while True:
                sent += ours.send(data[sent:])
        reader = InBackground(lambda: sum(map(len, iter(lambda: server.recv(65536), b""))))
        while sent < len(data):
            try:
                sent += ours.send(data[sent:])
            except BlockingIOError:
                select.select([], [client], [], 1)
        ours.shutdown(socket.SHUT_WR)
        assert reader.result() == len(data)


def test_tls_socket_still_receives_after_its_write_side_is_shut_down(certificate: Certificate) -> None:
    client, server = tls_pair(certificate)
    with client, server:
        client.setblocking(False)
        ours = TlsSocket(client)
        ours.send(b"question")
        ours.shutdown(socket.SHUT_WR)
        assert server.recv(100) == b"question"
        server.sendall(b"answer")
        assert eventually(lambda: read(ours)) == b"answer"


def test_concurrent_threads_can_lock_over_tls(engine_kind: str, front: TlsProxy, valkey: LocalNode) -> None:
    locks = [Lock(front.url, f"name {i}", node_timeout=5, engine=engine_kind) for i in range(6)]

    def work(lock: Lock) -> None:
        for _ in range(20):
            with lock:
                pass

    for worker in [InBackground(functools.partial(work, lock)) for lock in locks]:
        worker.result()
    assert raw(valkey, "DBSIZE") == 0


# ---- interrupts and forks, with the same programs as for plain connections ----


@pytest.mark.slow
@pytest.mark.timing
def test_interrupted_acquires_over_tls_leave_no_keys(
    engine_kind: str, front: TlsProxy, valkey: LocalNode
) -> None:
    arguments: dict[str, Any] = {"times": 100, "span": 0.0015, "contended": False}
    with program(
        "interrupts", "interrupt_acquires", urls=[front.url], engine_kind=engine_kind, **arguments
    ) as process:
        result = json.loads(finish(process))
    assert result["wrong"] == []
    with timing_check():
        assert result["worst"] < 0.25 * SLACK  # the TLS proxy competes with the program for a CPU
        assert result["inside"] > 10
    eventually(lambda: raw(valkey, "DBSIZE") == 0)


@pytest.mark.slow
@pytest.mark.parametrize("scenario", ["while_holding", "then_take_over"])
def test_forked_child_does_not_close_its_parents_tls_connections(
    engine_kind: str, front: TlsProxy, valkey: LocalNode, scenario: str
) -> None:
    """The child does not end the TLS streams of its parent, which the parent still uses."""
    arguments: dict[str, Any] = {"thread_local": True} if scenario == "while_holding" else {}
    url = f"{front.url}&client_name=parent"  # forces a handshake, so `raw` skips the session tickets
    with program("forks", scenario, urls=[url], engine_kind=engine_kind, **arguments) as process:
        finish(process)
    eventually(lambda: raw(valkey, "DBSIZE") == 0)
