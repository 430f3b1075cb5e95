"""A throwaway Redis or Valkey cluster on the local machine."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Any

from redbolt._tools.local.clients import send_command, wait_until
from redbolt._tools.local.node import LocalNode
from redbolt._tools.local.nodes import LocalNodes

__all__ = ["LocalCluster"]

_SLOTS = 16384


class LocalCluster(LocalNodes):
    """A cluster of throwaway servers, as a context manager.

    The object is a sequence of `LocalNode`, with the primaries before the replicas. The slots are divided
    equally among the primaries.

    Args:
        primaries: how many servers share the slots; a cluster has at least 3. Default 3.
        replicas: how many replicas each of them has. Default 1.
        node_timeout: seconds after which a silent server counts as down, so that a replica takes over.
            Default 1.
        server, config, start_timeout: as for `LocalNodes`.
    """

    def __init__(
        self,
        primaries: int = 3,
        replicas: int = 1,
        *,
        node_timeout: float = 1.0,
        server: str | os.PathLike[str] | None = None,
        config: Sequence[str] = (),
        start_timeout: float = 20.0,
    ) -> None:
        super().__init__(
            primaries * (1 + replicas), server=server, config=config, start_timeout=start_timeout
        )
        self.primaries = primaries
        options = ("--cluster-enabled", "yes", "--cluster-node-timeout", str(int(node_timeout * 1000)))
        self._config = (*options, "--repl-diskless-sync-delay", "0", *self._config)
        self._has_bus = True

    @property
    def url(self) -> str:
        """The cluster URL, which lists the primaries: "cluster://host:port,host:port"."""
        return f"cluster://{','.join(f'{node.host}:{node.port}' for node in list(self)[: self.primaries])}"

    def __enter__(self) -> LocalCluster:
        super().__enter__()
        try:
            self._form_cluster()
        except BaseException:
            self.close()
            raise
        return self

    def _form_cluster(self) -> None:
        nodes = list(self)
        count = self.primaries
        for index, node in enumerate(nodes):
            send_command(node, "CLUSTER", "SET-CONFIG-EPOCH", index + 1)
            if index < count:
                first, last = _SLOTS * index // count, _SLOTS * (index + 1) // count - 1
                # Redis 6 has no ADDSLOTSRANGE.
                send_command(node, "CLUSTER", "ADDSLOTS", *range(first, last + 1))
            if index:
                send_command(node, "CLUSTER", "MEET", nodes[0].host, nodes[0].port, _bus_port(nodes[0]))
        timeout = self._start_timeout
        wait_until(
            lambda: all(cluster_info(node)["cluster_known_nodes"] == str(len(nodes)) for node in nodes),
            "the servers know one another",
            timeout,
        )
        for index, node in enumerate(nodes[count:]):
            send_command(node, "CLUSTER", "REPLICATE", self.id_of(nodes[index % count]))
        wait_until(lambda: all(map(self._is_ready, nodes)), "the cluster serves all slots", timeout)

    def _is_ready(self, node: LocalNode) -> bool:
        is_link_up = send_command(node, "INFO", "replication").get("master_link_status", "up") == "up"
        return (
            is_link_up
            and cluster_info(node)["cluster_state"] == "ok"
            and len(self._slots(node)) == self.primaries
        )

    @staticmethod
    def _slots(node: LocalNode) -> Any:
        return send_command(node, "CLUSTER", "SLOTS")

    def id_of(self, node: LocalNode) -> str:
        """Return the cluster node ID of a server."""
        return str(send_command(node, "CLUSTER", "MYID"))

    def begin_move(self, slot: int, source: LocalNode, target: LocalNode) -> None:
        """Begin to move a slot from one primary to another. From now on, its keys may be on either."""
        send_command(target, "CLUSTER", "SETSLOT", slot, "IMPORTING", self.id_of(source))
        send_command(source, "CLUSTER", "SETSLOT", slot, "MIGRATING", self.id_of(target))

    def move_keys(self, slot: int, source: LocalNode, target: LocalNode) -> None:
        """Move the keys of a slot, after `begin_move`."""
        while keys := send_command(source, "CLUSTER", "GETKEYSINSLOT", slot, 100):
            send_command(source, "MIGRATE", target.host, target.port, "", 0, 5000, "KEYS", *keys)

    def end_move(self, slot: int, source: LocalNode, target: LocalNode) -> None:
        """Finish moving a slot, after `move_keys`."""
        primaries = [node for node in self if send_command(node, "INFO", "replication")["role"] == "master"]
        # The target claims the slot with the highest epoch that it knows. If the source had a higher epoch,
        # its last message on the cluster bus would take the slot back.
        wait_until(
            lambda: (
                int(cluster_info(target)["cluster_current_epoch"])
                >= int(cluster_info(source)["cluster_my_epoch"])
            ),
            "the target knows the epoch of the source",
            self._start_timeout,
        )
        for node in (target, source, *primaries):
            send_command(node, "CLUSTER", "SETSLOT", slot, "NODE", self.id_of(target))

    def move(self, slot: int, source: LocalNode, target: LocalNode) -> None:
        """Move a slot with its keys from one primary to another."""
        self.begin_move(slot, source, target)
        self.move_keys(slot, source, target)
        self.end_move(slot, source, target)


def _bus_port(node: LocalNode) -> int:
    """Return the cluster bus port of a server. Redis 6 has no ``cluster-port`` setting."""
    configured = send_command(node, "CONFIG GET", "cluster-port").get("cluster-port", 0)
    return int(configured) or node.port + 10_000


def cluster_info(node: LocalNode) -> dict[str, str]:
    """Return the parsed ``CLUSTER INFO`` reply of one server."""
    reply = send_command(node, "CLUSTER", "INFO")
    return reply if isinstance(reply, dict) else dict(line.split(":", 1) for line in reply.split())
