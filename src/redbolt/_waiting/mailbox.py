"""Where a waiter learns that it is its turn: a pub/sub channel of its own, on the connection of a key
tracker.

A mailbox serves one waiter at a time, for any name. It is kept for the next one, so that a wait for a hot
lock needs neither a connection nor a subscription.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from typing import Any, Final

from redbolt._base import process
from redbolt._base.clock import now_ns
from redbolt._base.tokens import fresh_token
from redbolt._engine import MAILBOX, NODE_READY, TRACKING_LOST, TTL_REPORTED, Event, on_close, on_idle
from redbolt._engine.drivers import Listen, OpenTracker, Sender, Step
from redbolt._redis.timeouts import longest_ns

__all__ = ["Mailbox", "idle_mailbox"]

_MOST_IDLE: Final = 2  # for all threads, and for each event loop
_STALE_NS: Final = 2_000_000_000  # a firewall may have dropped a connection that was idle for so long

_idle: list[Mailbox] = []
_unused_channels: list[bytes] = []  # a connection that waiters share never unsubscribes


class Mailbox:
    """The channel on which a waiter is woken.

    Attributes:
        channel: its name.
        tracker: receives its messages.
        node: the index of the node on which it is subscribed; below 0: on none.
        may_rest: whether it can be kept for the next waiter.
    """

    __slots__ = ("channel", "engine", "generation", "may_rest", "node", "tracker", "used_ns")

    def __init__(self, engine: Sender, open_tracker: OpenTracker) -> None:
        self.engine = engine
        self.generation = process.generation
        self.tracker = open_tracker(True, engine.wake_event())
        self.may_rest = self.tracker.may_rest
        self.node = -1
        self.used_ns = 0
        try:
            self.channel = _unused_channels.pop()
        except IndexError:
            self.channel = MAILBOX + fresh_token()[:20]

    def subscribe(self, node: int, near: bytes, timeout_ns: int, until_ns: int) -> Generator[Step, Any, bool]:
        """Subscribe on a node, by ``until_ns``. `node` tells whether that is done.

        Args:
            node: its index.
            near: a key that the user may read there. The reply to a query beside it confirms the
                subscription.
            timeout_ns: the node timeout.
            until_ns: when to give up.

        Returns:
            False if the node does not know or permit that.
        """
        key, asks, losses = near + self.channel[-21:], True, 0
        until_ns = min(until_ns, now_ns() + 4 * longest_ns(timeout_ns))
        # The first loss may be that of an old connection.
        while now_ns() < until_ns and losses < 2 and self.generation == process.generation:
            if asks:
                self.tracker.track(key, 1 << node, timeout_ns, self.channel)
                asks = False
            for what, index, key_id, value in (yield from self.listen(until_ns)):
                if index != node:
                    continue
                if what == TRACKING_LOST and value == 1:  # not HUNG_UP, which may pass
                    return False
                if what == TTL_REPORTED and key_id == self.engine.key_id(key):
                    self.node = node
                    return True
                losses += what == TRACKING_LOST
                asks = asks or what in (NODE_READY, TRACKING_LOST)
        return True

    def listen(self, until_ns: int) -> Generator[Step, Any, list[Event]]:
        """Wait for events."""
        try:
            events: list[Event] = yield Listen(self.tracker, until_ns)
        except RuntimeError:
            if self.generation == process.generation:
                raise
            return []  # a signal handler forked; in this child the tracker is the parent's
        return events

    def put_back(self) -> None:
        """Keep it for the next waiter, or close it."""
        if self.generation != process.generation:
            return
        if not self.may_rest or self.node < 0:
            self.close()
            return
        self.used_ns = now_ns()
        idle = _idle_of(self.engine)
        idle.append(self)
        if len(idle) > _MOST_IDLE:
            for oldest in idle[:-_MOST_IDLE]:
                if _take(idle, oldest):
                    oldest.close()

    def close(self) -> None:
        """End its use of the connection."""
        self.tracker.close()
        _unused_channels.append(self.channel)


def idle_mailbox(engine: Sender) -> Mailbox | None:
    """Take a mailbox that an earlier waiter of this engine has left."""
    idle = _idle_of(engine)
    for mailbox in idle[::-1]:
        if mailbox.engine is engine and _take(idle, mailbox):
            if now_ns() > mailbox.used_ns + _STALE_NS:
                mailbox.node = -1
            return mailbox
    return None


def _idle_of(engine: Sender) -> list[Mailbox]:
    """Those of tasks belong to their event loop, and end with it."""
    loop = getattr(engine, "loop", None)
    return _idle if loop is None else loop.idle_mailboxes


def _take(idle: list[Mailbox], mailbox: Mailbox) -> bool:
    try:
        idle.remove(mailbox)
    except ValueError:  # another thread was faster
        return False
    return True


def _close(is_surplus: Callable[[Any], bool] = lambda engine: True) -> None:
    for mailbox in _idle[:]:
        if is_surplus(mailbox.engine) and _take(_idle, mailbox):
            mailbox.close()


on_close(_close)
on_idle(_close)
process.on_fork(_idle.clear)
process.on_fork(_unused_channels.clear)
process.on_patch(_idle.clear)
