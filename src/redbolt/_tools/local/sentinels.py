"""Throwaway primaries with replicas, and the Sentinel servers that watch them."""

from __future__ import annotations

import math
import os
from collections.abc import Sequence
from contextlib import ExitStack
from types import TracebackType

from redis.exceptions import ResponseError

from redbolt._tools.local.clients import send_command, wait_until
from redbolt._tools.local.lag import connect_through_relays
from redbolt._tools.local.node import LocalNode
from redbolt._tools.local.nodes import LocalNodes

__all__ = ["LocalSentinels"]


class LocalSentinels:
    """A primary with replicas, watched by Sentinel servers, as a context manager. If the primary dies, or is
    paused, the sentinels make a replica the primary.

    Attributes:
        servers: the primary and its replicas, as `LocalNodes`. Their roles change in a failover.
        sentinels: the sentinels, as `LocalNodes`.

    Args:
        sentinels: the number of sentinels. A majority has to agree on a failover. Default 3.
        replicas: how many replicas the primary has. Default 2.
        name: the name by which the sentinels know the primary. Default "main".
        down_after: seconds after which a silent server counts as down. Default 1.5. With less, the
            sentinels can fail over repeatedly, since they may take over a second to reach the new primary.
        lag: seconds that each write takes to reach the replicas, until the first failover. That failover
            loses the writes that are still on their way. Default 0.
        server: the server program; see ``find_server``.
        aof, config: as for `LocalNodes`. They apply to the primary and its replicas, not to the sentinels.
        start_timeout: seconds to wait for the servers and sentinels to become ready. Default 20.

    Raises:
        ValueError: ``lag`` is negative or not finite.
        TypeError: ``config`` is a single string.
    """

    def __init__(
        self,
        sentinels: int = 3,
        replicas: int = 2,
        *,
        name: str = "main",
        down_after: float = 1.5,
        lag: float = 0.0,
        server: str | os.PathLike[str] | None = None,
        aof: bool = False,
        config: Sequence[str] = (),
        start_timeout: float = 20.0,
    ) -> None:
        if not 0 <= lag < math.inf:
            raise ValueError(f"lag must be a finite number of seconds, at least 0, not {lag}")
        self.name = name
        self._lag = lag
        self._down_after = down_after
        self._limit = start_timeout
        self.servers = LocalNodes(
            1 + replicas, server=server, aof=aof, config=config, start_timeout=start_timeout
        )
        self.servers._config = ("--repl-diskless-sync-delay", "0", *self.servers._config)
        self.sentinels = LocalNodes(
            sentinels, server=server, start_timeout=start_timeout, config=("--sentinel",)
        )
        self._stack = ExitStack()

    @property
    def url(self) -> str:
        """The URL of the primary: "sentinel://host:port,host:port/name"."""
        return f"sentinel://{','.join(f'{node.host}:{node.port}' for node in self.sentinels)}/{self.name}"

    @property
    def primary(self) -> LocalNode:
        """The current primary, according to the sentinels."""
        _, port = send_command(self.sentinels[0], "SENTINEL", "GET-MASTER-ADDR-BY-NAME", self.name)
        return next(node for node in self.servers if node.port == int(port))

    def fail_over(self) -> None:
        """Start a manual failover: the sentinels promote a replica although the primary is healthy."""
        wait_until(self._begin_failover, "the sentinels know a replica to promote", self._limit)

    def _begin_failover(self) -> bool:
        try:
            send_command(self.sentinels[0], "SENTINEL", "FAILOVER", self.name)
        except ResponseError as error:  # a newly discovered replica takes a moment to become eligible
            if "NOGOODSLAVE" not in str(error) or len(self.servers) == 1:
                raise
            return False
        return True

    def __enter__(self) -> LocalSentinels:
        with ExitStack() as stack:
            servers = stack.enter_context(self.servers)
            first, *replicas = servers
            timeout = self._limit
            relays = []
            if self._lag:
                relays = connect_through_relays(first, replicas, stack, timeout)
            else:
                for replica in replicas:
                    send_command(replica, "REPLICAOF", first.host, first.port)
            wait_until(
                lambda: (
                    send_command(first, "INFO", "replication")["connected_slaves"] == len(replicas)
                    and all(
                        send_command(replica, "INFO", "replication")["master_link_status"] == "up"
                        for replica in replicas
                    )
                ),
                "the replicas follow the primary",
                timeout,
            )
            self.sentinels._settings = (
                f"sentinel monitor {self.name} {first.host} {first.port} {len(self.sentinels) // 2 + 1}\n"
                f"sentinel down-after-milliseconds {self.name} {int(self._down_after * 1000)}\n"
                f"sentinel failover-timeout {self.name} {int(max(2, 4 * self._down_after) * 1000)}\n"
            )
            stack.enter_context(self.sentinels)
            wait_until(self._is_discovery_complete, "the sentinels know all servers and one another", timeout)
            for relay in relays:  # only now, or the lag would slow down the start
                relay.lag = self._lag
            self._stack = stack.pop_all()
        return self

    def _is_discovery_complete(self) -> bool:
        """Return whether each sentinel has discovered all the other sentinels and all replicas."""
        for sentinel in self.sentinels:
            reply = send_command(sentinel, "SENTINEL", "MASTER", self.name)
            state = reply if isinstance(reply, dict) else dict(zip(reply[::2], reply[1::2], strict=True))
            if int(state["num-slaves"]) != len(self.servers) - 1:
                return False
            if int(state["num-other-sentinels"]) != len(self.sentinels) - 1:
                return False
        return True

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._stack.close()
