"""Sentinels whose answers, events and faults a test controls. The servers that they name are real."""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from functools import partial
from itertools import chain
from typing import Any
from uuid import uuid4

import pytest

import redbolt
from redbolt.local import LocalNodes

from .clients import HasAddress, eventually, raw
from .resp import OK, error, reply
from .scripted_node import Peer, ScriptedNode
from .steps import Argv, Step

GET_ADDRESS = "GET-MASTER-ADDR-BY-NAME"


class ScriptedSentinel(ScriptedNode):
    """A sentinel of one service.

    Attributes:
        forward_to: a function that chooses the sentinel of each new connection, as a load balancer does.
        errors: the error that a subcommand of SENTINEL, or a subscription to a channel, gets.
        failover_state: the stage of the failover that this sentinel leads, if any.
        run_id: the run ID that it reports, or None for one that differs with the primary's port.
        omitted: the fields that it leaves out when it describes the service.
        ignored: the names of the commands that get no reply.
        delay: seconds that each reply takes.
        may_reply: while this event is clear, replies are held back.
        questions: the subcommands of SENTINEL so far. A question is listed once its reply is decided.
        subscribers: the channels of each connection.
    """

    def __init__(self, service: str, primary: HasAddress) -> None:
        self.service, self.flags, self.failover_state = service, "master", ""
        self.run_id: str | None = None
        self.name_primary(primary, epoch=1)
        self.forward_to: Callable[[], ScriptedSentinel] = lambda: self
        self.errors: dict[str, str] = {}
        self.omitted: set[str] = set()
        self.ignored: set[str] = set()
        self.delay = 0.0
        self.may_reply = threading.Event()
        self.may_reply.set()
        self.questions: list[str] = []
        self._askers: list[Peer] = []  # the connection of each question
        self.subscribers: dict[Peer, list[str]] = {}
        self._routes: dict[Peer, ScriptedSentinel] = {}
        self._dropped: set[Peer] = set()
        super().__init__(answer=lambda argv: Step("reply as a sentinel", partial(self._route, argv)))

    def name_primary(self, primary: HasAddress, epoch: int) -> None:
        """Give this answer from now on, without an event."""
        self._view = primary.host, str(primary.port), str(epoch)

    def announce(self) -> None:
        """Publish a failover event."""
        for peer in self.subscriptions():
            with suppress(OSError):  # the client has just left
                peer.send(reply(["message", "+switch-master", f"{self.service} old 1 new 2"]))

    def fail_over(self, primary: HasAddress, epoch: int = 2) -> None:
        """Name another primary, and announce that."""
        self.name_primary(primary, epoch)
        self.announce()

    def subscriptions(self) -> list[Peer]:
        """The connections that receive events."""
        return [peer for peer in list(self.subscribers) if peer.open and peer not in self._dropped]

    def drop_subscriptions(self) -> None:
        """Send nothing more to the present subscribers, as if a firewall had forgotten them."""
        self._dropped.update(self.subscriptions())

    def connections(self) -> int:
        return sum(peer.open for peer in self.peers)

    def wait_until_heard(self, hurry: Callable[[], object] | None = None) -> None:
        """Wait until the client has acted on the present answer, which its next questions prove.

        ``hurry`` is called meanwhile, to bring them forward. By default it publishes an event.
        """
        asked = len(self._askers)

        def has_asked_again() -> bool:
            (hurry or self.announce)()
            # One answer takes up to three questions. Those of a concurrent lookup prove nothing.
            return any(count >= 4 for count in Counter(self._askers[asked:]).values())

        eventually(has_asked_again, 10)

    def _route(self, argv: Argv, peer: Peer) -> None:
        if peer not in self._routes:
            self._routes[peer] = self.forward_to()
        self._routes[peer]._serve(peer, *(part.decode() for part in argv))

    def _serve(self, peer: Peer, name: str, *arguments: str) -> None:
        if name in self.ignored or peer in self._dropped:
            return
        if name == "SUBSCRIBE":
            data = b"".join(self._subscribe(peer, channel) for channel in arguments)
        elif name == "SENTINEL":
            self._askers.append(peer)  # first, so that `wait_until_heard` counts no outdated answer
            data = self._describe(*arguments)
            self.questions.append(arguments[0])
        else:
            data = reply(["pong", ""]) if name == "PING" else OK

        time.sleep(self.delay)
        while not self.may_reply.wait(0.01) and not self.closing.is_set():
            pass
        peer.send(data)

    def _subscribe(self, peer: Peer, channel: str) -> bytes:
        if channel in self.errors:
            return error(self.errors[channel])
        self.subscribers.setdefault(peer, []).append(channel)
        return reply(["subscribe", channel, len(self.subscribers[peer])])

    def _describe(self, question: str, service: str = "") -> bytes:
        host, port, epoch = self._view
        if text := self.errors.get(question):
            return error(text)
        if question == GET_ADDRESS:
            return reply([host, port] if service == self.service else None)
        fields = {"name": self.service, "ip": host, "port": port, "flags": self.flags, "config-epoch": epoch}
        fields["runid"] = port if self.run_id is None else self.run_id
        if self.failover_state:
            fields["failover-state"] = self.failover_state
        listed = [field for field in fields.items() if field[0] not in self.omitted]
        return reply([[*chain(*listed), "num-other-sentinels", "2"]])


class Service:
    """Three scripted sentinels, in the order in which a lock lists them. They name the server `old` at first.

    Only `new` has the key "name", so ``locked()`` is true once a lock has moved there.
    """

    def __init__(self, servers: LocalNodes, make: Callable[..., Any], stack: ExitStack) -> None:
        self.name, self.old, self.new, self._make = uuid4().hex, servers[0], servers[1], make
        self.spare = servers[2]
        sentinels = [stack.enter_context(ScriptedSentinel(self.name, self.old)) for _ in range(3)]
        self.sentinels = sorted(sentinels, key=lambda each: each.port)
        for database in 0, 1:
            raw(f"{self.new.url}/{database}", "SET", "name", "other")

    def url(self, *sentinels: HasAddress, user: str = "", database: int = 0, timeout: float = 30) -> str:
        """The URL that lists these sentinels, or all. ``timeout`` is for their replies."""
        hosts = ",".join(f"{each.host}:{each.port}" for each in sentinels or self.sentinels)
        return f"sentinel://{user}{hosts}/{self.name}/{database}?sentinel_socket_timeout={timeout}"

    def lock(self, *sentinels: HasAddress, **url_options: Any) -> Any:
        """An unused lock."""
        return self._make(self.url(*sentinels, **url_options), node_timeout=30)

    def lock_on_old(self, *sentinels: HasAddress, **url_options: Any) -> Any:
        """A lock that has been used on the old primary, and whose process has subscribed to events."""
        lock = self.lock(*sentinels, **url_options)
        assert not lock.locked()
        eventually(lambda: any(each.subscriptions() for each in self.sentinels))
        return lock


@pytest.fixture(name="service")
def scripted_service(valkeys: LocalNodes, make: Callable[..., Any]) -> Iterator[Service]:
    """A `Service` whose locks are for threads and for tasks, on each engine."""
    with ExitStack() as stack:
        yield Service(valkeys, make, stack)
        redbolt.close()
