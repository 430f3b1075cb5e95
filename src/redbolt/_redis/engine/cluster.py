"""The slot map of a Redis Cluster. When a slot moves, its engines and renewals switch to the new server."""

from __future__ import annotations

import weakref
from collections import Counter
from itertools import count
from typing import Final

from redis.crc import key_slot

from redbolt._base import process
from redbolt._base.background import BackgroundThread, shared_rlock
from redbolt._base.clock import now_ns, sleep_until, wake_sleepers
from redbolt._base.log import ErrorGuard
from redbolt._redis.clients.cluster import SLOTS, ShardInfo, fetch_slot_map, is_dns_name
from redbolt._redis.clients.discovery import log_new_primary
from redbolt._redis.clients.node import Node
from redbolt._redis.engine.registry import engines, on_close
from redbolt._redis.engine.slot_engine import SlotEngine
from redbolt._redis.engine.slot_renewal import SlotRenewal
from redbolt._redis.engine.topology import Address, EngineFactory, Shard

__all__ = ["Cluster", "cluster_of"]

_CHECKS_PER_LEASE: Final = 20  # how many times per lease period to check for failed renewals
_JOIN_TIMEOUT_S: Final = 0.2  # timeout for joining the renewal thread


class Cluster:
    """This process's view of one cluster."""

    def __init__(self, node: Node) -> None:
        """Create the view from ``node``, which has the seed addresses and the credentials for all servers."""
        self.node = node
        self._lock = shared_rlock()
        self._fetch_lock = shared_rlock()  # held while fetching the slot map, which may be slow
        self._renewal_thread: BackgroundThread | None = None
        self._fetched_ns = 0  # when the last successful slot map query started
        self.refreshed_ns = 0  # when the last refresh ended, successfully or not
        self._seeds: list[Address] = [*getattr(node.discovery, "addresses", ())]
        self._seed_host_names = [seed for seed in self._seeds if is_dns_name(seed)]
        # An unknown primary that a MOVED reply has named since the slot map was last fetched.
        self._unknown_primary: Address | None = None
        self._server_ids: frozenset[bytes | str] = frozenset()  # the server IDs in the latest slot map
        self._shard_numbers = count()
        self._shards = [Shard(self, next(self._shard_numbers), self._seeds[0])]
        # Until the slot map is known, all requests go to the first seed, which redirects them.
        self._by_slot = self._shards * SLOTS
        self._engines: weakref.WeakValueDictionary[tuple[int, str], SlotEngine] = (
            weakref.WeakValueDictionary()
        )

    def after_fork(self) -> None:
        """Discard the parent's threads and any mutexes that they may hold."""
        self.replace_mutexes()
        self._renewal_thread = None

    def replace_mutexes(self) -> None:
        """Recreate the mutexes to match the current thread type (OS threads or greenlets)."""
        self._lock = shared_rlock()
        self._fetch_lock = shared_rlock()

    def close(self) -> None:
        """Stop renewing leases, because the per-server engines are ending their renewals too."""
        with self._lock:
            thread, self._renewal_thread = self._renewal_thread, None
            for engine in list(self._engines.values()):
                engine.renewals.clear()
        wake_sleepers()
        if thread is not None:
            thread.join(_JOIN_TIMEOUT_S)

    def engine(self, key: bytes, kind: str, make_engine: EngineFactory) -> SlotEngine:
        """Return the engine for a key's slot. ``make_engine`` returns the engine for a single server."""
        slot = key_slot(key)
        if (found := self._engines.get((slot, kind))) is not None:
            return found
        # Without the mutex, `_reroute_engines` could miss the new engine and leave it on the old server.
        with self._lock:
            return self._engines.setdefault((slot, kind), SlotEngine(self, slot, kind, make_engine))

    def shard_of(self, slot: int) -> Shard:
        """Return the shard that owns a slot."""
        return self._by_slot[slot]

    def shard_at(self, address: Address) -> Shard:
        """Return the shard whose primary has this address, creating the shard if it is unknown."""
        with self._lock:
            for shard in self._shards:
                if shard.address == address:
                    return shard
            shard = Shard(self, next(self._shard_numbers), address)
            self._shards.append(shard)
            return shard

    def redirect(self, slot: int, address: Address) -> bool:
        """Handle a MOVED reply. Return False if the address is not a known primary.

        An unknown primary may belong to a new shard, or may have taken over an existing shard in a failover.
        Only `refresh` can tell these cases apart.
        """
        if all(shard.address != address for shard in self._shards):
            self._unknown_primary = address
            return False
        self.assign_slot(slot, address)
        return True

    def assign_slot(self, slot: int, address: Address) -> None:
        """Record that a slot belongs to the primary at this address."""
        shard = self.shard_at(address)
        if self._by_slot[slot] is not shard:
            self._by_slot[slot] = shard
            self._reroute_engines()

    def refresh(self, suspect: Address | None = None) -> None:
        """Ask the cluster which server has which slots, unless another thread has done so meanwhile. Blocks.

        Args:
            suspect: the address of a server that may not answer. It is asked last.

        Raises:
            LookupError: no server answers.
        """
        try:
            self._fetch_slot_map(suspect)
            self._reroute_engines()
        finally:
            self.refreshed_ns = now_ns()

    def _fetch_slot_map(self, suspect: Address | None) -> None:
        requested_ns = now_ns()
        with self._fetch_lock:
            if self._fetched_ns <= requested_ns:
                started_ns = now_ns()
                self._apply_slot_map(
                    fetch_slot_map(self.node, self._addresses_to_query(), suspect, self._handle_seed_reply)
                )
                self._fetched_ns = started_ns

    def _addresses_to_query(self) -> list[Address]:
        """Return the addresses to query, in order. Seed host names come before the known servers, because
        they may now resolve to another cluster.
        """
        unknown_primary, self._unknown_primary = self._unknown_primary, None
        first = [] if unknown_primary is None else [unknown_primary]
        shards = [*self._shards]
        primaries = [shard.address for shard in shards]
        others = [address for shard in shards for address in shard.servers]
        return [*dict.fromkeys([*first, *self._seed_host_names, *primaries, *others, *self._seeds])]

    def _handle_seed_reply(self, queried: Address, groups: list[ShardInfo]) -> None:
        """Adopt the slot map from a seed host name if that name now points to a different cluster. This
        overrides an earlier reply from a known server.
        """
        if queried not in self._seed_host_names:
            return
        with self._fetch_lock:
            if not self._server_ids or any(group.ids & self._server_ids for group in groups):
                return
            self._apply_slot_map(groups)
        self._reroute_engines()

    def _apply_slot_map(self, groups: list[ShardInfo]) -> None:
        """Update the slot map. If a shard's primary has changed, its engines replace their connections."""
        switched: dict[Shard, Address | None] = {}  # each with its old primary, unless that was only a seed
        with self._lock:
            self._server_ids = frozenset().union(*[group.ids for group in groups])
            matches = self._match_shards(groups)
            for group in groups:
                shard = matches.get(group) or self.shard_at(group.primary)
                if shard.address != group.primary:
                    switched[shard] = shard.address if shard.was_reported else None
                shard.update(group.primary, group.servers)
                for first, last in group.slots:
                    self._by_slot[first : last + 1] = [shard] * (last - first + 1)
            # Forget shards that no longer own slots. Their servers may rejoin as replicas, and later become
            # the primary of another shard.
            serving = set(self._by_slot)
            self._shards = [shard for shard in self._shards if shard in serving or not shard.was_reported]
        for engine in engines():
            if (discovery := engine.nodes[0].discovery) in switched and engine.in_use:
                engine.note_move(discovery, switched[discovery] is not None)
        for shard, old in switched.items():
            if old is not None:
                log_new_primary(self.node.address, [old], [shard.address])

    def _match_shards(self, groups: list[ShardInfo]) -> dict[ShardInfo, Shard]:
        """Match each group to an existing shard: by its primary, or else by the slots they have in common.

        The engine of a shard keeps the deletes that it could not deliver, and sends them ahead of later
        requests. So a shard must outlast a failover, even to a server that was not known as its replica.
        """
        by_address = {shard.address: shard for shard in self._shards}
        found = {group: by_address[group.primary] for group in groups if group.primary in by_address}
        in_use = {engine.slot for engine in list(self._engines.values())}
        overlaps: dict[tuple[ShardInfo, Shard], tuple[int, int]] = {}
        for group in groups:
            if group not in found:
                slots = [slot for first, last in group.slots for slot in range(first, last + 1)]
                used = Counter(self._by_slot[slot] for slot in in_use.intersection(slots))
                for shard, common in Counter(self._by_slot[slot] for slot in slots).items():
                    overlaps[group, shard] = used[shard], common
        for group, shard in sorted(overlaps, key=overlaps.__getitem__, reverse=True):
            if group not in found and shard not in found.values():
                found[group] = shard
        return found

    def _reroute_engines(self) -> None:
        """Switch the engines of moved slots to their new servers, and keep their leases renewed."""
        # Without the mutex, concurrent calls could leave an engine on the old server or renew a lease twice.
        with self._lock:
            for engine in list(self._engines.values()):
                engine.reroute()
            if self._renewal_thread is None and self._renewals():
                self._start_renewing()

    def _start_renewing(self) -> None:
        thread: BackgroundThread = BackgroundThread(lambda: self._renew_migrating(thread), "redbolt-cluster")
        try:
            self._renewal_thread = thread
            thread.start()
        except BaseException:
            self._renewal_thread = None
            raise

    def _renewals(self) -> list[SlotRenewal]:
        engines = list(self._engines.values())
        return [each for engine in engines for each in list(engine.renewals) if not each.is_stopped]

    def _renew_migrating(self, thread: BackgroundThread) -> None:
        """Renew leases whose keys are migrating between servers, which the watchdog cannot do. This continues
        until no renewal has failed for a whole lease.
        """
        failed_ns = now_ns()
        error_guard = ErrorGuard("the renewal thread for migrating cluster slots")
        while self._renewal_thread is thread:
            renewals = self._renewals()
            for renewal in renewals:
                if renewal.has_new_failure():
                    failed_ns = now_ns()
                    with error_guard:
                        renewal.renew_inline()
            lengths_ns = [renewal.length_ms * 1_000_000 for renewal in renewals]
            with self._lock:
                if not renewals or now_ns() > failed_ns + max(lengths_ns):
                    if self._renewal_thread is thread:
                        self._renewal_thread = None
                    return
            sleep_until(
                now_ns() + min(lengths_ns) // _CHECKS_PER_LEASE,
                unless=lambda: self._renewal_thread is not thread,
            )


# A cluster stays in this cache only as long as a `SlotEngine` refers to it.
_clusters: weakref.WeakValueDictionary[Node, Cluster] = weakref.WeakValueDictionary()


def cluster_of(node: Node) -> Cluster:
    """Return this process's `Cluster` for the node, creating it if necessary."""
    return _clusters.get(node) or _clusters.setdefault(node, Cluster(node))


def _after_fork() -> None:
    for cluster in list(_clusters.values()):
        cluster.after_fork()


def _after_patch() -> None:
    for cluster in list(_clusters.values()):
        cluster.replace_mutexes()


def _close() -> None:
    for cluster in list(_clusters.values()):
        cluster.close()


process.on_fork(_after_fork)
process.on_patch(_after_patch)
on_close(_close)
