"""Engines for a cluster: each key has a slot, and each slot belongs to one of the cluster's primaries.

Locks with the same slot share a `SlotEngine`. It has no connections of its own, but uses the engine of the
primary, which all slots of that primary share. When a slot moves, the `SlotEngine` goes on with another one.
It repeats what a server has refused with MOVED, ASK, TRYAGAIN or CLUSTERDOWN, within the time limit of the
request. A round, unlike an attempt, has no caller that repeats it, so it waits longer for a moving slot.
"""

from __future__ import annotations

import re
import threading
import weakref
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any, Final, TypeAlias

from redis.crc import key_slot

from redbolt._base import process
from redbolt._base.clock import now_ns, sleep_until, wake_sleepers
from redbolt._clients.cluster import SLOTS, UNKNOWN_HOST, Group, read_slots
from redbolt._clients.host_lists import listed
from redbolt._engine.choice import on_close
from redbolt._engine.contract import (
    Engine,
    KeyTracker,
    LoopAdapter,
    LoopConnections,
    Renewal,
    Votes,
    WakeEvent,
)
from redbolt._redis.commands import ACQUIRE, COMMANDS, EXTEND, IN_CLUSTER, QUEUE_JOIN, RELEASE, Command
from redbolt._redis.quorum import FAULT, GRANTED, UNDECIDED, validity_end_ns
from redbolt._redis.server_errors import MOVE_NS, REDIRECTION, is_setup_fault
from redbolt._redis.timeouts import longest_ns
from redbolt.node import Node

__all__ = ["UNDO_PAUSE_NS", "Cluster", "Shard", "SlotEngine", "awaits_undo", "cluster_of", "patience_ns"]

Address: TypeAlias = tuple[str, int]
MakeEngine: TypeAlias = Callable[[Node], Engine]

_CHECKS: Final = 20  # how often renewals are looked at in the time of a lease
_PAUSE_NS: Final = 20_000_000  # between two tries while the cluster cannot serve a slot
UNDO_PAUSE_NS: Final = 2_000_000
_FRESH_NS: Final = 100_000_000  # faults do not make it ask for the slots more often
_UNDO_NS: Final = 1_000_000_000  # how long a server may take to delete a token whose slot is on its way


def awaits_undo(engine: Engine, attempt: tuple[Any, ...]) -> bool:
    """Whether the undo of an earlier try could still delete the token that this attempt would write."""
    return attempt[1] is not None and engine.pending(attempt[1])


def patience_ns(attempt: tuple[Any, ...]) -> int:
    """For how long an attempt with these arguments is repeated. A waiter can do without the queue."""
    limit_ns: int = attempt[5]
    return min(limit_ns, _FRESH_NS) if QUEUE_JOIN in attempt[6:7] else limit_ns


class Shard:
    """The servers that share some slots. The primary among them is found by `Cluster.refresh`; see
    `redbolt._clients.discovery.Discovery`.

    Attributes:
        address: that of the primary.
        servers: the addresses of all.
        node: the primary, for an engine.
    """

    is_cluster = False

    def __init__(self, cluster: Cluster, number: int, address: Address) -> None:
        self._cluster = cluster
        self.identity = f"{cluster.node.address} #{number}", 0
        self.address = address
        self.servers = frozenset((address,))
        self.node = replace(cluster.node, host=address[0], port=address[1], discovery=self)

    def __reduce__(self) -> Any:
        raise TypeError("a part of a cluster belongs to its process")

    @property
    def label(self) -> str:
        """The address of the primary."""
        return listed([self.address])

    def find(self) -> Address:
        """Ask the cluster for the address of the primary."""
        self._cluster.refresh(self.address)
        return self.address


