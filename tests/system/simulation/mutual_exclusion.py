"""Scenario: clients use the same lock while nodes fail. These invariants must always hold:

-   Two leases of different holders are never valid at the same time.
-   While a lease is valid, a quorum of the nodes has its token (unless a node has lost its data).
-   While a lease is valid, no command deletes a confirmed copy of its token.
-   No client deletes or overwrites the key of another one.
-   After a release has begun, no command is sent that writes its token.
-   Calls end in time, and send a bounded number of commands.
-   After the faults every client can acquire the lock again, and at the end no key or connection is left.
    Only a write that outlasts its undo may leave a key; see `MutualExclusion.on_write`.

Every other run uses the worst case instead of random values: node clocks that run as fast as permitted,
holders that hold until the last instant, requests that arrive at once and replies that arrive at the last
moment, and other clients that try exactly when the keys expire.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any
from unittest import mock

from redbolt import LockError, NodesUnavailable
from redbolt._locks.redis.lease.lease import Lease
from redbolt._locks.redis.operations import unconfirmed
from redbolt._locks.redis.waiting import yielding
from redbolt._locks.redis.waiting.server_queue import Ticket
from redbolt._redis.clients.node import Node
from redbolt.asyncio import Lock, RedLock

from .commands import Commands
from .scenario import NODE_TIMEOUT, Outcome, Simulation
from .sockets import Socket
from .world import MS, Server, Violation

__all__ = ["MutualExclusion", "simulate_exclusion"]

NAME = b"name"
MAX_CLOCK_RATE = 1.0099  # a node's clock speed relative to the client's; just within the drift allowance
SLACK = 0.01  # seconds that a call may exceed its timeout: a round trip, and the engine's backoffs
MAX_COMMANDS = 60  # per call and node
MAX_WAITER_COMMANDS = 250  # per waiter, second and node: some retry after 50 ms at the latest


class MutualExclusion(Simulation):
    """The state of one run."""

    node_counts: Sequence[int] = range(1, 8)
    leases_ms = (200, 500, 1000, 2000)
    renewed_share = 0.3
    renewed_holds = (0.0, 2.0)  # minimum and maximum hold time of a renewed lock, in lease lengths

    confirms_release = True

    def __init__(self, seed: int, events: int, mutant: str | None = None) -> None:
        super().__init__(seed, events)
        rng = self.rng
        self.node_count = rng.choice(self.node_counts)
        self.quorum = self.node_count // 2 + 1
        self.lease_ms = rng.choice(self.leases_ms)
        # In some runs nodes lose their data, and the locks then use ``restart_grace``.
        self.loses_data = rng.random() < 0.3
        self.leases: list[Lease] = []
        self.released: dict[bytes, int] = {}
        self.late_writes: dict[bytes, str] = {}
        self.abandoned: set[bytes] = set()  # tokens whose holder was cancelled: their keys expire
        # Port and token of writes that outlasted their undo.
        self.writes_after_undo: set[tuple[int, bytes]] = set()
        self.handed_off: set[bytes] = set()  # tokens that a release has handed off unchanged
        self.asked_queue_ns: dict[object, int] = {}  # when each task last asked the server's queue
        self.calls = 0
        native = rng.random() < 0.7
        for number in range(self.node_count):
            rate = (
                MAX_CLOCK_RATE
                if self.is_worst_case
                else rng.choice((1 / MAX_CLOCK_RATE, 1.0, MAX_CLOCK_RATE))
            )
            server = Server(self.world, 20_000 + number, rate, native)
            server.grants_same_token = mutant == "own-key"
            server.on_write = self.on_write
            server.on_delete = self.on_delete
            self.set_normal_latency(server)
        self.begun_ns = self.world.now
        self.world.on_event = self.check_invariants

    # ---- invariants ----

    def check_invariants(self) -> None:
        """Check that there is only one holder, and that a quorum of nodes has its token."""
        valid = [lease for lease in self.leases if lease.held]
        if len(valid) != len(self.leases):
            self.leases = valid
        if len(valid) > 1:
            raise Violation(f"two hold it: {valid}")
        if valid and not self.loses_data:
            token = valid[0].token
            copies = sum(server.get(NAME) == token for server in self.world.servers.values())
            if copies < self.quorum:
                raise Violation(
                    f"{valid[0]} is valid, and only {copies} of {self.node_count} nodes know of it"
                )

    def on_write(self, peer: Socket | None, token: bytes, sent_ns: int) -> None:
        """Record a write of a token that was sent after the token's release, or that has outlasted its undo:
        a client may give up the undo and the connection when the lease would have ended.
        """
        if peer is not None and peer.given_up_ns >= sent_ns + self.lease_ms * MS:
            self.writes_after_undo.add((peer.port, token))
            self.seen["writes past their undo"] += 1

        released = self.released.get(token)
        if released is not None and sent_ns > released:
            self.late_writes[token] = (
                f"{token!r} was released at {released}, and a write of it was sent at {sent_ns}"
            )

    def on_delete(self, peer: Socket, value: Any) -> None:
        if self.loses_data:  # a write within the restart grace is acknowledged, but is undone on purpose
            return
        for lease in self.leases:
            if lease.value == value and lease.held:
                raise Violation(f"{lease} is valid, and a confirmed copy of its token is deleted")

    def record_grant(self, lease: Lease | None) -> None:
        """Record that a client has acquired the lock."""
        assert lease is not None
        self.seen["grants"] += 1
        if self.released.pop(lease.token, None) is not None:
            self.handed_off.add(lease.token)
        self.abandoned.add(lease.token)
        self.late_writes.pop(lease.token, None)
        self.leases.append(lease)
        self.digest.update(b"%d %b\n" % (self.world.now, lease.token))
        self.check_invariants()

    # ---- clients ----

    def lock(self, client: int, **options: Any) -> Lock:
        """Make a lock for a client. Its nodes differ from those of other clients in a timeout, so each client
        has its own engine.
        """
        nodes = [
            Node("127.0.0.1", port, connect_timeout=100.0 + client) for port in sorted(self.world.servers)
        ]
        grace = 2 * self.lease_ms / 1000 if self.loses_data else None
        options = {"engine": "pure", "node_timeout": NODE_TIMEOUT, "restart_grace": grace, **options}
        options["confirm_release"] = self.confirms_release
        if self.node_count == 1:
            return Lock(nodes[0], NAME, self.lease_ms / 1000, **options)
        return RedLock(nodes, NAME, self.lease_ms / 1000, **options)

    async def use(self, client: int, number: int) -> None:
        """Acquire and release the lock repeatedly with random options; cancel some cycles at random."""
        rng = self.rng
        token_number = 0
        while not self.is_stopping:
            lock = self.lock(client, renew=rng.random() < self.renewed_share, sleep=rng.choice((0.05, 0.2)))
            wait = rng.choice((0.0, 0.02, self.lease_ms / 500))
            token = None
            if rng.random() < 0.2:  # an explicit token, which may be used again
                token = f"{client} {number} {token_number}"
                if (
                    token.encode() not in self.abandoned - self.handed_off
                ):  # otherwise reuse the token of a cancelled holder
                    token_number += 1
                    token = f"{client} {number} {token_number}"
                self.leases = [lease for lease in self.leases if lease.token != token.encode()]
            work = asyncio.ensure_future(self.cycle(lock, wait, token))
            if rng.random() < 0.25:
                self.world.at(self.world.now + int(rng.random() ** 2 * self.lease_ms * MS), work.cancel)
            try:
                await work
            except asyncio.CancelledError:
                self.seen["cancelled"] += 1
            await asyncio.sleep(rng.uniform(0, 0.01))

    async def cycle(self, lock: Lock, wait: float, token: str | None) -> None:
        rng, world = self.rng, self.world
        self.calls += 1
        begun = world.now
        try:
            granted = await lock.acquire(blocking=wait > 0, blocking_timeout=wait or None, token=token)
        except LockError:
            self.seen["unavailable"] += 1
            granted = False
        for_releases = 0 if self.confirms_release else 2 * NODE_TIMEOUT  # a pending release, plus one retry
        # A queue request in flight at the deadline is followed by one more attempt.
        for_queue = NODE_TIMEOUT if self.was_asking_queue(begun, begun + int(wait * 1e9)) else 0
        self.check_duration(
            begun, wait + NODE_TIMEOUT + for_releases + for_queue, f"an acquire that waits for {wait} s"
        )
        if not granted:
            return
        self.record_grant(lock.lease)
        renewed = lock.lease is not None and lock.lease.renewed
        if rng.random() < 0.2:
            self.calls += 1
            begun = world.now
            try:
                await lock.extend(self.lease_ms / 1000, replace_ttl=True)
            except LockError:
                self.seen["not extended"] += 1
            self.check_duration(begun, 2 * NODE_TIMEOUT, "an extend")
        if self.is_worst_case and not renewed:  # hold until the last instant
            while lock.held:
                await asyncio.sleep(max(1e-6, lock.left()))
        else:
            shortest, longest = self.renewed_holds if renewed else (0.0, 0.5)
            await asyncio.sleep(rng.uniform(shortest * self.lease_ms / 1000, longest * self.lease_ms / 1000))
        self.record_release(lock)
        begun = world.now
        self.calls += 1
        try:
            await lock.release()
        except LockError:
            self.seen["not released"] += 1
        self.check_duration(begun, 2 * NODE_TIMEOUT, "a release")

    def record_release(self, lock: Lock) -> None:
        """Record that the lock is about to be released."""
        if lock.lease is not None:
            self.released[lock.lease.token] = self.world.now
            self.abandoned.discard(lock.lease.token)

    def was_asking_queue(self, begun_ns: int, deadline_ns: int) -> bool:
        """Whether this task's acquire may have had a request to the server's queue under way at its
        deadline.
        """
        asked_ns = self.asked_queue_ns.pop(asyncio.current_task(), -1)
        return asked_ns >= max(begun_ns, deadline_ns - int(NODE_TIMEOUT * 1e9))

    def check_duration(self, begun_ns: int, limit: float, what: str) -> None:
        took = (self.world.now - begun_ns) / 1e9
        if took > limit + SLACK:
            raise Violation(f"{what} has taken {took:.4f} s, at most {limit + SLACK:.4f} s are allowed")

    async def contender(self, client: int) -> None:
        """Try to acquire the lock exactly when its key has expired on a quorum of nodes."""
        lock = self.lock(client, blocking=False)
        while not self.is_stopping:
            ends = sorted(
                server.expiry_ns(NAME) if server.get(NAME) is not None else self.world.now
                for server in self.world.servers.values()
            )
            await asyncio.sleep(max(0.0005, (ends[self.quorum - 1] - self.world.now) / 1e9))
            self.calls += 1
            try:
                granted = await lock.acquire()
            except LockError:
                continue
            if granted:
                self.record_grant(lock.lease)
                self.record_release(lock)
                try:
                    await lock.release()
                except LockError:
                    pass

    # ---- running the scenario ----

    def result(self, seed: int, mutant: str | None) -> Outcome:
        def recorded(ask: Callable[..., Any]) -> Callable[..., Any]:
            def record_and_ask(*arguments: Any) -> Any:
                self.asked_queue_ns[asyncio.current_task()] = self.world.now
                return ask(*arguments)

            return record_and_ask

        with (
            mock.patch.object(Ticket, "join", recorded(Ticket.join)),
            mock.patch.object(yielding, "_has_queued_processes", recorded(yielding._has_queued_processes)),
        ):
            return super().result(seed, mutant)

    async def run(self) -> None:
        rng, world = self.rng, self.world
        clients = rng.randint(2, 3)
        tasks = self.tasks = [
            asyncio.ensure_future(self.use(client, number))
            for client in range(clients)
            for number in range(rng.randint(1, 2))
        ]
        if self.is_worst_case:
            tasks.append(asyncio.ensure_future(self.contender(clients)))
        inject_faults = asyncio.ensure_future(self.inject_faults())
        done: set[asyncio.Future[None]] = set()
        while world.count < self.events and not done:
            done, _ = await asyncio.wait(
                [*tasks, inject_faults], timeout=self.lease_ms / 2000, return_when=asyncio.FIRST_COMPLETED
            )
        for task in done:  # a task that ends has found a violation
            task.result()
        self.is_stopping = True
        inject_faults.cancel()
        for server in world.servers.values():
            self.restore_server(server)
        await asyncio.gather(*tasks)
        await self.finish(clients)

    async def acquire_after_faults(self, lock: Lock, wait: float, token: bytes | None) -> bool:
        """Acquire the lock. An explicit token is unusable after it was sent on a silently dropped connection
        (see docs/guarantees.md), so in that case alone the caller tries again with a new token.
        """

        def is_unusable() -> bool:
            return token is not None and token in self.world.dropped

        try:
            if await lock.acquire(blocking_timeout=wait, token=token):
                return True
        except NodesUnavailable:
            if not is_unusable():
                raise
        return is_unusable() and await lock.acquire(blocking_timeout=wait)

    async def finish(self, clients: int) -> None:
        """No faults remain: check that each client acquires the lock, and no key or connection is left."""
        world = self.world
        age = 2 * self.lease_ms / 1000 + 1 if self.loses_data else 0
        for client in range(clients):
            lock, token = self.lock(client), None
            if client == 1:  # an earlier holder with the same token has left keys that are about to expire
                token = b"reused"
                for server in world.servers.values():
                    Commands(server)(b"SET", NAME, token, b"NX", b"PX", b"10")
            if not await self.acquire_after_faults(lock, 2 * self.lease_ms / 1000 + age + 1, token):
                raise Violation("nothing fails any more, and nobody gets the lock")
            self.record_grant(lock.lease)
            await asyncio.sleep(0.02)
            self.check_invariants()
            self.record_release(lock)
            try:
                await lock.release()
            except LockError as error:
                raise Violation(f"nothing fails any more, and a release does: {error}") from error
        await asyncio.sleep(2 * NODE_TIMEOUT)
        # A delete on a lost connection is repeated after a second, as `tests.system.simulation.recovery`
        # checks.
        undetected = {sock.port for sock in world.sockets.values() if sock.is_lost}
        stored = {
            (port, server.get(NAME)) for port, server in world.servers.items() if port not in undetected
        }
        left = {token for _, token in stored - self.writes_after_undo} - self.abandoned - {None}
        if left:
            raise Violation(f"what was released or never granted is left: {left}")
        if self.late_writes:
            raise Violation(next(iter(self.late_writes.values())))
        commands = max(server.commands for server in world.servers.values())
        waited = len(self.tasks) * (world.now - self.begun_ns) / 1e9
        if commands > MAX_COMMANDS * self.calls + MAX_WAITER_COMMANDS * waited:
            raise Violation(f"{self.calls} calls took {commands} commands on one node")
        self.seen["commands"] = commands
        self.seen["calls"] = self.calls
        await self.close()


def simulate_exclusion(seed: int, events: int = 2000, mutant: str | None = None) -> Outcome:
    """Run one seed.

    Args:
        seed: determines everything that happens.
        events: how many events there are before the faults end.
        mutant: a mistake for the library to make, one of `MUTANTS`.

    Raises:
        Violation: a condition of this module does not hold.
    """
    return MutualExclusion(seed, events, mutant).result(seed, mutant)


class Unconfirmed(MutualExclusion):
    """The same scenario with ``confirm_release=False``."""

    confirms_release = False


@contextlib.contextmanager
def unconfirmed_releases(scenario: Simulation) -> Iterator[None]:
    """During the block, run the reader of release replies in the scenario's virtual time."""
    state, world = unconfirmed._ReleaseTracker(), scenario.world

    def start() -> None:
        state.reader.is_running = True
        world.at(world.now + 50 * MS, look_at_replies)

    def look_at_replies() -> None:
        unconfirmed._prune_answered(state)
        scenario.seen["lost, by a late reply"] += len(state.lost)
        state.lost.clear()
        if state.pending:
            start()
        else:
            state.reader.is_running = False

    state.reader = mock.Mock(is_running=False, start=start)
    with mock.patch.multiple(unconfirmed, _state=state, has_sent_release=False):
        yield


def simulate_unconfirmed(seed: int, events: int = 2000, mutant: str | None = None) -> Outcome:
    """Like `simulate_exclusion`, but with unconfirmed releases."""
    scenario = Unconfirmed(seed, events, mutant)
    with unconfirmed_releases(scenario):
        return scenario.result(seed, mutant)
