"""twemproxy, which spreads keys over several servers."""

import socket
import subprocess
from contextlib import contextmanager

import pytest

from .clients import eventually
from .optional_programs import find_program

HOST = "127.0.0.1"


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex((HOST, port)) == 0


@contextmanager
def sharding_proxy(nodes, folder, hash_tags=False):
    """Yield the URL of a proxy for these servers."""
    program = find_program("nutcracker")
    if program is None:
        pytest.skip("nutcracker is not installed")
    with socket.create_server((HOST, 0)) as first, socket.create_server((HOST, 0)) as second:
        port, stats_port = (each.getsockname()[1] for each in (first, second))
    servers = "".join(f"   - {HOST}:{node.port}:1 shard{index}\n" for index, node in enumerate(nodes))
    tags = '  hash_tag: "{}"\n' if hash_tags else ""
    config = folder / "proxy.yml"
    config.write_text(
        f"locks:\n  listen: {HOST}:{port}\n  redis: true\n  hash: murmur\n{tags}  servers:\n{servers}"
    )
    options = [f"--conf-file={config}", f"--stats-addr={HOST}", f"--stats-port={stats_port}"]
    with subprocess.Popen([program, *options], stderr=subprocess.DEVNULL) as proxy:
        try:
            eventually(lambda: is_listening(port), what="the proxy listens")
            yield f"redis://{HOST}:{port}"
        finally:
            proxy.kill()