class Cluster:
    """What this process knows of one cluster."""

    def __init__(self, node: Node) -> None:
        """``node``: the cluster, with its seeds and the login for all servers."""
        self.node = node
        self._lock = threading.RLock()
        self._asking = threading.RLock()  # while the servers are asked, which may take long
        self._renewing: threading.Thread | None = None
        self._read_ns = 0  # when the slots were last asked for
        self.refreshed_ns = 0  # when that last ended, with or without an answer
        self._seeds: list[Address] = [*getattr(node.discovery, "addresses", ())]
        self._shards = [Shard(self, 0, self._seeds[0])]
        self._by_slot = self._shards * SLOTS  # until they are known, the first server will name the right one
        self._engines: weakref.WeakValueDictionary[tuple[int, str], SlotEngine] = (
            weakref.WeakValueDictionary()
        )

    def after_fork(self) -> None:
        """Forget the threads of the parent, and locks that they may hold."""
        self._lock = threading.RLock()
        self._asking = threading.RLock()
        self._renewing = None

    def close(self) -> None:
        """Stop looking after leases, since the engines of the servers end their renewals."""
        with self._lock:
            self._renewing = None
            for engine in list(self._engines.values()):
                engine.renewals.clear()
        wake_sleepers()

    def engine(self, key: bytes, kind: str, make: MakeEngine) -> SlotEngine:
        """The engine for a key. ``make`` returns that of a server."""
        slot = key_slot(key)
        found = self._engines.get((slot, kind))
        return found or self._engines.setdefault((slot, kind), SlotEngine(self, slot, kind, make))

    def shard_of(self, slot: int) -> Shard:
        """The servers that have a slot."""
        return self._by_slot[slot]

    def shard_at(self, address: Address) -> Shard:
        """The servers to which an address belongs. A new one if it is unknown."""
        with self._lock:
            for shard in self._shards:
                if shard.address == address:
                    return shard
            shard = Shard(self, len(self._shards), address)
            self._shards.append(shard)
            return shard

    def learn(self, slot: int, address: Address) -> None:
        """A server has said that a slot belongs to the primary at this address."""
        shard = self.shard_at(address)
        if self._by_slot[slot] is not shard:
            self._by_slot[slot] = shard
            self._follow()

    def refresh(self, doubtful: Address | None = None) -> None:
        """Ask the cluster which server has which slots, unless another thread has done so meanwhile. Blocks.

        Args:
            doubtful: the address of a server that may not answer. It is asked last.

        Raises:
            LookupError: no server answers.
        """
        try:
            self._read(doubtful)
            self._follow()
        finally:
            self.refreshed_ns = now_ns()

    def _read(self, doubtful: Address | None) -> None:
        asked_ns = now_ns()
        with self._asking:
            if self._read_ns <= asked_ns:
                started_ns, shards = now_ns(), [*self._shards]
                known = [shard.address for shard in shards]
                others = [address for shard in shards for address in shard.servers]
                addresses = dict.fromkeys([*known, *others, *self._seeds])
                groups = read_slots(self.node, sorted(addresses, key=lambda address: address == doubtful))
                with self._lock:
                    self._take(groups)
                self._read_ns = started_ns

    def _take(self, groups: list[Group]) -> None:
        left = list(self._shards)
        for group in sorted(groups, key=lambda group: all(shard.address != group.primary for shard in left)):
            # After a failover the primary is a server that was a replica before.
            same = [shard for shard in left if shard.address == group.primary]
            same = same or [shard for shard in left if shard.servers & group.servers]
            shard = same[0] if same else self.shard_at(group.primary)
            if same:
                left.remove(shard)
            shard.address, shard.servers = group.primary, group.servers
            for first, last in group.slots:
                self._by_slot[first : last + 1] = [shard] * (last - first + 1)

    def _follow(self) -> None:
        """Have the engines of slots that have moved go on with another server. Look after their leases."""
        with self._lock:  # two threads at once could leave an engine on the older server, or renew twice
            for engine in list(self._engines.values()):
                engine.follow()
            if self._renewing is None and self._renewals():
                self._renewing = threading.Thread(
                    target=self._renew_moving, name="redbolt-cluster", daemon=True
                )
                self._renewing.start()

    def _renewals(self) -> list[SlotRenewal]:
        engines = list(self._engines.values())
        return [each for engine in engines for each in list(engine.renewals) if not each._is_stopped]

    def _renew_moving(self) -> None:
        """Renew leases whose keys are on their way from one server to another: the agent cannot. This goes on
        until no renewal has failed for a whole lease.
        """
        failed_ns, thread = now_ns(), threading.current_thread()
        while self._renewing is thread:
            renewals = self._renewals()
            for renewal in renewals:
                if renewal.is_stuck():
                    failed_ns = now_ns()
                    renewal.renew_here()
            lengths_ns = [renewal.length_ms * 1_000_000 for renewal in renewals]
            with self._lock:
                if not renewals or now_ns() > failed_ns + max(lengths_ns):
                    if self._renewing is thread:
                        self._renewing = None
                    return
            sleep_until(now_ns() + min(lengths_ns) // _CHECKS, unless=lambda: self._renewing is not thread)


class SlotEngine(Engine):
    """The engine for the keys of one slot; see `redbolt._engine.Engine`.

    Attributes:
        inner: the engine of the server that has the slot now.
        renewals: those of the leases in this slot.
    """

    def __init__(self, cluster: Cluster, slot: int, kind: str, make: MakeEngine) -> None:
        self.kind = kind
        self.nodes = (cluster.node,)
        self.slot = slot
        self._cluster = cluster
        self._make = make
        self._shard = cluster.shard_of(slot)
        self._moved_ns = 0  # when the slot was last found on another server
        self._target: Engine | None = None  # while the slot moves: that of the new server, if it is known
        self.renewals: weakref.WeakSet[SlotRenewal] = weakref.WeakSet()
        self.inner = make(self._shard.node)

    def for_key(self, key: bytes) -> SlotEngine:
        """The engine for another key of the same cluster."""
        return self._cluster.engine(key, self.kind, self._make)

    def has(self, key: bytes) -> bool:
        """Whether a key is in this slot."""
        return key_slot(key) == self.slot

    # ---- redirections ----

    def follow(self) -> None:
        """Use the server that has the slot now, also for renewals."""
        shard = self._cluster.shard_of(self.slot)
        if shard is not self._shard:
            self.inner = self._make(shard.node)
            self._shard, self._moved_ns, self._target = shard, now_ns(), None
            for renewal in list(self.renewals):
                renewal.follow()

    def next_try(
        self, votes: Votes, started_ns: int, limit_ns: int, move_ns: int = 0
    ) -> tuple[Engine, int] | None:
        """Where to repeat a request that found no quorum, and after what pause in ns. None: it is not to be
        repeated. ``move_ns`` extends the limit while the slot moves.
        """
        if votes.verdict != UNDECIDED:
            return None
        until_ns = started_ns + limit_ns
        [(vote, text)] = votes.outcomes()
        found = re.search(REDIRECTION, text) if vote == FAULT else None
        if found is None:
            is_unsent = vote == FAULT and not votes.maybe_written and not is_setup_fault(text)
            may_be_gone = is_unsent and (self._doubt() or self._moved_ns >= votes.started_ns)
            return (self.inner, _PAUSE_NS) if may_be_gone and now_ns() < until_ns else None
        what, slot, address = found.groups()
        target = None
        if what == "CLUSTERDOWN":  # also what a server says that was removed from the cluster
            self._doubt()
        elif what == "TRYAGAIN":
            self._target = self._target or self.inner
        if address is not None:
            until_ns = started_ns + longest_ns(limit_ns)  # connecting may have used up the lower bound
            host, _, port = address.rpartition(":")
            host = host.strip("[]")
            place = self._place(self._shard.address[0] if host in UNKNOWN_HOST else host, int(port))
            if what == "MOVED":
                self._cluster.learn(int(slot), place)
            else:
                target = self._target = self._make(self._cluster.shard_at(place).node)
        if now_ns() >= until_ns + (0 if what == "CLUSTERDOWN" else move_ns):
            return None
        votes.asking = what == "ASK"  # type: ignore[attr-defined]
        if target is not None:
            return target, 0
        return self.inner, 0 if what == "MOVED" else _PAUSE_NS

    def _doubt(self) -> bool:
        """Ask for the slots in the background. False if that was done just now."""
        if now_ns() < self._cluster.refreshed_ns + _FRESH_NS:
            return False
        self.inner.look_up()
        return True

    def _place(self, host: str, port: int) -> Address:
        remap = getattr(self._cluster.node.discovery, "remap", None)
        return (host, port) if remap is None else remap((host, port))

    def attempt_again(self, votes: Votes, *arguments: Any) -> bool:
        """Repeat an attempt that found no quorum, if a server has said where it belongs."""
        for engine in self._tries(votes, patience_ns(arguments)):
            if awaits_undo(engine, arguments):
                sleep_until(now_ns() + UNDO_PAUSE_NS)
            elif engine.attempt(votes, *arguments):
                return True
        return False

    def round_again(self, votes: Votes, *arguments: Any, move_ns: int = MOVE_NS) -> None:
        """Repeat a round that found no quorum, if a server has said where it belongs."""
        for engine in self._tries(votes, arguments[4], move_ns):
            engine.round(votes, *arguments)

    def _tries(self, votes: Votes, limit_ns: int, move_ns: int = 0) -> Iterator[Engine]:
        started_ns = votes.started_ns
        while (step := self.next_try(votes, started_ns, limit_ns, move_ns)) is not None:
            engine, pause_ns = step
            if pause_ns:
                sleep_until(now_ns() + pause_ns)
                engine = self.inner
            yield engine

    # ---- as an engine ----

    @property
    def in_use(self) -> bool:
        return self.inner.in_use

    def votes(self, commands: bytes = b"", count: int = 0, least: int = 0) -> Votes:
        return self.inner.votes(commands, count, least)

    def attempt(
        self,
        votes: Votes,
        key: bytes,
        token: bytes | None,
        lease_ms: int,
        quorum: int,
        drift_ns: int,
        node_timeout_ns: int,
        command: Command = ACQUIRE,
        extra: tuple[bytes, ...] = (),
        nodes: int = -1,
    ) -> bool:
        arguments = key, token, lease_ms, quorum, drift_ns, node_timeout_ns, command, extra, nodes
        return self.inner.attempt(votes, *arguments) or self.attempt_again(votes, *arguments)

    def round(
        self,
        votes: Votes,
        command: Command,
        key: bytes,
        args: tuple[bytes, ...],
        quorum: int,
        node_timeout_ns: int,
        maybe_written: int = -1,
    ) -> None:
        command = IN_CLUSTER.get(command.index, command)
        arguments = command, key, args, quorum, node_timeout_ns, maybe_written
        self.inner.round(votes, *arguments)
        if votes.verdict == UNDECIDED:
            self.round_again(votes, *arguments)

    def undo(
        self,
        key: bytes,
        token: bytes,
        maybe_written: int = -1,
        command: Command = RELEASE,
        extra: tuple[bytes, ...] = (),
    ) -> None:
        command = IN_CLUSTER.get(command.index, command)
        self.inner.undo(key, token, maybe_written, command, extra)
        self.undo_on_its_way(key, token, maybe_written, command, extra)

    def undo_on_its_way(
        self,
        key: bytes,
        token: bytes,
        maybe_written: int = -1,
        command: Command = RELEASE,
        extra: tuple[bytes, ...] = (),
    ) -> None:
        """Undo an attempt also on the server to which the slot is on its way. The undo of an engine cannot
        follow redirections, so a thread sends it.
        """
        target = self._target
        if target is None or not maybe_written & 1:
            return
        votes, delete = self.votes(), COMMANDS[command.undo]
        args = (token, *extra)[: delete.argument_count - 1]
        votes.asking = True  # type: ignore[attr-defined]

        def send() -> None:
            target.round(votes, delete, key, args, 1, _UNDO_NS)
            self.round_again(votes, delete, key, args, 1, _UNDO_NS)

        try:
            threading.Thread(target=send, name="redbolt-cluster", daemon=True).start()
        except RuntimeError:  # no thread can be started: the key expires
            pass

    def post(self, command: Command, key: bytes, args: tuple[bytes, ...], maybe_written: int = -1) -> None:
        self.inner.post(IN_CLUSTER.get(command.index, command), key, args, maybe_written)

    def pending(self, token: bytes) -> bool:
        return self.inner.pending(token)

    def renew(
        self,
        key: bytes,
        token: bytes,
        maybe_written: int,
        lease_ms: int,
        quorum: int,
        drift_ns: int,
        node_timeout_ns: int,
        started_ns: int,
        valid_until_ns: int,
        until_ns: int,
        command: Command | None = EXTEND,
        restore: Command | None = ACQUIRE,
        wake_event: WakeEvent | None = None,
    ) -> Renewal:
        terms = lease_ms, quorum, drift_ns, node_timeout_ns
        renewal = SlotRenewal(self, key, token, terms, until_ns, (command, restore, wake_event))
        renewal.begin(maybe_written, started_ns, valid_until_ns)
        self.renewals.add(renewal)
        return renewal

    def look_up(self) -> None:
        self.inner.look_up()

    def wake_event(self) -> WakeEvent:
        return self.inner.wake_event()

    def unavailable(self) -> int:
        return self.inner.unavailable()

    def key_id(self, key: bytes) -> int:
        return self.inner.key_id(key)

    def key_tracker(self, tracking: bool = True) -> KeyTracker:
        return self.inner.key_tracker(tracking)

    def loop_connections(self, adapter: LoopAdapter, tracking: bool | None = None) -> LoopConnections:
        return self.inner.loop_connections(adapter, tracking)

    def close(self) -> None:
        """Do nothing: the engines of the servers are closed by themselves."""


class SlotRenewal:
    """The renewal of a lease, on the server that has its slot; see `redbolt._engine.Renewal`."""

    def __init__(
        self,
        engine: SlotEngine,
        key: bytes,
        token: bytes,
        terms: tuple[int, int, int, int],
        until_ns: int,
        rest: tuple[Command | None, Command | None, WakeEvent | None],
    ) -> None:
        self._engine = engine
        self._key = key
        self._token = token
        self._terms = terms
        self._until_ns = until_ns
        self._rest = rest
        self._surely_ns: int | None = None
        self._is_paused = self._is_stopped = False
        self._failures = 0  # of the renewal on this server, when `is_stuck` last looked
        self._inner: Renewal

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)

    def begin(self, maybe_written: int, started_ns: int, valid_until_ns: int) -> None:
        """Have the server's engine renew the lease."""
        self._inner = self._engine.inner.renew(
            self._key, self._token, maybe_written, *self._terms, started_ns, valid_until_ns, self._until_ns,
            *self._rest,
        )  # fmt: skip
        self._failures = 0

    def follow(self) -> None:
        """Go on with another server, which has the key by now."""
        before = self._inner
        if self._is_stopped or before.lost:
            return
        self.begin(before.maybe_written, before.started_ns, before.valid_until_ns)
        if self._surely_ns is not None:
            self._inner.doubt(self._surely_ns)
        if self._is_paused:
            self._inner.pause()
        before.stop()
        if self._is_stopped:  # meanwhile
            self._inner.stop()

    def is_stuck(self) -> bool:
        """Whether renewals have failed since the last look."""
        failures, self._failures = self._failures, self._inner.failed
        return self._failures > failures and not (self._is_stopped or self._is_paused or self._inner.lost)

    def renew_here(self) -> None:
        """Renew the lease in this thread."""
        length_ms, quorum, drift_ns, node_timeout_ns = self._terms
        command, votes = self._rest[0], self._engine.votes()
        if command is None:
            return
        arguments = command, self._key, (self._token, b"%d" % length_ms), quorum, node_timeout_ns
        self._engine.inner.round(votes, *arguments)
        self._engine.round_again(votes, *arguments, move_ns=0)  # other leases are due, too
        if votes.verdict == GRANTED and not self._is_stopped:
            valid_until_ns = validity_end_ns(votes.started_ns, length_ms, drift_ns)
            self._inner.note(votes.started_ns, length_ms, min(valid_until_ns, self._until_ns))

    def stop(self) -> None:
        """Stop renewing."""
        self._is_stopped = True
        self._inner.stop()

    def pause(self) -> None:
        """Begin no renewal until `resume`."""
        self._is_paused = True
        self._inner.pause()

    def resume(self) -> None:
        """Renew again."""
        self._is_paused = False
        self._inner.resume()

    def doubt(self, surely_ns: int) -> None:
        """Let no renewal be valid for longer than this."""
        self._surely_ns = surely_ns if self._surely_ns is None else min(surely_ns, self._surely_ns)
        self._inner.doubt(surely_ns)

    def bound(self, until_ns: int) -> None:
        """Let the lease be held until then."""
        self._until_ns = until_ns
        self._inner.bound(until_ns)


_clusters: dict[Node, Cluster] = {}


def cluster_of(node: Node) -> Cluster:
    """What this process knows of a cluster."""
    return _clusters.get(node) or _clusters.setdefault(node, Cluster(node))


def _after_fork() -> None:
    for cluster in _clusters.values():
        cluster.after_fork()


def _close() -> None:
    for cluster in list(_clusters.values()):
        cluster.close()


process.on_fork(_after_fork)
on_close(_close)
