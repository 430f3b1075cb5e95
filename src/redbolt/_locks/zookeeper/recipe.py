"""The ZooKeeper lock recipe: contenders are ephemeral nodes under a parent node, in FIFO order.

The recipe comes from https://zookeeper.apache.org/doc/current/recipes.html. Each node name starts with a
unique prefix, so that the node can be found again if the reply to its creation is lost.

Each holder and each waiter has a node below ``/redbolt/<name>``. ZooKeeper 3.5 and later removes that parent
node when it is empty. After an idle period, an acquire recreates the parent node in the same round trip, if
it is among the last 64 parent nodes that the process used. ``once`` also keeps a small, permanent node
``/redbolt/<name>.once`` for each job.

A waiter that is interrupted, is cancelled or times out leaves no node behind. If the connection is down, the
node is removed when the servers answer again. A stalled server may create the node much later, so the session
keeps checking for it for ten minutes.

ZooKeeper notifies a waiter when it may be able to acquire the lock. In case a notification is lost, the
waiter also polls every 5 seconds. With more than five contenders ahead, the polling interval is one second
per contender.
"""

from __future__ import annotations

import os
import re
from collections.abc import Generator
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import Any, Final, NamedTuple
from urllib.parse import quote, unquote_to_bytes

from kazoo.exceptions import NodeExistsError, NoNodeError
from kazoo.protocol.serialization import (
    CheckVersion,
    Create,
    Create2,
    Delete,
    Exists,
    GetChildren,
    GetData,
    SetData,
    Transaction,
)

from redbolt._base.clock import now_ns
from redbolt._base.tokens import new_token
from redbolt._locks.holders.release_outcome import Outcome, ReleaseEvidence, classify_release
from redbolt._locks.sessions.backend import Entry, PendingAcquire, ReleaseSteps, SessionGrant, Unavailable
from redbolt._locks.sessions.workers import BlockingSteps, Workers, time_queued_ns, timeout_start_ns
from redbolt._locks.zookeeper.session import BACKOFF, Session
from redbolt.errors import NodesUnavailable

__all__ = ["Contender", "ParentNode", "Rule", "parent_path_of"]

_NODE_GONE_REASON: Final = "its node is gone from the servers"
_NODE_NAME_PATTERN: Final = re.compile(r"(?:-(lock|read|write|permit)-|__(lock|rlock|READ|WRIT)__)(-?\d+)$")
# Maps the markers in kazoo's and Curator's node names to redbolt's lock kinds.
_KIND_BY_FOREIGN_MARKER: Final = {"lock": "lock", "rlock": "read", "READ": "read", "WRIT": "write"}
_EPHEMERAL_SEQUENTIAL, _CONTAINER = 3, 4
_MIN_TIMEOUT_NS: Final = 1_000_000_000  # the minimum reply timeout, even for a non-blocking acquire
_POLL_INTERVAL_NS: Final = 5_000_000_000  # how often a waiter polls without a notification
# In a long queue, the polling interval per contender ahead.
_POLL_INTERVAL_PER_CONTENDER_NS: Final = 1_000_000_000
# Cache parsed node names once a queue has this many nodes, since every contender reads the whole queue.
_MIN_CACHED_QUEUE_LENGTH: Final = 100
_MAX_BACKOFF: Final = 0.25  # the maximum retry backoff during an outage, in seconds


class _CreateContainer(Create2):  # type: ignore[misc]
    """Creates a container node, which the servers delete some time after its last child is deleted."""

    type = 19


class Position(NamedTuple):
    """A child of a lock's parent node: its sequence number, kind and name."""

    number: int
    kind: str
    name: str


class Rule(NamedTuple):
    """Determines which other contenders a contender has to wait for.

    Attributes:
        kind: this contender's kind.
        conflicts_with: the kinds that it waits for. A plain lock and a writer count as the same.
        permits: the contender holds the lock once fewer than this many conflicting nodes are ahead of it.
    """

    kind: str
    conflicts_with: frozenset[str]
    permits: int = 1

    def conflicting_nodes(self, positions: list[Position]) -> list[Position]:
        """Return the contenders that this one may have to wait for."""
        kinds = {"lock", "write", "read"} if self.kind == "lock" else self.conflicts_with
        return [
            position
            for position in positions
            if ("write" if position.kind == "lock" else position.kind) in kinds
        ]

    def available_permits(self, positions: list[Position]) -> int:
        """Return the number of permits left after these contenders."""
        return max(0, self.permits - len(self.conflicting_nodes(positions)))


