"""Fixtures for servers other than a plain Redis or Valkey."""

import shutil
import socket
import subprocess

import pytest
import redis

import redbolt
from redbolt.local import LocalSentinels

from .clients import eventually, raw
from .peers import environment
from .twemproxy import HOST, is_listening, sharding_proxy


@pytest.fixture
def twemproxy(valkeys, tmp_path):
    """The URL of a proxy with hash tags, for three shards."""
    with sharding_proxy(list(valkeys)[:3], tmp_path, hash_tags=True) as url:
        yield url
        redbolt.close()


@pytest.fixture(scope="module")
def kvrocks(tmp_path_factory):
    """The URL of an Apache Kvrocks server."""
    if shutil.which("kvrocks") is None:
        pytest.skip("kvrocks is not installed")
    with socket.create_server((HOST, 0)) as unused:
        port = unused.getsockname()[1]
    command = ["kvrocks", "--bind", HOST, "--port", str(port), "--dir", tmp_path_factory.mktemp("kvrocks")]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, env=environment()) as server:
        try:
            eventually(lambda: is_listening(port), 30, what="Kvrocks listens")
            yield f"redis://{HOST}:{port}"
            redbolt.close()
        finally:
            server.kill()


@pytest.fixture(scope="module")
def sentinel_failover():
    """A planned failover that never ends: a replica is promoted, the old primary still accepts writes."""
    with LocalSentinels(1, 2, down_after=900) as group:
        [sentinel], (old, new, stuck) = group.sentinels, group.servers
        raw(stuck, "CONFIG", "SET", "masterauth", "wrong", "replica-priority", 0)
        with redis.Redis(sentinel.host, sentinel.port) as client:
            eventually(lambda: not all(one["slave-priority"] for one in client.sentinel_slaves("main")), 30)
        group.fail_over()
        eventually(lambda: group.primary is new, 30)
        yield group
        redbolt.close()
        assert raw(old, "ROLE")[0] == b"master"
        assert not raw(old, "KEYS", "*")
