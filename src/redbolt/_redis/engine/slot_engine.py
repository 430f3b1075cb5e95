"""Engines for a cluster: each key has a slot, and each slot belongs to one of the cluster's primaries.

Locks with the same slot share a `SlotEngine`. It has no connections of its own, but uses the engine of the
primary, which all slots of that primary share. When a slot moves, the `SlotEngine` switches to the new
primary's engine. It retries requests that fail with MOVED, ASK, TRYAGAIN or CLUSTERDOWN, within the request's
timeout. Callers retry only acquire attempts, so other requests wait longer for a migrating slot.
"""

from __future__ import annotations

import re
import weakref
from collections.abc import Iterator
from typing import Any, Final

from redbolt._base.background import start_helper_thread
from redbolt._base.clock import now_ns, sleep_until
from redbolt._redis.clients.cluster import UNKNOWN_HOST_MARKERS
from redbolt._redis.clients.node import Node
from redbolt._redis.engine.contract import Engine, Renewal, Votes, WakeEvent
from redbolt._redis.engine.drivers import Request
from redbolt._redis.engine.outcomes import met_failover
from redbolt._redis.engine.settings import AttemptSettings, Grant, Settings
from redbolt._redis.engine.slot_renewal import SlotRenewal
from redbolt._redis.engine.split_requests import needs_split, split_request
from redbolt._redis.engine.topology import Address, EngineFactory, Topology
from redbolt._redis.protocol.commands import CLUSTER_COMMANDS, COMMANDS, QUEUE_JOIN, RELEASE, Command
from redbolt._redis.protocol.quorum import FAULT, UNDECIDED
from redbolt._redis.protocol.server_errors import REDIRECTION, SLOT_MIGRATION_TIMEOUT_NS
from redbolt._redis.protocol.timeouts import EncodedTimeout, max_timeout_ns
from redbolt.errors import is_setup_fault

__all__ = ["UNDO_POLL_NS", "SlotEngine", "awaits_undo", "retry_timeout_ns", "undo_after_failover"]

_BACKOFF_NS: Final = 20_000_000  # the retry backoff while the cluster cannot serve a slot
UNDO_POLL_NS: Final = 2_000_000
# The minimum interval between slot map refreshes caused by faults.
_MIN_REFRESH_INTERVAL_NS: Final = 100_000_000
# How long a server may take to delete a token whose slot is migrating.
_UNDO_TIMEOUT_NS: Final = 1_000_000_000


def awaits_undo(engine: Engine, attempt: tuple[Any, ...]) -> bool:
    """Return whether the cleanup of an earlier attempt could still delete this attempt's token."""
    return attempt[1] is not None and engine.pending(attempt[1])


def retry_timeout_ns(attempt: tuple[Any, ...]) -> int:
    """Return how long to retry this attempt. Joining the waiter queue is optional, so it is not retried."""
    settings: AttemptSettings = attempt[2]
    return 0 if settings.command is QUEUE_JOIN else settings.node_timeout_ns


def undo_after_failover(engine: Engine, votes: Votes, attempt: tuple[Any, ...]) -> Request | None:
    """Return the delete for an attempt whose primary was replaced during the wait for its replicas.

    The new primary may have the token, and the engine's own undo does not follow a redirection.
    """
    if not met_failover(votes):
        return None
    key, _, settings, *rest = attempt
    delete = COMMANDS[settings.command.undo]
    extra = rest[0] if rest else ()
    arguments = (votes.token, *extra)[: delete.argument_count - 1]
    return Request(engine.votes(), delete, key, arguments, 1, settings.node_timeout_ns)