@dataclass(eq=False)
class Contender(SessionGrant):
    """The ZooKeeper node that represents one holder or waiter of a lock.

    Attributes:
        path: the node's path.
        session_id: the session that the node belongs to.
        created_ms: when the node was created, by the leader's clock.
        parent_node_changed: whether the watch on the parent node has fired.
    """

    session: Session
    parent_path: str
    node_prefix: str
    path: str
    session_id: int
    created_ms: int = 0
    parent_node_changed: bool = False

    _expired_reason = "the servers have not answered for so long that its session may have ended"
    _gone_reason = _NODE_GONE_REASON

    @property
    def name(self) -> str:
        return self.parent_path

    @property
    def workers(self) -> Workers:
        return self.session.workers

    def confirmed_until_ns(self) -> int:
        return self.session.valid_until_ns(self.session_id)

    def note_parent_node_change(self, event: object) -> None:
        """Handle a watch event on the parent node. A watch fires only once, so now watch our own node."""
        self.parent_node_changed = True
        self.session.watch_again(self.path)

    def exists_on_servers(self) -> bool:
        if (
            self.session.query(self.parent_path, partial(self.session.execute, Exists(self.path, None)))
            is None
        ):
            self.mark_gone()
        return self.held

    def last_run(self) -> tuple[bytes, int]:
        return self.session.query(self.parent_path, self._read_record), self.created_ms

    def _read_record(self, until_ns: int) -> bytes:
        """Read the job's record. Create the record node if it is missing, since the release writes to it."""
        session = self.session
        path = record_path(self.parent_path)
        try:
            return session.execute(GetData(path, None), until_ns)[0] or b""
        except NoNodeError:
            with suppress(NodeExistsError):
                session.execute(Create(path, b"", session.acl, 0), until_ns)
            return b""

    def end(self) -> None:
        super().end()
        self.session.forget(self.path)

    def abandon(self) -> None:
        self.end()
        self.session.remove_later(self.parent_path, self.node_prefix)

    def withdraw(self) -> None:
        self.end()
        try:
            self.session.execute(Delete(self.path, -1), now_ns() + _MIN_TIMEOUT_NS)
        except Unavailable, NoNodeError:
            self.abandon()

    def _is_last_created_node(self, until_ns: int) -> bool:
        """Return whether this contender's node was the last one created under its parent."""
        parent_stat = self.session.execute(Exists(self.parent_path, None), until_ns)
        if parent_stat is None or parent_stat.czxid > self.fence:
            return False
        # Compute how many children were ever created. `cversion` counts both creations and deletions.
        created = (parent_stat.cversion + parent_stat.numChildren) // 2
        [position] = _parse_positions([self.path.rpartition("/")[2]])
        return bool(created == position.number + 1)

    def _write_record(self, record: bytes) -> Generator[float, None, object]:
        """Write the job's record, retrying for up to the session timeout. Return the result of the write."""
        session = self.session
        write = Transaction([CheckVersion(self.path, -1), SetData(record_path(self.parent_path), record, -1)])
        until_ns = timeout_start_ns(session.replied_ns) + session.timeout_ns
        while True:
            try:
                # Fail at once if disconnected. Unlike blocking here, the backoff below frees the thread.
                session.wait_until_ready(0)
                return session.execute(write, until_ns)[-1]
            except Unavailable:
                if not session.can_retry(until_ns):
                    raise
            yield BACKOFF

    def remove_now(self, record: bytes | None, is_lost: bool) -> ReleaseSteps:
        session = self.session
        outcome = None
        tries = 0

        def delete(until_ns: int) -> ReleaseEvidence:
            nonlocal tries
            session.wait_until_ready(until_ns)
            tries += 1
            try:
                session.execute(Delete(self.path, -1), until_ns)
            except NoNodeError:
                is_retry = tries > 1
                return ReleaseEvidence(
                    False, is_retry, is_loss_ruled_out=is_retry and self._is_last_created_node(until_ns)
                )
            return ReleaseEvidence(True)

        if record is not None:
            outcome = yield from self._write_record(record)
        self.end()
        evidence = session.retry_until_reply(
            delete, _MIN_TIMEOUT_NS if is_lost else max(_MIN_TIMEOUT_NS, session.timeout_ns // 3)
        )
        if classify_release(evidence) is Outcome.RELEASED and isinstance(outcome, Exception):
            raise Unavailable(f"the run was not recorded: {outcome!r}")
        return evidence


def parent_path_of(root: str, name: str | bytes) -> str:
    """Return the path of a lock's parent node. Slashes in the name are escaped, so they add no levels."""
    return f"{root}/{quote(name, safe=':@,~ ').replace('.', '%2E')}"


def record_path(parent_path: str) -> str:
    """Return the path of a job's record. Dots in lock names are escaped, so it cannot clash with a lock."""
    return f"{parent_path}.once"


def contenders(session: Session, parent_path: str, until_ns: int) -> list[Position]:
    """Return all nodes of a lock, in order of arrival."""
    return _parse_positions(session.children(parent_path, until_ns))


def _parse_positions(children: list[str]) -> list[Position]:
    parse = _parse_position if len(children) < _MIN_CACHED_QUEUE_LENGTH else _parse_position_cached
    return sorted(filter(None, map(parse, children)))


def _parse_position(child: str) -> Position | None:
    node = _NODE_NAME_PATTERN.search(child)
    return (
        None if node is None else Position(int(node[3]), node[1] or _KIND_BY_FOREIGN_MARKER[node[2]], child)
    )


_parse_position_cached: Final = lru_cache(8192)(_parse_position)


class ParentNode(NamedTuple):
    """The parent node of one lock's holders and waiters. Implements `SessionBackend`.

    If ``is_persistent`` is true, the parent node is never deleted, since other libraries rely on it.
    """

    session: Session
    path: str
    rule: Rule
    is_persistent: bool

    @property
    def fault(self) -> str:
        return self.session.fault

    @property
    def workers(self) -> Workers:
        return self.session.workers

    def acquire(self, label: bytes, deadline_ns: int | None, waiter: PendingAcquire) -> BlockingSteps:
        """Acquire the lock. Without a deadline, fail once the servers are silent for a session timeout."""
        session, parent_path, rule, is_persistent = self
        data = new_token(label)
        node_prefix = os.urandom(16).hex()
        replied_ns = timeout_start_ns(session.replied_ns)
        # `sent` means that a create request was sent, so our node may exist. `in_doubt` means that the
        # current server may not have seen that node yet.
        sent = in_doubt = False
        is_creating = False  # whether a request to create our node is still unanswered
        contender = None
        try:
            while not waiter.cancelled:
                reply_deadline_ns = replied_ns + session.timeout_ns
                if deadline_ns is not None:
                    reply_deadline_ns = max(deadline_ns, replied_ns + _MIN_TIMEOUT_NS)
                try:
                    # Fail at once if disconnected. Unlike blocking here, the backoff below frees the thread.
                    session.wait_until_ready(0)
                    contender = Contender(session, parent_path, node_prefix, "", session.id)
                    children = session.children(parent_path, reply_deadline_ns, sync=in_doubt) if sent else []
                    stat = None
                    sent = True
                    in_doubt = False
                    # Our node does not exist yet, or has been removed.
                    if not any(child.startswith(node_prefix) for child in children):
                        if is_creating:
                            session.expect_late_node(parent_path, node_prefix)
                            node_prefix = contender.node_prefix = os.urandom(16).hex()
                        is_creating = True
                        stat, children = _create_node(
                            contender, rule.kind, data, is_persistent, reply_deadline_ns
                        )
                    is_creating = False
                    ahead = _contenders_ahead(contender, _parse_positions(children))
                    if rule.available_permits(ahead):
                        _confirm_holder(contender, stat, reply_deadline_ns)
                        waiter.grant(contender)
                        return
                    replied_ns = now_ns()
                    if deadline_ns is not None and replied_ns >= deadline_ns:
                        contender.withdraw()
                        return
                    yield from _wait_for_change(
                        contender, rule.conflicting_nodes(ahead), rule, deadline_ns, waiter
                    )
                    # Restart the timeout, since no request was pending during the wait.
                    replied_ns = timeout_start_ns(session.replied_ns)
                except Unavailable as error:
                    in_doubt = True
                    if now_ns() >= reply_deadline_ns:
                        raise NodesUnavailable(
                            f"cannot acquire {parent_path!r}: {error}", parent_path
                        ) from error
                    waiter.wake.clear()
                    if not waiter.cancelled:
                        backoff = min(max(BACKOFF, (now_ns() - replied_ns) / 16e9), _MAX_BACKOFF)
                        yield min(backoff, (reply_deadline_ns - now_ns()) / 1e9)
                    replied_ns += time_queued_ns(session.replied_ns)
        finally:
            if is_creating:
                session.expect_late_node(parent_path, node_prefix)
            if contender is not None and contender is not waiter.granted and not contender.ended:
                contender.abandon()

    def available_permits(self) -> int:
        positions = self.session.query(self.path, partial(contenders, self.session, self.path))
        return self.rule.available_permits(positions)

    def entries(self) -> list[Entry]:
        return self.session.query(self.path, self._entries)

    def _entries(self, until_ns: int) -> list[Entry]:
        positions = contenders(self.session, self.path, until_ns)
        for index, first in enumerate(positions):
            with suppress(NoNodeError):  # the holder may have just released the lock
                data, stat = self.session.execute(GetData(f"{self.path}/{first.name}", None), until_ns)
                others = [Entry(position.kind, position.name) for position in positions[index + 1 :]]
                return [Entry(first.kind, first.name, data or b"", stat.ctime), *others]
        return []

    def evict(self, entry: Entry) -> None:
        self.session.query(self.path, partial(self.session.remove, self.path, entry.name))

    def names(self) -> list[bytes]:
        parent = self.path.rpartition("/")[0]
        names = self.session.query(parent, partial(self.session.children, parent))
        return [unquote_to_bytes(name) for name in sorted(names) if "." not in name]

    def read_record(self) -> bytes:
        read = partial(self.session.execute, GetData(record_path(self.path), None))
        try:
            return self.session.query(self.path, read)[0] or b""
        except NoNodeError:
            return b""

    def clear_record(self) -> None:
        """Clear the job's record, but keep its node, since a run in progress will write to it."""
        self.session.query(self.path, partial(self.session.execute, SetData(record_path(self.path), b"", -1)))


def _create_node(
    contender: Contender, kind: str, data: bytes, keep_parent_node: bool, until_ns: int
) -> tuple[Any, list[str]]:
    """Create the contender's node, then list and watch its parent's children, all in one round trip.

    Return the node's stat and the parent node's children.
    """
    session = contender.session
    parent_path = contender.parent_path
    create = Create if session.is_legacy else Create2
    node = create(f"{parent_path}/{contender.node_prefix}-{kind}-", data, session.acl, _EPHEMERAL_SEQUENTIAL)
    if not keep_parent_node and session.may_have_been_deleted(parent_path):
        session.send_nowait(_CreateContainer(parent_path, b"", session.acl, _CONTAINER))
    while True:
        try:
            created, children = session.execute_all(
                [node, GetChildren(parent_path, contender.note_parent_node_change)], until_ns
            )
            if not keep_parent_node:
                session.record_parent_node_use(parent_path)
            return created[1] if create is Create2 else None, children
        except NoNodeError:
            _create_parent_node(session, parent_path, keep_parent_node or session.is_legacy, until_ns)


def _create_parent_node(session: Session, parent_path: str, permanent: bool, until_ns: int) -> None:
    """Create a lock's parent node or, if that node's parent is missing, its topmost missing ancestor."""
    create, flags = (Create, 0) if permanent else (_CreateContainer, _CONTAINER)
    try:
        session.execute(create(parent_path, b"", session.acl, flags), until_ns)
    except NoNodeError:
        _create_parent_node(session, parent_path.rpartition("/")[0], True, until_ns)
    except NodeExistsError:
        pass


def _contenders_ahead(contender: Contender, positions: list[Position]) -> list[Position]:
    """Set ``contender.path``, and return the contenders ahead of ``contender``."""
    for index, position in enumerate(positions):
        if position.name.startswith(contender.node_prefix):
            contender.path = f"{contender.parent_path}/{position.name}"
            return positions[:index]
    raise Unavailable(_NODE_GONE_REASON)


def _confirm_holder(contender: Contender, stat: Any, until_ns: int) -> None:
    """Make sure that a new holder's session is valid and its node is watched.

    ``stat`` is given if `_create_node` has already set a watch on the parent node.
    """
    session = contender.session
    session.refresh(until_ns)
    if stat is None:
        stat = session.watch(contender.path, contender.mark_gone, until_ns)
    else:
        session.track_node(contender.path, contender.mark_gone)
        if contender.parent_node_changed:
            session.watch_again(contender.path)
    if stat is None or stat.ephemeralOwner != contender.session_id or not contender.held:
        session.forget(contender.path)
        raise Unavailable("the session has just ended")
    contender.fence, contender.created_ms = stat.czxid, stat.ctime


def _wait_for_change(
    contender: Contender,
    conflicting_nodes: list[Position],
    rule: Rule,
    deadline_ns: int | None,
    waiter: PendingAcquire,
) -> BlockingSteps:
    """Wait for a change among the contenders ahead."""
    session = contender.session
    until_ns = now_ns() + max(_POLL_INTERVAL_NS, len(conflicting_nodes) * _POLL_INTERVAL_PER_CONTENDER_NS)
    if deadline_ns is not None:
        until_ns = min(until_ns, deadline_ns)
    reply_deadline_ns = min(until_ns, now_ns() + _POLL_INTERVAL_NS) + _MIN_TIMEOUT_NS

    # With one permit, watch only the immediate predecessor, so that a release wakes only one waiter.
    path = (
        f"{contender.parent_path}/{conflicting_nodes[-1].name}"
        if rule.permits == 1
        else contender.parent_path
    )
    waiter.wake.clear()
    with session.wake_on_change(path, waiter.wake) as watcher, suppress(NoNodeError):
        if rule.permits == 1:
            session.execute(GetData(path, watcher), reply_deadline_ns)
        elif {position.name for position in conflicting_nodes}.difference(
            session.execute(GetChildren(path, watcher), reply_deadline_ns)
        ):
            return
        if not waiter.cancelled:
            yield (until_ns - now_ns()) / 1e9
