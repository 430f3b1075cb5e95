"""The columns of the table: each safety option, the fault that it guards against, and its promise."""

from __future__ import annotations

from contextlib import ExitStack
from typing import ClassVar, NamedTuple

import redbolt
from tests.support.clients import Client, eventually, raw, urls_of
from tests.support.proxy import FaultProxy
from tests.system.safety_options.servers import Time, count_in_info, seconds_kept

NAME = "job"
LEASE = 30
PATIENCE = 20
"""How many real seconds a cell waits for an event."""


class Ignored(AssertionError):
    """The option was accepted, but its promise is broken."""


def require(is_kept: object, otherwise: str) -> None:
    if not is_kept:
        raise Ignored(otherwise)


class Claim(NamedTuple):
    """What the caller was told: it has a lease, or a number of seconds, or only that it may go on."""

    lease: redbolt.Lease | None = None
    seconds: float | None = None
    awaits_renewal: bool = False  # the promise is checked after the next renewal

    def left(self) -> float:
        return self.lease.left() if self.lease else self.seconds or LEASE


class Option(ExitStack):
    """An option during one cell.

    Attributes:
        arguments: what turns the option on.
        needs: other arguments, without which its promise cannot be checked.
        nodes: the servers of the locks; ``urls`` are the addresses by which the locks reach them.
    """

    arguments: ClassVar[dict[str, object]] = {}
    needs: ClassVar[dict[str, object]] = {}
    server_count = 1
    key = NAME

    def __init__(self, nodes, time: Time) -> None:
        super().__init__()
        self.nodes, self.time = list(nodes)[: self.server_count], time
        self.primary, self.urls = self.nodes[0], urls_of(self.nodes)

    def begin_fault(self, is_holding: bool) -> None:
        """Begin the fault, if the option guards against one."""

    def hits(self) -> int:
        """A count that grows whenever a request runs into the fault."""
        return 0

    def check(self, claim: Claim) -> None:
        """Raise `Ignored` if the option does not cover the claim."""
        raise NotImplementedError

    def kept(self) -> float:
        return max(seconds_kept(node, self.key) for node in self.nodes)

    def await_renewal(self, lease, nodes, or_until=lambda: False) -> None:
        """Let most of the lease pass, and wait until a renewal has prolonged it."""
        left = lease.left()
        self.time.advance(left * 0.6, nodes)
        eventually(lambda: lease.left() > left * 0.4 + 0.1 or or_until(), PATIENCE, "a renewal")


class WithWitness(Option):
    """One server, the witness, must have each lease. The fault keeps all further writes from it."""

    def freeze_witness(self) -> float:
        """Begin the fault, and return how much longer the witness keeps the lock."""
        raise NotImplementedError

    def begin_fault(self, is_holding):
        if is_holding:
            self.time.advance(5, self.nodes)  # so that a restarted lease ends later than the witness's
        self._witness_keeps_until = self.freeze_witness() + self.time.now()

    def check(self, claim):
        kept = max(0, self._witness_keeps_until - self.time.now())
        left = claim.left()
        require(left <= kept + 0.5, f"the caller has {left:.1f} s, but the frozen server has {kept:.1f} s")


class Replicas(WithWitness):
    arguments: ClassVar = {"replicas": 1, "replica_timeout": 0.03}

    def __init__(self, nodes, time):
        super().__init__(nodes, time)
        self.replica = nodes[1]

    def freeze_witness(self):
        wait_for_replica(self.primary)
        kept = seconds_kept(self.replica, self.key)
        self.replica.pause()
        self.callback(self.replica.resume)
        return kept

    def hits(self):
        return count_in_info(self.primary, "commandstats", "cmdstat_wait", "calls")

    def check(self, claim):
        if claim.awaits_renewal:
            # A renewal has at most two WAITs, so a third shows that the first renewal has been judged.
            before = self.hits()
            self.await_renewal(claim.lease, [self.primary], or_until=lambda: self.hits() >= before + 3)
        super().check(claim)


def wait_for_replica(primary) -> None:
    """Wait until the replica has all writes so far."""
    with Client(primary) as client:
        client.ask("INCR", "probe")
        eventually(lambda: client.ask("WAIT", 1, 500) == b":1\r\n", PATIENCE, "the replica has caught up")