class SlotEngine:
    """The engine for the keys of one slot; see `redbolt._redis.engine.Engine`.

    Attributes:
        inner: the engine of the server that has the slot now.
        renewals: the renewals of the leases in this slot.
    """

    def __init__(self, cluster: Topology, slot: int, kind: str, make_engine: EngineFactory) -> None:
        self._kind = kind
        self.nodes: tuple[Node, ...] = (cluster.node,)
        self.slot = slot
        self._cluster = cluster
        self._make_engine = make_engine
        self._shard = cluster.shard_of(slot)
        self._moved_ns = 0  # when the slot was last found on another server
        self._migration_target: Engine | None = (
            None  # the destination server's engine during a migration, if known
        )
        self.renewals: weakref.WeakSet[SlotRenewal] = weakref.WeakSet()
        self.inner = make_engine(self._shard.node)

    def for_key(self, key: bytes) -> SlotEngine:
        """Return the engine for another key of the same cluster."""
        engine: SlotEngine = self._cluster.engine(key, self._kind, self._make_engine)
        return engine

    # ---- redirections ----

    def reroute(self) -> None:
        """Switch this engine and its renewals to the server that now owns the slot."""
        shard = self._cluster.shard_of(self.slot)
        if shard is not self._shard:
            self.inner = self._make_engine(shard.node)
            self._moved_ns = now_ns()
            self._shard = shard
            self._migration_target = None
            for renewal in list(self.renewals):
                renewal.reroute()

    def next_retry(
        self, votes: Votes, started_ns: int, timeout_ns: int, migration_wait_ns: int = 0
    ) -> tuple[Engine, int] | None:
        """Return the engine and the backoff in ns for retrying a request that reached no quorum, or None if
        it should not be retried. ``migration_wait_ns`` extends the timeout while the slot is migrating.
        """
        if votes.verdict != UNDECIDED:
            return None
        votes.blocking_command = b""
        until_ns = started_ns + timeout_ns
        [(vote, text)] = votes.outcomes()
        found = re.search(REDIRECTION, text) if vote == FAULT else None
        if found is None:
            is_unsent = vote == FAULT and not votes.maybe_written and not is_setup_fault(text)
            # The slot may also have moved between the choice of the server and the start of the request.
            has_moved = self._moved_ns + _MIN_REFRESH_INTERVAL_NS >= votes.started_ns
            may_be_gone = is_unsent and (self._request_refresh() or has_moved)
            return (self.inner, _BACKOFF_NS) if may_be_gone and now_ns() < until_ns else None
        error_code, slot, address = found.groups()
        target = None
        backoff_ns = _BACKOFF_NS
        if error_code == "CLUSTERDOWN":  # a server that was removed from the cluster also sends this error
            self._request_refresh()
        elif error_code == "TRYAGAIN":
            self._migration_target = self._migration_target or self.inner
        if address is not None:
            # Allow the maximum adaptive timeout, because connecting alone may have used up the minimum.
            until_ns = started_ns + max_timeout_ns(timeout_ns)
            host, _, port = address.rpartition(":")
            host = host.strip("[]")
            target_address = self._remap_address(
                self._shard.address[0] if host in UNKNOWN_HOST_MARKERS else host, int(port)
            )
            if error_code != "MOVED":
                target = self._migration_target = self._make_engine(
                    self._cluster.shard_at(target_address).node
                )
            elif self._cluster.redirect(int(slot), target_address):
                backoff_ns = 0
            else:
                self._request_refresh()
        if now_ns() >= until_ns + (0 if error_code == "CLUSTERDOWN" else migration_wait_ns):
            return None
        votes.sends_asking = error_code == "ASK"  # type: ignore[attr-defined]
        if target is not None:
            return target, 0
        return self.inner, backoff_ns

    def _request_refresh(self) -> bool:
        """Refresh the slot map in the background. Return False if it has only just been refreshed."""
        if now_ns() < self._cluster.refreshed_ns + _MIN_REFRESH_INTERVAL_NS:
            return False
        self.inner.refresh_addresses()
        return True

    def _remap_address(self, host: str, port: int) -> Address:
        remap = getattr(self._cluster.node.discovery, "remap", None)
        return (host, port) if remap is None else remap((host, port))

    def retry_request(self, request: Request, migration_wait_ns: int = SLOT_MIGRATION_TIMEOUT_NS) -> None:
        """Retry a request that reached no quorum, by following redirections or splitting it by key."""
        retries = self._retries(request.votes, request.node_timeout_ns, migration_wait_ns)
        while not needs_split(request):
            if (engine := next(retries, None)) is None:
                return
            engine.request(*request)
        for part in split_request(request):
            self.request(*part)

    def _retries(self, votes: Votes, timeout_ns: int, migration_wait_ns: int = 0) -> Iterator[Engine]:
        started_ns = votes.started_ns
        while (step := self.next_retry(votes, started_ns, timeout_ns, migration_wait_ns)) is not None:
            engine, backoff_ns = step
            if backoff_ns:
                sleep_until(now_ns() + backoff_ns)
                engine = self.inner
            yield engine

    # ---- Engine interface ----

    def __getattr__(self, name: str) -> Any:
        """Delegate everything that does not depend on the slot to the server's engine."""
        return getattr(object.__getattribute__(self, "inner"), name)

    def votes(self, commands: bytes = b"", count: int = 0) -> Votes:
        return self.inner.votes(commands, count)

    def attempt(
        self,
        votes: Votes,
        key: bytes,
        token: bytes | None,
        settings: AttemptSettings,
        extra: tuple[bytes, ...] = (),
        nodes: int = -1,
    ) -> bool:
        arguments = key, token, settings, extra, nodes
        if self.inner.attempt(votes, *arguments):
            return True
        for engine in self._retries(votes, retry_timeout_ns(arguments)):  # follow any redirections
            if awaits_undo(engine, arguments):
                sleep_until(now_ns() + UNDO_POLL_NS)
            elif engine.attempt(votes, *arguments):
                return True
        if (undo := undo_after_failover(self, votes, arguments)) is not None:
            self.request(*undo)
        return False

    def request(
        self,
        votes: Votes,
        command: Command,
        key: bytes,
        args: tuple[bytes, ...],
        quorum: int,
        node_timeout_ns: EncodedTimeout,
        maybe_written: int = -1,
    ) -> None:
        command = CLUSTER_COMMANDS.get(command.index, command)
        arguments = command, key, args, quorum, node_timeout_ns, maybe_written
        self.inner.request(votes, *arguments)
        if votes.verdict == UNDECIDED:
            self.retry_request(Request(votes, *arguments))

    def undo(
        self,
        key: bytes,
        token: bytes,
        maybe_written: int = -1,
        command: Command = RELEASE,
        extra: tuple[bytes, ...] = (),
    ) -> None:
        command = CLUSTER_COMMANDS.get(command.index, command)
        self.inner.undo(key, token, maybe_written, command, extra)
        self.undo_on_target(key, token, maybe_written, command, extra)

    def undo_on_target(
        self,
        key: bytes,
        token: bytes,
        maybe_written: int = -1,
        command: Command = RELEASE,
        extra: tuple[bytes, ...] = (),
    ) -> None:
        """Also delete the token on the server to which the slot is migrating. `Engine.undo` cannot follow
        redirections, so a helper thread sends the delete.
        """
        target = self._migration_target
        if target is None or not maybe_written & 1:
            return
        votes = self.votes()
        delete = COMMANDS[command.undo]
        args = (token, *extra)[: delete.argument_count - 1]
        votes.sends_asking = True  # type: ignore[attr-defined]

        def send() -> None:
            target.request(votes, delete, key, args, 1, _UNDO_TIMEOUT_NS)
            self.retry_request(Request(votes, delete, key, args, 1, _UNDO_TIMEOUT_NS))

        try:
            start_helper_thread(send, "redbolt-cluster")
        except RuntimeError:  # no thread can be started, so leave the key to expire
            pass

    def post(self, command: Command, key: bytes, args: tuple[bytes, ...], maybe_written: int = -1) -> None:
        self.inner.post(CLUSTER_COMMANDS.get(command.index, command), key, args, maybe_written)

    def pending(self, token: bytes) -> bool:
        target = self._migration_target  # it gets the commands that were answered with ASK
        return self.inner.pending(token) or (target is not None and target.pending(token))

    def renew(
        self,
        key: bytes,
        token: bytes,
        settings: Settings,
        grant: Grant,
        until_ns: int,
        wake_event: WakeEvent | None = None,
    ) -> Renewal:
        if settings.renew is not None:
            settings = settings._replace(renew=CLUSTER_COMMANDS.get(settings.renew.index, settings.renew))
        renewal = SlotRenewal(self, key, token, settings, until_ns, wake_event)
        renewal.begin(grant)
        self.renewals.add(renewal)
        return renewal

    def unavailable(self) -> int:
        return self.inner.unavailable()

    def close(self) -> None:
        """Do nothing: the engines of the servers are closed separately."""

    disconnect = close
