"""The services of compose.yaml start with their commands, and have the topology that its comments
describe.
"""

from __future__ import annotations

import re
import shlex
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import redis
import yaml

import redbolt
import redbolt.zookeeper
from redbolt._tools.local.server_program import find_server, server_environment
from tests.support.clients import eventually, raw
from tests.support.ports import free_port
from tests.support.zookeeper import require, start_server

COMPOSE = yaml.safe_load((Path(__file__).parents[2] / "compose.yaml").read_text())
PORT_MAP = {port: str(free_port()) for port in sorted(set(re.findall(r"\b70\d\d\b", str(COMPOSE))))}


def on_free_ports(text: str) -> str:
    """Replace the fixed ports in a text from compose.yaml with free ports."""
    return re.sub(r"\b70\d\d\b", lambda port: PORT_MAP[port[0]], text)


class Services:
    """The services of one profile, on free ports."""

    def __init__(self, profile: str, folder: Path, stack: ExitStack) -> None:
        self.urls: dict[str, str] = {}
        for name, service in COMPOSE["services"].items():
            if profile not in service["profiles"]:
                continue
            home = folder / name
            home.mkdir()
            command = service["command"]
            for config in service.get("configs", ()):
                (home / "config").write_text(on_free_ports(COMPOSE["configs"][config["source"]]["content"]))
                command = command.replace(f" {config['target']}", f" {home / 'config'}")
            command = on_free_ports(command).replace("/tmp/sentinel.conf", str(home / "sentinel.conf"))
            command = command.replace("valkey-server", find_server("valkey"))
            process = subprocess.Popen(
                shlex.split(command), cwd=home, env=server_environment(), stdout=subprocess.DEVNULL
            )
            stack.callback(process.wait)
            stack.callback(process.terminate)
            port = re.search(r"--port (\d+)", command)
            self.urls[name] = f"redis://127.0.0.1:{port[1]}"  # type: ignore[index]

    def is_up(self, name: str) -> bool:
        """Whether a service has started."""
        try:
            return bool(self.ask(name, "PING"))
        except redis.ConnectionError:
            return False

    def ask(self, name: str, *arguments: str) -> Any:
        """Send a command to a service, and return the reply."""
        port = int(self.urls[name].rpartition(":")[2])
        server: Any = SimpleNamespace(host="127.0.0.1", port=port, url=self.urls[name])
        return raw(server, *arguments)


@pytest.fixture
def services(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Services]:
    with ExitStack() as stack:
        running = Services(request.param, tmp_path, stack)
        for name in running.urls:
            eventually(lambda name=name: running.is_up(name), what=f"{name} answers")  # type: ignore[misc]
        yield running


@pytest.mark.slow
@pytest.mark.parametrize("services", ["redlock"], indirect=True)
def test_redlock_profile_starts_five_independent_nodes(services: Services) -> None:
    with redbolt.RedLock(list(services.urls.values()), "name", node_timeout=2) as lock:
        assert len(lock.nodes) == 5
    assert b"always" in services.ask("node1", "CONFIG", "GET", "appendfsync")


@pytest.mark.slow
@pytest.mark.parametrize("services", ["sentinel"], indirect=True)
def test_three_sentinels_watch_a_primary_with_two_replicas(services: Services) -> None:
    primary = services.urls["primary"].rpartition(":")[2].encode()
    for name in ("sentinel1", "sentinel2", "sentinel3"):
        assert services.ask(name, "SENTINEL", "GET-MASTER-ADDR-BY-NAME", "locks") == [b"127.0.0.1", primary]
    eventually(lambda: len(services.ask("sentinel1", "SENTINEL", "SENTINELS", "locks")) == 2)
    eventually(lambda: services.ask("primary", "INFO", "replication")["connected_slaves"] == 2)


@pytest.mark.peers
@pytest.mark.slow
def test_zookeeper_profile_starts_an_ensemble_of_three(tmp_path: Path) -> None:
    """The test writes the same files that the Docker image derives from the environment variables."""
    require()
    names = [name for name, service in COMPOSE["services"].items() if "zookeeper" in service["profiles"]]
    with ExitStack() as stack:
        for name in names:
            variables = COMPOSE["services"][name]["environment"]
            home = tmp_path / name
            home.mkdir()
            (home / "myid").write_text(str(variables["ZOO_MY_ID"]))
            settings = [f"dataDir={home}", "tickTime=2000", "initLimit=5", "syncLimit=2"]
            settings += on_free_ports(variables["ZOO_SERVERS"]).split()
            process = start_server(home, settings)
            stack.callback(process.wait)
            stack.callback(process.kill)
        hosts = ",".join(re.findall(r";(\S+)", " ".join(settings)))
        stack.callback(redbolt.zookeeper.close)
        with redbolt.zookeeper.Lock(f"zk://{hosts}", "name", blocking_timeout=90) as lock:
            assert lock.held
        assert len(names) == hosts.count(",") + 1 == 3


def test_all_services_listen_only_on_loopback() -> None:
    for name, service in COMPOSE["services"].items():
        assert service["network_mode"] == "host"
        if name.startswith("zookeeper"):
            entries = service["environment"]["ZOO_SERVERS"].split()
            assert all(
                re.fullmatch(r"server\.\d=127\.0\.0\.1:\d+:\d+;127\.0\.0\.1:\d+", entry) for entry in entries
            )
        else:
            assert "--bind 127.0.0.1" in service["command"] or "sentinel.conf" in service["command"]
    assert "bind 127.0.0.1" in COMPOSE["configs"]["sentinel"]["content"]
