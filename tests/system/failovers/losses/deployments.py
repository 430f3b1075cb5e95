"""A primary with its replicas, behind sentinels or in a cluster. One chosen replica succeeds it."""

from __future__ import annotations

from abc import ABC, abstractmethod
from contextlib import ExitStack

import redis

from redbolt.local import LocalCluster, LocalNode, LocalSentinels
from tests.support.clients import eventually
from tests.system.failovers.losses.plans import LossPlan
from tests.system.failovers.servers import DOWN_AFTER, PREFIX, STEP_TIMEOUT, ask, has_caught_up


class Deployment(ABC):
    """The servers of a plan, which end with the ``stack`` of the constructor.

    Attributes:
        primary: the first primary of the workers' keys.
        replicas: its replicas. The first is the successor.
    """

    url: str
    primary: LocalNode
    replicas: list[LocalNode]

    @property
    def successor(self) -> LocalNode:
        return self.replicas[0]

    def is_replicating(self) -> bool:
        """Whether all replicas are online, so that the workers count them."""
        state = ask(self.primary, "INFO", "replication")
        links = [state.get(f"slave{index}", {}).get("state") for index in range(len(self.replicas))]
        return set(links) == {"online"} and all(has_caught_up(each, self.primary) for each in self.replicas)

    def confirmed_offset(self, replica: LocalNode) -> int:
        """How much of the primary's writes a replica has confirmed."""
        links = [each for each in ask(self.primary, "INFO", "replication").values() if isinstance(each, dict)]
        return next((link["offset"] for link in links if link.get("port") == replica.port), 0)

    def is_replaced(self) -> bool:
        return self.named_ports() == {self.successor.port}

    def cut_off_successor(self) -> None:
        """Break its replication link until `reconnect_successor`. It stays eligible for a failover."""
        ask(self.successor, "CONFIG", "SET", "masteruser", "nobody", "masterauth", "none")
        ask(self.successor, "CLIENT", "KILL", "TYPE", "master")

    def reconnect_successor(self) -> None:
        ask(self.successor, "CONFIG", "SET", "masteruser", "", "masterauth", "")

    @abstractmethod
    def start_again(self, replica: LocalNode) -> None:
        """Start a killed replica, with the settings that it had."""

    @abstractmethod
    def named_ports(self) -> set[int]:
        """The ports that the sentinels, or the other nodes, give for the primary."""

    @abstractmethod
    def request_failover(self, kind: str) -> None: ...


class Sentinels(Deployment):
    def __init__(self, plan: LossPlan, stack: ExitStack) -> None:
        group = LocalSentinels(replicas=plan.replicas, down_after=DOWN_AFTER, server=plan.server)
        self._group = stack.enter_context(group)
        self.url = group.url
        self.primary, *self.replicas = group.servers
        self._prefer_successor()

    def is_replicating(self) -> bool:
        """Also whether each sentinel reaches all replicas. Otherwise it could pass over the successor."""
        query = "SENTINEL", "REPLICAS", self._group.name
        listed = [fields for sentinel in self._group.sentinels for fields in ask(sentinel, *query)]
        flags = {fields[fields.index(b"flags") + 1] for fields in listed}
        return super().is_replicating() and flags == {b"slave"}

    def start_again(self, replica: LocalNode) -> None:
        replica.start()
        ask(replica, "REPLICAOF", self.primary.host, self.primary.port)
        self._prefer_successor()

    def named_ports(self) -> set[int]:
        query = "SENTINEL", "GET-MASTER-ADDR-BY-NAME", self._group.name
        return {int(ask(sentinel, *query)[1]) for sentinel in self._group.sentinels}

    def request_failover(self, kind: str) -> None:
        command = ["SENTINEL", "FAILOVER", self._group.name] + ["COORDINATED"] * (kind == "coordinated")

        def is_accepted() -> bool:
            try:
                return bool(ask(self._group.sentinels[0], *command))
            except redis.ResponseError as refusal:  # no replica is eligible yet
                raise AssertionError(refusal) from None

        eventually(is_accepted, STEP_TIMEOUT, "a sentinel begins the failover")

    def _prefer_successor(self) -> None:
        """Give it the best priority, which outranks the offset of a replica that has more."""
        ask(self.successor, "CONFIG", "SET", "replica-priority", 1)
        for sentinel in self._group.sentinels:
            ask(sentinel, "SENTINEL", "DEBUG", "INFO-PERIOD", 100)
        for sentinel in self._group.sentinels:
            eventually(lambda each=sentinel: self._knows_priority(each), STEP_TIMEOUT, "it has the priority")
            ask(sentinel, "SENTINEL", "DEBUG", "INFO-PERIOD", 10_000)  # the default

    def _knows_priority(self, sentinel: LocalNode) -> bool:
        replicas = ask(sentinel, "SENTINEL", "REPLICAS", self._group.name)
        return any(fields[fields.index(b"slave-priority") + 1] == b"1" for fields in replicas)


class Cluster(Deployment):
    def __init__(self, plan: LossPlan, stack: ExitStack) -> None:
        options = ["--repl-ping-replica-period", "1", "--cluster-replica-validity-factor", "0"]
        options += ["--appendonly", "no"]
        cluster = LocalCluster(
            replicas=plan.replicas, node_timeout=DOWN_AFTER, server=plan.server, config=options
        )
        cluster._aof = True  # a node needs its files to rejoin
        nodes = list(stack.enter_context(cluster))
        self.url = cluster.url
        self._slot = ask(nodes[0], "CLUSTER", "KEYSLOT", PREFIX)
        shard = [node.port for node in nodes].index(self._owner(nodes[0]))
        self.primary, *self.replicas = nodes[shard :: cluster.primaries]
        self._others = [node for node in nodes if node is not self.primary]
        self._prefer_successor()

    def is_replicating(self) -> bool:
        """Also whether each node knows the successor as a replica. Otherwise it would refuse its vote."""
        return super().is_replicating() and all(
            any(f":{self.successor.port}@".encode() in line and b"slave" in line for line in lines)
            for lines in (ask(node, "CLUSTER", "NODES").splitlines() for node in self._others)
        )

    def start_again(self, replica: LocalNode) -> None:
        replica.start(empty=False)
        self._prefer_successor()

    def named_ports(self) -> set[int]:
        return set(map(self._owner, self._others))

    def request_failover(self, kind: str) -> None:
        ask(self.successor, "CLUSTER", "FAILOVER", *["TAKEOVER"] * (kind == "takeover"))

    def _prefer_successor(self) -> None:
        for replica in self.replicas[1:]:
            ask(replica, "CONFIG", "SET", "cluster-replica-no-failover", "yes")

    def _owner(self, node: LocalNode) -> int:
        slots = ask(node, "CLUSTER", "SLOTS")
        return next((owner[1] for first, last, owner, *_ in slots if first <= self._slot <= last), 0)
