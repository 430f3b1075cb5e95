"""Throwaway Valkey or Redis servers on this machine, for tests, benchmarks and trying things out.

    from redbolt.local import LocalNodes

    with LocalNodes(5) as nodes:
        print([node.url for node in nodes])
        nodes[0].pause()

As a pytest fixture:

    @pytest.fixture
    def nodes():
        with LocalNodes(3) as nodes:
            yield nodes

Alternatively, set ``pytest_plugins = ["redbolt.pytest_plugin"]`` to get the ready-made fixtures
``redbolt_node`` and ``redbolt_nodes``.

`isolated_locks` redirects all locks in this process to a throwaway server.

`LocalSentinels` starts a primary with replicas and Sentinel servers, and `LocalCluster` a cluster.

The end of the ``with`` block removes all processes, sockets and files, even after an exception or Ctrl-C. A
small supervisor process owns the servers, and removes them even if this process is killed.
"""

from redbolt._tools.local.cluster import LocalCluster
from redbolt._tools.local.isolation import isolated_locks
from redbolt._tools.local.node import LocalNode
from redbolt._tools.local.nodes import LocalNodes
from redbolt._tools.local.sentinels import LocalSentinels
from redbolt._tools.local.server_program import find_server, server_version

__all__ = [
    "LocalCluster",
    "LocalNode",
    "LocalNodes",
    "LocalSentinels",
    "find_server",
    "isolated_locks",
    "server_version",
]
