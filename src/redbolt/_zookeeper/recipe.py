"""How a lock is acquired on ZooKeeper: contenders are ephemeral nodes in a folder, in the order of arrival.

The source of the recipe is https://zookeeper.apache.org/doc/current/recipes.html. Each node begins with a
mark of its own, so that it is found again if the reply to its creation was lost.
"""

from __future__ import annotations

import threading
import uuid
from dataclasses import dataclass, field
from typing import Final, NamedTuple
from urllib.parse import quote

from kazoo.exceptions import NoNodeError

from redbolt._base.clock import now_ns
from redbolt._zookeeper.session import Session, Unavailable
from redbolt.errors import LockLost, NodesUnavailable, ReleaseUnconfirmed

__all__ = ["Contender", "Place", "Rule", "acquire", "contenders", "folder_of", "release"]

_GONE: Final = "its node is gone from the servers"
_PAUSE: Final = 0.05  # seconds, while the servers do not answer
_LEAST_NS: Final = 1_000_000_000  # for which the servers may answer, also if nobody waits for the lock
_CHECK_NS: Final = 5_000_000_000  # how often a waiter looks although nothing was reported


class Place(NamedTuple):
    """A node in the folder of a lock: its number, its kind and its name."""

    number: int
    kind: str
    name: str


class Rule(NamedTuple):
    """Who has to wait for whom.

    Attributes:
        kind: of this contender.
        behind: the kinds that it waits for.
        permits: how many of them may be before it.
    """

    kind: str
    behind: frozenset[str]
    permits: int = 1


@dataclass
class Contender:
    """An acquired lock.

    Attributes:
        path: its node.
        session_id: the session that the node belongs to.
        fence: the number of the transaction that has created it; later ones have higher numbers.
        ended: whether it was released.
    """

    session: Session
    folder: str
    mark: str
    path: str
    session_id: int
    fence: int
    ended: bool = False
    lost: str = ""
    released: threading.Event = field(default_factory=threading.Event)

    def valid_until_ns(self) -> int:
        """Until when the lock is surely held; 0 after it has ended."""
        return 0 if self.ended or self.lost else self.session.valid_until_ns(self.session_id)

    @property
    def held(self) -> bool:
        """Whether the lock is held, by the local clock. Once it was not, it stays lost, also if the servers
        answer again before they have ended the session.
        """
        if now_ns() < self.valid_until_ns():
            return True
        if not self.ended and not self.lost:
            self.lost = "the servers have not answered for so long that its session may have ended"
        return False

    @property
    def reason(self) -> str:
        """Why the lock was lost; empty if it was not."""
        return "" if self.held else self.lost

    def note_gone(self) -> None:
        """Its node was deleted. That is a loss, unless the lock was released."""
        if not self.ended and not self.lost:
            self.lost = _GONE

    def abandon(self) -> None:
        """Give the lock up without waiting for the servers. They remove the node as soon as they answer."""
        self.ended = True
        self.released.set()
        self.session.remove_later(self.folder, self.mark)


def folder_of(root: str, name: str | bytes) -> str:
    """The folder of a lock. A slash in the name does not begin another folder."""
    return f"{root}/{quote(name, safe=':@,~ ').replace('.', '%2E')}"


def contenders(session: Session, folder: str, until_ns: int) -> list[Place]:
    """All nodes of a lock, in the order in which they came."""
    try:
        children = session.ask("get_children", folder, until_ns=until_ns)
    except NoNodeError:
        return []
    places = []
    for child in children:
        _, kind, number = child.rsplit("-", 2)
        places.append(Place(int(number), kind, child))
    return sorted(places)


