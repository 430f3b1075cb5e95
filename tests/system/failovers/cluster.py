"""A cluster of three primaries with one replica each. Only the shard of the workers' locks fails over."""

from __future__ import annotations

from contextlib import ExitStack

from redbolt.local import LocalCluster, LocalNode
from tests.support.clients import eventually
from tests.support.tls import Certificate
from tests.system.failovers import servers
from tests.system.failovers.plans import Plan
from tests.system.failovers.servers import DOWN_AFTER, PREFIX, STEP_TIMEOUT, ask, client_port, has_caught_up


class Cluster:
    """Starts the servers, which end with ``stack``. It has the interface of `SentinelGroup`."""

    is_obscured = False

    def __init__(self, plan: Plan, certificate: Certificate | None, stack: ExitStack) -> None:
        self.down: set[LocalNode] = set()
        options = [*servers.tls_options(certificate), *servers.user_options(plan)]
        # Valkey does not promote a replica that has received nothing yet.
        options += ["--repl-ping-replica-period", "1", "--cluster-replica-validity-factor", "0"]
        options += ["--tls-cluster", "yes"] * plan.tls
        cluster = LocalCluster(node_timeout=DOWN_AFTER, server=plan.server, config=options)
        cluster._tls = plan.tls
        cluster._aof = True  # a node needs its files to rejoin
        stack.enter_context(cluster)
        self._nodes = {cluster.id_of(node).encode(): node for node in cluster}
        self._slot = ask(cluster[0], "CLUSTER", "KEYSLOT", PREFIX)
        self.settings = servers.client_settings(plan, certificate, list(map(client_port, cluster))[:3])

    def wait_until_ready(self) -> None:
        """Wait until the shard has a replica that can take over, and all nodes know it."""

        def is_ready() -> bool:
            views = {tuple(self._shard(node)) for node in self._running()}
            shard = views.pop()
            return not views and len(shard) == 2 and has_caught_up(shard[1], shard[0])

        eventually(is_ready, STEP_TIMEOUT, "the shard has a replica")

    def named_primaries(self) -> set[LocalNode]:
        return {primary for node in self._running() for primary in self._shard(node)[:1]}

    def begin_trouble(self) -> None:
        """A cluster has no trouble apart from its failovers."""

    def end_trouble(self) -> None:
        """See `begin_trouble`."""

    def request_failover(self, primary: LocalNode, kind: str) -> None:
        ask(self._shard(primary)[1], "CLUSTER", "FAILOVER")

    def restart(self, server: LocalNode) -> None:
        server.start(empty=False)

    def _running(self) -> list[LocalNode]:
        return [node for node in self._nodes.values() if node not in self.down]

    def _shard(self, node: LocalNode) -> list[LocalNode]:
        """The primary and the replicas of the workers' slot, according to one node."""
        return [
            self._nodes[member[2]]
            for first, last, *members in ask(node, "CLUSTER", "SLOTS")
            if first <= self._slot <= last
            for member in members
        ]
