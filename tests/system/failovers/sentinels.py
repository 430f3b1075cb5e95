"""A primary with three replicas and three sentinels, and the troubles of those sentinels."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import redis

from redbolt.local import LocalNode, LocalNodes
from tests.support.clients import eventually
from tests.support.tls import Certificate
from tests.system.failovers import servers
from tests.system.failovers.plans import Plan
from tests.system.failovers.relays import Relays
from tests.system.failovers.servers import DOWN_AFTER, STEP_TIMEOUT, ask, client_port, has_caught_up

SERVICE = "main"
_REQUIRED = "resetchannels -@all +sentinel|masters +subscribe +ping &+switch-master"
_OPTIONAL = "+sentinel|get-master-addr-by-name &+promoted-slave"
_NO_REPLICAS = "--min-replicas-to-write", "0"


class SentinelGroup:
    """Starts the servers, which end with ``stack``.

    Attributes:
        down: the servers that are dead or paused.
        settings: how the workers connect.
        is_obscured: whether a worker may be unable to reach a healthy sentinel. Nothing is guaranteed then.
    """

    def __init__(self, plan: Plan, certificate: Certificate | None, stack: ExitStack) -> None:
        self._plan, self._rng = plan, random.Random(plan.seed)
        self.down: set[LocalNode] = set()
        self.is_obscured = False
        tls = servers.tls_options(certificate)
        options = ["--repl-diskless-sync-delay", "0", "--min-replicas-to-write", str(plan.min_replicas)]
        options += [*tls, *servers.user_options(plan)]
        self._servers = stack.enter_context(LocalNodes(4, server=plan.server, tls=plan.tls, config=options))
        self._replicate(self._servers[0], list(self._servers)[1:])
        self._strays: list[LocalNode] = []  # independent servers, which only misled sentinels name
        if plan.disagreement in ("parallel", "placeholder"):
            strays = LocalNodes(2, server=plan.server, tls=plan.tls, config=[*options, *_NO_REPLICAS])
            self._strays += stack.enter_context(strays)

        sentinels = LocalNodes(3, server=plan.server, tls=plan.tls, config=["--sentinel", *tls])
        sentinels._settings = self._configuration(self._servers[0])
        self._sentinels = list(stack.enter_context(sentinels))
        self._healthy = list(self._sentinels)

        self._relays = stack.enter_context(Relays(plan.seed))
        ports = [client_port(sentinel) for sentinel in self._sentinels]
        routes = [ports] if plan.one_address else [[port] for port in ports]
        addresses = [self._relays.listen(route) for route in routes]
        self.settings = servers.client_settings(plan, certificate, sorted(addresses))
        # Clients may sort the addresses, so a seed fixes the victim's place in that order.
        place = plan.victim if plan.one_address else addresses.index(sorted(addresses)[plan.victim])
        self._victim = self._sentinels[place]

    def wait_until_ready(self) -> None:
        def know_all() -> bool:
            states = map(self._state, self._sentinels)
            return all(
                (state[b"num-slaves"], state[b"num-other-sentinels"]) == (b"3", b"2") for state in states
            )

        eventually(know_all, STEP_TIMEOUT, "the sentinels know the replicas and one another")

    def wait_until_replaceable(self, primary: LocalNode) -> None:
        """Wait until the last failover has ended. Otherwise the sentinels may find no replica to promote."""

        def is_settled() -> bool:
            replicas = [server for server in self._servers if server not in self.down]
            return any(has_caught_up(replica, primary) for replica in replicas) and not any(
                b"failover-state" in self._state(sentinel) for sentinel in self._healthy
            )

        eventually(is_settled, STEP_TIMEOUT, "the new primary has a replica")

    def named_primaries(self) -> set[LocalNode]:
        """The primaries that the healthy sentinels name, if they are reachable."""
        if not self._relays.is_responsive():
            return set()
        ports = set(map(self._named_port, list(self._healthy)))
        return {server for server in self._servers if client_port(server) in ports}

    def begin_trouble(self) -> None:
        trouble, port = self._plan.trouble, client_port(self._victim)
        is_bad = trouble in ("slow", "silent", "stale")
        self.is_obscured = trouble == "blackout" or (is_bad and self._plan.one_address)
        if trouble == "none":
            return
        if trouble == "blackout":
            self._relays.silent.update(map(client_port, self._sentinels))
            return

        self._healthy.remove(self._victim)
        if trouble == "slow":
            self._relays.slow.add(port)
        elif trouble == "silent":
            self._relays.silent.add(port)
        elif trouble == "stale":
            self._isolate(self._victim)
        else:
            self._victim.kill()
            self._relays.withdraw(port)

    def end_trouble(self) -> None:
        """End a blackout, restart a rebuilt sentinel, and take a bad one from behind the only address."""
        if self._plan.trouble == "blackout":
            self._relays.silent.clear()
        elif self._plan.trouble == "rebuilt" and not self._victim.alive:
            self._victim.start()
        if self._plan.one_address and self._victim not in self._healthy:
            self._relays.withdraw(client_port(self._victim))
        self.is_obscured = False

    def begin_disagreement(self, crashed: LocalNode | None) -> None:
        """Restart sentinels with another primary in the present epoch. At least one keeps the right one."""
        kind, epoch = self._plan.disagreement, int(self._state(self._victim)[b"config-epoch"])
        others = [each for each in self._sentinels if each is not self._victim]
        if kind == "parallel":
            misled = dict(zip(others, self._strays, strict=True))
        else:
            misled = {self._victim: crashed or self._strays[0]}
            misled[self._victim].kill()

        for sentinel, server in misled.items():
            self._healthy.remove(sentinel)
            self._reconfigure(sentinel, server, epoch)
        for sentinel in self._sentinels:
            if kind == "parallel" or sentinel not in misled:
                eventually(
                    lambda each=sentinel: self._has_contact(each), STEP_TIMEOUT, "it reaches its server"
                )

    def end_disagreement(self, primary: LocalNode) -> None:
        """Give the misled sentinels the right primary, before any failover."""
        for sentinel in self._sentinels:
            if sentinel not in self._healthy:
                self._reconfigure(sentinel, primary, 0)
                self._healthy.append(sentinel)

    def live_servers(self) -> list[LocalNode]:
        return [each for each in (*self._servers, *self._strays) if each.alive and each not in self.down]

    @contextmanager
    def seen_from(self, zone: int) -> Iterator[None]:
        """Let the sentinel with this number answer before the others."""
        self._relays.far.update(
            client_port(each) for each in self._sentinels if each is not self._sentinels[zone]
        )
        try:
            yield
        finally:
            self._relays.far.clear()

    def request_failover(self, primary: LocalNode, kind: str) -> None:
        if kind == "rebuild":
            self._rebuild(primary)
            return
        leader = self._rng.choice(self._healthy)
        command = ["SENTINEL", "FAILOVER", SERVICE] + ["COORDINATED"] * (kind == "coordinated")

        def is_accepted() -> bool:
            try:
                return bool(ask(leader, *command))
            except redis.ResponseError as refusal:  # no replica is eligible yet, or a failover is running
                raise AssertionError(refusal) from None

        eventually(is_accepted, STEP_TIMEOUT, "a sentinel begins the failover")

    def restart(self, server: LocalNode) -> None:
        server.start()

    def _rebuild(self, old: LocalNode) -> None:
        """Promote a replica by hand, and give it new sentinels. The old primary keeps accepting writes."""
        for sentinel in self._sentinels:
            sentinel.kill()
        new, *replicas = (server for server in self._servers if server is not old and server not in self.down)
        ask(new, "REPLICAOF", "NO", "ONE")
        self._replicate(new, replicas)
        for sentinel in self._sentinels:
            sentinel._settings = self._configuration(new)
            sentinel.start()

    def _reconfigure(self, sentinel: LocalNode, primary: LocalNode, epoch: int) -> None:
        """Restart a sentinel. It keeps its ID, so that its peers do not count it twice."""
        identity = ask(sentinel, "SENTINEL", "MYID").decode()
        sentinel.kill()
        sentinel._settings = (
            f"{self._configuration(primary)}sentinel myid {identity}\n"
            f"sentinel config-epoch {SERVICE} {epoch}\nsentinel current-epoch {epoch}\n"
        )
        sentinel.start()

    def _has_contact(self, sentinel: LocalNode) -> bool:
        state = self._state(sentinel)
        return state[b"flags"] == b"master" and bool(state[b"runid"])

    def _configuration(self, primary: LocalNode) -> str:
        rules = _REQUIRED if self._plan.permissions == "least" else f"{_REQUIRED} {_OPTIONAL}"
        return (
            f"sentinel monitor {SERVICE} {primary.host} {client_port(primary)} 2\n"
            f"sentinel down-after-milliseconds {SERVICE} {int(DOWN_AFTER * 1000)}\n"
            f"sentinel failover-timeout {SERVICE} 4000\n"
            f"user {servers.USER} on >{servers.PASSWORD} {rules}\n"
        )

    @staticmethod
    def _replicate(primary: LocalNode, replicas: list[LocalNode]) -> None:
        for replica in replicas:
            ask(replica, "REPLICAOF", primary.host, client_port(primary))
        eventually(
            lambda: all(has_caught_up(replica, primary) for replica in replicas),
            STEP_TIMEOUT,
            "the replicas follow the primary",
        )

    def _isolate(self, sentinel: LocalNode) -> None:
        """Leave a sentinel no permission to hear from its peers, or to reconfigure a server."""
        for server in self._servers:
            ask(server, "ACL", "SETUSER", "isolated", "on", "nopass", "+ping", "+info")
        ask(sentinel, "SENTINEL", "SET", SERVICE, "auth-user", "isolated", "auth-pass", "-", "quorum", 4)
        ask(sentinel, "ACL", "SETUSER", "default", "-publish")

    @staticmethod
    def _state(sentinel: LocalNode) -> dict[bytes, bytes]:
        fields = ask(sentinel, "SENTINEL", "MASTER", SERVICE)
        return dict(zip(fields[::2], fields[1::2], strict=True))

    def _named_port(self, sentinel: LocalNode) -> int:
        if self._plan.permissions == "least":  # the leader shows such a user the new primary later
            return int(self._state(sentinel)[b"port"])
        return int(ask(sentinel, "SENTINEL", "GET-MASTER-ADDR-BY-NAME", SERVICE)[1])