def acquire(
    session: Session, folder: str, rule: Rule, data: bytes, deadline_ns: int | None, stop: threading.Event
) -> Contender | None:
    """Acquire a lock.

    Args:
        session: the session.
        folder: where the contenders are.
        rule: who goes first.
        data: what the node tells of its holder.
        deadline_ns: when the waiting ends; None for never. In the past: there is one attempt.
        stop: set when nobody wants the lock any more.

    Returns:
        The contender; None if the time is over and somebody else has the lock.

    Raises:
        NodesUnavailable: the servers did not answer until the deadline; without one, for as long as a session
            lasts.
        SetupError: the servers refuse the request.
    """
    mark = uuid.uuid4().hex
    replied_ns = now_ns()
    mine: Place | None = None
    in_doubt = False  # whether there may be a node that is not known
    try:
        while not stop.is_set():
            limit_ns = replied_ns + int(session.timeout * 1e9)
            if deadline_ns is not None:
                limit_ns = max(deadline_ns, replied_ns + _LEAST_NS)
            try:
                places = contenders(session, folder, limit_ns) if mine is not None or in_doubt else []
                mine = next((one for one in places if one.name.startswith(mark)), None)
                if mine is None:  # there was none, or its session has ended
                    in_doubt = True
                    mine = _enter(session, folder, f"{mark}-{rule.kind}-", data, limit_ns)
                    in_doubt = False
                    places = contenders(session, folder, limit_ns)
                before = [one for one in places if one < mine and one.kind in rule.behind]
                if len(before) < rule.permits and mine in places:
                    return _acquired(session, folder, mark, mine, limit_ns)
                replied_ns = now_ns()
                if deadline_ns is not None and now_ns() >= deadline_ns:
                    session.remove(folder, mine.name, limit_ns)
                    return None
                if mine in places:
                    _wait(session, folder, before, rule, deadline_ns, stop)
                    replied_ns = now_ns()  # no reply was due in the meantime
            except Unavailable as error:
                in_doubt = True
                if now_ns() >= limit_ns:
                    raise NodesUnavailable(f"cannot acquire {folder!r}: {error}", folder) from error
                session.wait(now_ns() + int(_PAUSE * 1e9), stop.is_set)
    except BaseException:
        session.remove_later(folder, mark)
        raise
    session.remove_later(folder, mark)
    return None


def _enter(session: Session, folder: str, prefix: str, data: bytes, until_ns: int) -> Place:
    """Create the node of a contender."""
    while True:
        try:
            path = session.ask(
                "create", f"{folder}/{prefix}", data, ephemeral=True, sequence=True, until_ns=until_ns
            )
        except NoNodeError:
            session.ask("ensure_path", folder, until_ns=until_ns)
            continue
        name = path.rpartition("/")[2]
        _, kind, number = name.rsplit("-", 2)
        return Place(int(number), kind, name)


def _acquired(session: Session, folder: str, mark: str, mine: Place, until_ns: int) -> Contender:
    contender = Contender(session, folder, mark, f"{folder}/{mine.name}", session.id, fence=0)
    session.refresh(until_ns)
    stat = session.watch(contender.path, contender.note_gone, until_ns)
    if stat is None or stat.ephemeralOwner != contender.session_id or not contender.held:
        raise Unavailable("the session has just ended")
    contender.fence = stat.czxid
    session.used(folder)
    return contender


def _wait(
    session: Session,
    folder: str,
    before: list[Place],
    rule: Rule,
    deadline_ns: int | None,
    stop: threading.Event,
) -> None:
    """Wait until the contenders before have changed."""
    change = threading.Event()
    until_ns = now_ns() + _CHECK_NS if deadline_ns is None else min(deadline_ns, now_ns() + _CHECK_NS)
    if rule.permits == 1:  # only the one before is of interest, so that a release wakes only one waiter
        spot = f"{folder}/{before[-1].name}"
        if session.ask("exists", spot, lambda event: change.set(), until_ns=until_ns + 1_000_000_000) is None:
            return
    else:
        children = session.ask(
            "get_children", folder, lambda event: change.set(), until_ns=until_ns + 1_000_000_000
        )
        if not {one.name for one in before} <= set(children):
            return
    while not change.is_set() and not stop.is_set() and now_ns() < until_ns:
        change.wait(min(0.5, max(0.0, (until_ns - now_ns()) / 1e9)))


def release(contender: Contender) -> None:
    """Release a lock.

    Raises:
        LockLost: it was lost before.
        ReleaseUnconfirmed: the servers did not answer. The node is removed as soon as they do.
    """
    session, folder = contender.session, contender.folder
    reason = contender.reason
    contender.ended = True
    contender.released.set()
    try:
        session.ask("delete", contender.path, until_ns=now_ns() + int(session.timeout * 1e9))
        found = True
    except NoNodeError:
        found = False
    except Unavailable as error:
        session.remove_later(folder, contender.mark)
        if not reason:
            raise ReleaseUnconfirmed(f"cannot release {folder!r}: {error}", folder) from error
        found = False
    if reason or not found:
        contender.lost = reason or _GONE
        raise LockLost(f"lock {folder!r} was lost before it was released: {contender.lost}", folder)
