"""Real ZooKeeper servers: one, or an ensemble. Debian's package `zookeeper` has the program."""

from __future__ import annotations

import os
import shutil
import signal
import socket
import subprocess
import tempfile
from itertools import permutations
from pathlib import Path
from typing import Self

import pytest

from .clients import SLACK, eventually
from .ports import free_port
from .proxy import FaultProxy
from .tls import Certificate

__all__ = ["TlsZooKeeper", "ZooKeepers", "missing", "require", "start_server"]

JAR = Path("/usr/share/java/zookeeper.jar")
# TLS needs these parts of Netty, which the manifest of Debian's jar leaves out.
NETTY = [JAR.with_name(f"netty-{part}.jar") for part in ("codec", "resolver", "transport-native-unix-common")]
TICK_MS = 200
LONGEST_MS = round(20 * TICK_MS * SLACK)  # the maximum session timeout
"""By default, ZooKeeper grants session timeouts of 2 to 20 ticks."""


def missing() -> str | None:
    """The reason why ZooKeeper cannot run on this machine; None if it can."""
    if shutil.which("java") is None or not JAR.exists():
        return "ZooKeeper is not installed (Debian: apt-get install zookeeper)"
    return None


def require() -> None:
    """Skip the test if ZooKeeper cannot run on this machine. In CI this is an error."""
    reason = missing()
    if reason is not None:
        if os.environ.get("CI") or os.environ.get("REDBOLT_REQUIRE_PEERS"):
            raise RuntimeError(reason)
        pytest.skip(reason)


def start_server(home: Path, settings: list[str]) -> subprocess.Popen[bytes]:
    """Start a server whose files are in this folder."""
    (home / "zoo.cfg").write_text("\n".join(settings))
    login = 'org.apache.zookeeper.server.auth.DigestLoginModule required user_shop="secret";'
    (home / "jaas.conf").write_text(f"Server {{ {login} }};")
    options = [
        f"-Djava.security.auth.login.config={home / 'jaas.conf'}",
        "-Dzookeeper.authProvider.1=org.apache.zookeeper.server.auth.SASLAuthenticationProvider",
        "-Xmx128m",
        "-XX:+UseSerialGC",
        "-XX:TieredStopAtLevel=1",
        "-XX:-UsePerfData",
        "-Dzookeeper.forceSync=no",
        "-Dznode.container.checkIntervalMs=3600000",  # keeps empty container znodes for tests to read
        "-Dzookeeper.preAllocSize=1024",
        "-Dzookeeper.admin.enableServer=false",
    ]
    main = "org.apache.zookeeper.server.quorum.QuorumPeerMain"
    class_path = os.pathsep.join(map(str, [JAR, *NETTY]))
    with (home / "log").open("ab") as log:
        return subprocess.Popen(
            ["java", *options, "-cp", class_path, main, str(home / "zoo.cfg")], stdout=log, stderr=log
        )


