"""The servers of compose.yaml start with their commands, and are what its comments say."""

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
from redbolt._local.server_program import find_server, server_environment
from tests.support.clients import eventually, raw
from tests.support.ports import free_port
from tests.support.zookeeper import require, start_server

PLAN = yaml.safe_load((Path(__file__).parents[2] / "compose.yaml").read_text())
MOVED = {port: str(free_port()) for port in sorted(set(re.findall(r"\b70\d\d\b", str(PLAN))))}


def on_free_ports(text: str) -> str:
    """A text of the plan with free ports in place of the real ones."""
    return re.sub(r"\b70\d\d\b", lambda port: MOVED[port[0]], text)


class Started:
    """The services of one profile, on free ports."""

    def __init__(self, profile: str, folder: Path, stack: ExitStack) -> None:
        self.urls: dict[str, str] = {}
        for name, service in PLAN["services"].items():
            if profile not in service["profiles"]:
                continue
            own = folder / name
            own.mkdir()
            command = service["command"]
            for config in service.get("configs", ()):
                (own / "config").write_text(on_free_ports(PLAN["configs"][config["source"]]["content"]))
                command = command.replace(f" {config['target']}", f" {own / 'config'}")
            command = on_free_ports(command).replace("/tmp/sentinel.conf", str(own / "sentinel.conf"))
            command = command.replace("valkey-server", find_server("valkey"))
            process = subprocess.Popen(
                shlex.split(command), cwd=own, env=server_environment(), stdout=subprocess.DEVNULL
            )
            stack.callback(process.wait)
            stack.callback(process.terminate)
            port = re.search(r"--port (\d+)", command)
            self.urls[name] = f"redis://127.0.0.1:{port[1]}"  # type: ignore[index]

    def answers(self, name: str) -> bool:
        """Whether a service has started."""
        try:
            return bool(self.ask(name, "PING"))
        except redis.ConnectionError:
            return False

    def ask(self, name: str, *words: str) -> Any:
        """The reply of a service."""
        port = int(self.urls[name].rpartition(":")[2])
        server: Any = SimpleNamespace(host="127.0.0.1", port=port, url=self.urls[name])
        return raw(server, *words)


@pytest.fixture
def started(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Started]:
    with ExitStack() as stack:
        made = Started(request.param, tmp_path, stack)
        for name in made.urls:
            eventually(lambda name=name: made.answers(name), what=f"{name} answers")  # type: ignore[misc]
        yield made


@pytest.mark.slow
@pytest.mark.parametrize("started", ["redlock"], indirect=True)
def test_five_independent_nodes(started: Started) -> None:
    with redbolt.RedLock(list(started.urls.values()), "name", node_timeout=2) as lock:
        assert len(lock.nodes) == 5
    assert b"always" in started.ask("node1", "CONFIG", "GET", "appendfsync")


@pytest.mark.slow
@pytest.mark.parametrize("started", ["sentinel"], indirect=True)
def test_three_sentinels_watch_a_primary_with_two_replicas(started: Started) -> None:
    primary = started.urls["primary"].rpartition(":")[2].encode()
    for name in ("sentinel1", "sentinel2", "sentinel3"):
        assert started.ask(name, "SENTINEL", "GET-MASTER-ADDR-BY-NAME", "locks") == [b"127.0.0.1", primary]
    eventually(lambda: len(started.ask("sentinel1", "SENTINEL", "SENTINELS", "locks")) == 2)
    eventually(lambda: started.ask("primary", "INFO", "replication")["connected_slaves"] == 2)


@pytest.mark.peers
@pytest.mark.slow
def test_an_ensemble_of_three(tmp_path: Path) -> None:
    """With the files that the image writes from the variables."""
    require()
    names = [name for name, service in PLAN["services"].items() if "zookeeper" in service["profiles"]]
    with ExitStack() as stack:
        for name in names:
            variables = PLAN["services"][name]["environment"]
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


def test_all_listen_on_this_machine_only() -> None:
    for name, service in PLAN["services"].items():
        assert service["network_mode"] == "host"
        if name.startswith("zookeeper"):
            spots = service["environment"]["ZOO_SERVERS"].split()
            assert all(
                re.fullmatch(r"server\.\d=127\.0\.0\.1:\d+:\d+;127\.0\.0\.1:\d+", spot) for spot in spots
            )
        else:
            assert "--bind 127.0.0.1" in service["command"] or "sentinel.conf" in service["command"]
    assert "bind 127.0.0.1" in PLAN["configs"]["sentinel"]["content"]