class Quorum(WithWitness):
    arguments: ClassVar = {"quorum": 3}
    server_count = 3

    def freeze_witness(self):
        witness = self.nodes[2]
        raw(witness, "CONFIG", "SET", "min-replicas-to-write", 1)  # it has none, so it refuses writes
        self.callback(raw, witness, "CONFIG", "SET", "min-replicas-to-write", 0)
        return seconds_kept(witness, self.key)

    def hits(self):
        return count_in_info(self.nodes[2], "errorstats", "errorstat_NOREPLICAS", "count")

    def check(self, claim):
        if claim.awaits_renewal:
            before = self.hits()  # a repeated renewal shows that the first one has been judged
            self.await_renewal(claim.lease, self.nodes[:2], or_until=lambda: self.hits() >= before + 2)
        super().check(claim)


class RestartGrace(Option):
    """The fault is there from the start: no server of the tests is a day old."""

    arguments: ClassVar = {"restart_grace": 86_400}

    def hits(self):
        counts = raw(self.primary, "INFO", "commandstats")
        return sum(counts.get(f"cmdstat_{name}", {}).get("calls", 0) for name in ("set", "eval", "evalsha"))

    def check(self, claim):
        raise Ignored("a server has granted the lock during its grace period")


class _LateProxy(FaultProxy):
    """Calls ``before_reply`` before it forwards the reply to a write."""

    before_reply = None

    def _take_reply(self, link, command, reply):
        is_refusal = reply.startswith(b"-") or (command == "SET" and reply != b"+OK\r\n")
        if self.before_reply and command in ("SET", "EVAL", "EVALSHA", "EXEC") and not is_refusal:
            self.before_reply()
        super()._take_reply(link, command, reply)


class LateReply(Option):
    """Always on: a reply that takes longer than the lease grants nothing."""

    def __init__(self, nodes, time):
        super().__init__(nodes, time)
        self._proxy = self.enter_context(_LateProxy(self.primary))
        self.urls, self._late_replies = [self._proxy.url], 0
        self.delay = LEASE + 1

    def begin_fault(self, is_holding):
        self._proxy.before_reply = self._delay_reply

    def _delay_reply(self):
        self._late_replies += 1
        self.time.advance(self.delay)

    def hits(self):
        return self._late_replies

    def check(self, claim):
        raise Ignored("a reply that came after the end of the lease has granted the lock")


class Fence(Option):
    arguments: ClassVar = {"fence": True}

    def check(self, claim):
        keys = [
            key for key in raw(self.primary, "KEYS", f"*{{{NAME}}}") if b"fence" in key or b"token" in key
        ]
        require(keys, "the server has counted no fence")
        latest = max(int(raw(self.primary, "GET", key)) for key in keys)
        if claim.lease:
            require(claim.lease.fence == latest, f"the fence is {claim.lease.fence}, not {latest}")


class MaxHold(Option):
    LIMIT = 40
    arguments: ClassVar = {"max_hold": LIMIT}
    needs: ClassVar = {"renew": True}

    def check(self, claim):
        """A renewal after half the lease would last for five seconds beyond the limit."""
        half = LEASE / 2
        self.time.advance(half, self.nodes)
        eventually(lambda: self.kept() > half + 1, PATIENCE, "a renewal")
        kept = self.kept()
        require(kept <= self.LIMIT - half + 0.5, f"the server keeps the lock until {half + kept:.0f} s")
        if claim.lease:
            self.time.advance(self.LIMIT - half)
            require(not claim.lease.held, "the lock is still held")


class Drift(Option):
    arguments: ClassVar = {"clock_drift_factor": 0.3}
    server_count = 3

    def check(self, claim):
        if claim.awaits_renewal:
            self.await_renewal(claim.lease, self.nodes)
        began = self.time.now()
        kept = self.kept()
        left = claim.left() - (0 if claim.lease else self.time.now() - began)
        require(0 < left <= 0.8 * kept, f"the caller has {left:.1f} s of the servers' {kept:.1f} s")


class Prefix(Option):
    arguments: ClassVar = {"prefix": "shop:"}
    key = f"shop:{NAME}"

    def check(self, claim):
        keys = raw(self.primary, "KEYS", f"*{NAME}*")
        require(keys and all(b"shop:" in key for key in keys), f"the keys are {keys}")


class OnLost(Option):
    needs: ClassVar = {"renew": True}

    def __init__(self, nodes, time):
        super().__init__(nodes, time)
        self._losses = []
        self.arguments = {"on_lost": lambda lease, reason: self._losses.append(reason)}

    def check(self, claim):
        assert not self._losses
        raw(self.primary, "FLUSHALL")
        self.time.advance(LEASE / 2)
        eventually(lambda: self._losses, PATIENCE, "on_lost is called")


OPTIONS = {
    "replicas": Replicas,
    "quorum": Quorum,
    "restart_grace": RestartGrace,
    "late": LateReply,
    "fence": Fence,
    "max_hold": MaxHold,
    "drift": Drift,
    "prefix": Prefix,
    "on_lost": OnLost,
}