class ZooKeepers:
    """A ZooKeeper ensemble or standalone server; a context manager.

    Args:
        count: the number of servers.
        partitionable: whether the servers reach one another through proxies, for `isolate`.
        longest_ms: the maximum session timeout that they grant.

    Attributes:
        url: the URL of all servers, for `redbolt.zookeeper`.
    """

    def __init__(self, count: int = 1, *, partitionable: bool = False, longest_ms: int = LONGEST_MS) -> None:
        self._longest_ms = longest_ms
        self._settings: list[str] = []  # further lines for zoo.cfg
        self._folder = tempfile.TemporaryDirectory()
        self._ports = [(free_port(), free_port(), free_port()) for _ in range(count)]
        self._processes: list[subprocess.Popen[bytes] | None] = [None] * count
        self._links = {
            (source, target, port): FaultProxy(("127.0.0.1", port))
            for source, target in permutations(range(count), 2)
            for port in self._ports[target][1:]
            if partitionable
        }
        self.url = self.url_of(*range(count))

    def __enter__(self) -> Self:
        try:
            for index in range(len(self._ports)):
                self.start(index)
            self.wait()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *error: object) -> None:
        for index, process in enumerate(self._processes):
            if process is not None:
                self.kill(index)
        for link in self._links.values():
            link.close()
        self._folder.cleanup()

    def url_of(self, *servers: int) -> str:
        """The URL of the servers with these indexes."""
        return "zk://" + ",".join(f"127.0.0.1:{self._ports[index][0]}" for index in servers)

    def isolate(self, index: int) -> None:
        """Partition this server from the others. Its clients still reach it."""
        assert self._links, "needs partitionable=True"
        for (source, target, _), link in self._links.items():
            if index in (source, target):
                link.hold()

    def clear_faults(self) -> None:
        """End all partitions."""
        for link in self._links.values():
            link.clear_faults()

    def _route(self, source: int, target: int, port: int) -> int:
        link = self._links.get((source, target, port))
        return port if link is None else link.port

    def start(self, index: int = 0) -> None:
        """Start a server, with the data that it had."""
        home = Path(self._folder.name, str(index))
        home.mkdir(exist_ok=True)
        lines = [
            f"dataDir={home}", f"tickTime={TICK_MS}", "initLimit=50", "syncLimit=25", "maxClientCnxns=0",
            f"clientPort={self._ports[index][0]}", "clientPortAddress=127.0.0.1", "admin.enableServer=false",
            "4lw.commands.whitelist=ruok,srvr", f"maxSessionTimeout={self._longest_ms}",
        ]  # fmt: skip
        if len(self._ports) > 1:
            for member, (_, *ports) in enumerate(self._ports):
                quorum, election = (self._route(index, member, port) for port in ports)
                lines.append(f"server.{member}=127.0.0.1:{quorum}:{election}")
            (home / "myid").write_text(str(index))
        self._processes[index] = start_server(home, [*lines, *self._settings])

    def log(self, index: int = 0) -> str:
        """The output of a server."""
        return Path(self._folder.name, str(index), "log").read_text()

    def wait(self) -> None:
        """Wait until a majority serves clients."""
        quorum = len(self._ports) // 2 + 1
        has_quorum = lambda: sum(map(bool, self.modes())) >= quorum  # noqa: E731
        eventually(has_quorum, 30, "ZooKeeper serves clients")

    def modes(self) -> list[str]:
        """For each server "leader", "follower" or "standalone"; empty if it serves no clients."""
        return [self._mode(port) for port, _, _ in self._ports]

    def _mode(self, port: int) -> str:
        try:
            with socket.create_connection(("127.0.0.1", port), 2 * SLACK) as link:
                link.sendall(b"srvr")
                with link.makefile() as reply:
                    return reply.read().partition("Mode: ")[2].partition("\n")[0]
        except OSError:
            return ""

    def kill(self, index: int = 0) -> None:
        """Kill a server."""
        process = self._processes[index]
        assert process is not None
        process.kill()
        process.wait()
        self._processes[index] = None

    def pause(self, index: int = 0) -> None:
        """Stop the process: connections stay open, and nothing is answered."""
        process = self._processes[index]
        assert process is not None
        os.kill(process.pid, signal.SIGSTOP)

    def resume(self, index: int = 0) -> None:
        """Resume a paused server."""
        process = self._processes[index]
        assert process is not None
        os.kill(process.pid, signal.SIGCONT)


class TlsZooKeeper(ZooKeepers):
    """A standalone server that also has a port for TLS.

    Attributes:
        tls_url: the URL of that port, with the certificate that clients must trust.
    """

    def __init__(self, certificate: Certificate, longest_ms: int = LONGEST_MS) -> None:
        super().__init__(longest_ms=longest_ms)
        port = free_port()
        self.tls_url = f"zks://127.0.0.1:{port}?ca={certificate.path}"
        key_store = Path(self._folder.name, "keys.pem")
        key_store.write_text(Path(certificate.key).read_text() + Path(certificate.path).read_text())
        self._settings = [
            "serverCnxnFactory=org.apache.zookeeper.server.NettyServerCnxnFactory",
            f"secureClientPort={port}",
            "secureClientPortAddress=127.0.0.1",
            f"ssl.keyStore.location={key_store}",
            "ssl.clientAuth=none",
        ]
