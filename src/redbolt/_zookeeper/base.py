"""What the ZooKeeper locks for threads and for tasks have in common."""

from __future__ import annotations

import re
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial
from typing import Any, ClassVar, Final, Generic, TypeVar, Unpack
from urllib.parse import unquote_to_bytes

from kazoo.client import KazooClient
from kazoo.protocol.serialization import Exists

from redbolt._base.arguments import Seconds, check_bool, key_bytes, seconds
from redbolt._base.clock import now_ns
from redbolt._base.connected import Connected, one_server, prefix_for
from redbolt._base.signatures import NoOptions, constructor_of, lists_options
from redbolt._base.tokens import read_label
from redbolt._holders.blocks import Block
from redbolt._holders.callers import Caller, Name, lease_of
from redbolt._holders.labels import Holder
from redbolt._holders.multi_base import waiting_limits
from redbolt._lock.permits import check_permits
from redbolt._profile.keywords import ZooKeeperKeywords
from redbolt._zookeeper.address import Settings, read_address
from redbolt._zookeeper.claims import Claim
from redbolt._zookeeper.connection import Unavailable
from redbolt._zookeeper.recipe import Contender, Rule, contenders, folder_of, queue_of
from redbolt._zookeeper.session import Session, session_for
from redbolt.errors import LockTimeout, NodesUnavailable, quoted

__all__ = ["PermitsBase", "ReadWriteBase", "ZooKeeperBase"]

L = TypeVar("L", bound="ZooKeeperBase")
T = TypeVar("T")

ROOT: Final = "/redbolt"
_LACKS = (
    "a lock on ZooKeeper lasts as long as the session of its process, so it has no {what}: timeout is the"
    " length of the session"
)
_OF_HOLDERS = frozenset(("_own_leases", "_open_blocks", "_is_per_caller", "_reentry_name"))
_ELSEWHERE = {"adopt", "lease", "nodes", "set_permits", "waiting"}


def _check_path(path: str) -> str:
    if not isinstance(path, str):
        raise TypeError(f"path must be a str, not {type(path).__name__}")
    parts = [part for part in path.split("/") if part]
    if not parts or {".", ".."} & set(parts) or re.search(r"[^ -~\xa0-\ud7ff\uf900-\uffef]", path):
        raise ValueError(f"path must be that of a ZooKeeper node, such as '/locks/job', not {quoted(path)}")
    return "/" + "/".join(parts)


class ZooKeeperBase:
    """A lock on ZooKeeper, without the calls that wait.

    Attributes:
        name: the name of the lock.
        timeout: the length of the session in seconds.
    """

    _rule: Rule = Rule("lock", frozenset({"lock"}))
    _is_reentrant: ClassVar[bool] = False
    # Pickles of earlier versions lack these.
    _settings: Settings = ()
    _keeps_folder = False
    _token_label = b""
    _lock_steps: Any = None
    _thread_local = True
    _max_hold: float | None = None
    _on_lost: Callable[[Any, str], object] | None = None

    @constructor_of("Lock")
    def __init__(
        self,
        servers: str | KazooClient | Connected,
        name: str | bytes,
        timeout: Seconds | None = None,
        *,
        blocking: bool = True,
        blocking_timeout: Seconds | None = None,
        prefix: str = "",
        path: str | None = None,
        thread_local: bool = True,
        max_hold: Seconds | None = None,
        on_lost: Callable[[Any, str], object] | None = None,
        **unknown: Unpack[NoOptions],
    ) -> None:
        if unknown:
            raise TypeError(
                f"a lock on ZooKeeper has no option {', '.join(unknown)}; it has timeout, blocking,"
                " blocking_timeout, prefix, path, thread_local, max_hold and on_lost"
            )
        if on_lost is not None and not callable(on_lost):
            raise TypeError(f"on_lost must be callable or None, not {type(on_lost).__name__}")
        if not check_bool(thread_local, "thread_local") and self._is_reentrant:
            raise ValueError("thread_local must be True for a reentrant lock, which belongs to its caller")
        servers, prefix = one_server(servers), prefix_for(servers, prefix)
        self._hosts, above, self._login, self._settings, default_timeout = read_address(servers)
        self.name = name
        self.timeout = default_timeout if timeout is None else seconds(timeout, "timeout")
        self.blocking = check_bool(blocking, "blocking")
        self.blocking_timeout = (
            None if blocking_timeout is None else seconds(blocking_timeout, "blocking_timeout", zero=True)
        )
        self._key = key_bytes(prefix, name)
        self._folder = folder_of(above + ROOT, self._key) if path is None else above + _check_path(path)
        self._keeps_folder = path is not None
        self._thread_local, self._on_lost = thread_local, on_lost
        self._max_hold = None if max_hold is None else seconds(max_hold, "max_hold")
        self._hold_nothing()

    def __getstate__(self) -> dict[str, Any]:
        return {name: value for name, value in vars(self).items() if name not in _OF_HOLDERS}

    def __setstate__(self, state: dict[str, Any]) -> None:
        self._key = unquote_to_bytes(state["_folder"].rpartition("/")[2])
        vars(self).update(state)
        self._hold_nothing()

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {quoted(self.name)} on {self._hosts}>"

    def __getattr__(self, name: str) -> Any:
        if name in _ELSEWHERE:
            raise AttributeError(f"{name} is for locks on Redis and Valkey; a lock on ZooKeeper has none")
        raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")

    @property
    def _session(self) -> Session:
        return session_for(self._hosts, self.timeout, self._login, self._settings)

    def _node_faults(self) -> dict[str, str]:
        fault = self._session.fault
        return {self._hosts: fault} if fault else {}

    def _hold_nothing(self) -> None:
        """Set up what `redbolt._holders.callers.Owned` has."""
        self._own_leases: dict[int, Any] = {}
        self._open_blocks: list[Block] = []
        self._is_per_caller = self._thread_local
        self._reentry_name: Name | None = (
            (self._hosts, self._folder.encode(), b"") if self._is_reentrant else None
        )

    def _calling(self) -> Caller:
        """The thread or task for which a call is made."""
        raise NotImplementedError

    # ---- local state ----

    def _mine(self) -> Claim | None:
        claim: Claim | None = lease_of(self, self._calling())
        return None if claim is None or claim.contender.session.is_inherited else claim

    def _contender(self) -> Contender | None:
        mine = self._mine()
        return None if mine is None else mine.contender

    @property
    def held(self) -> bool:
        """Whether the caller holds the lock, by the local clock. No server is asked."""
        mine = self._mine()
        return mine is not None and mine.held

    def left(self) -> float:
        """Seconds for which the lock is still valid if the servers stop answering; 0.0 if it is not
        held.
        """
        mine = self._mine()
        return 0.0 if mine is None else max(0.0, (mine.contender.valid_until_ns() - now_ns()) / 1e9)

    @property
    def fence(self) -> int | None:
        """A number that is higher than those of all earlier holders: the ID of the transaction that created
        the node. None if the caller does not hold the lock.
        """
        mine = self._mine()
        return None if mine is None else mine.fence

    def extend(self, additional_time: Seconds, replace_ttl: bool = False) -> bool:
        """Not supported on ZooKeeper.

        Raises:
            TypeError: always.
        """
        raise TypeError(_LACKS.format(what="extend()"))

    def reacquire(self) -> bool:
        """Not supported on ZooKeeper.

        Raises:
            TypeError: always.
        """
        raise TypeError(_LACKS.format(what="reacquire()"))

    def transaction(self, *keys: Any, **options: Any) -> Any:
        """Not supported on ZooKeeper.

        Raises:
            TypeError: always.
        """
        raise TypeError("transactions are for data on the server of a lock: use fence with data elsewhere")

    # ---- for the calls that wait ----

    def _deadline_ns(self, blocking: bool | None, blocking_timeout: Seconds | None) -> int | None:
        """The deadline of an acquire; None for no limit."""
        blocking, limit = waiting_limits(self, blocking, blocking_timeout)
        if not blocking:
            limit = 0.0
        return None if limit is None else now_ns() + int(limit * 1e9)

    def _timeout(self, holder: Holder | None) -> LockTimeout:
        """The error of a ``with`` statement that did not get the lock."""
        return LockTimeout(
            f"lock {quoted(self.name)} was not acquired in the time given: somebody else holds it: {holder}"
        )

    # ---- questions ----

    def _answer(self, question: Callable[[int], T]) -> T:
        """The answer to a question, which is asked again if the connection is lost meanwhile, or is not there
        yet.
        """
        try:
            return self._session.persist(question)
        except Unavailable as error:
            raise NodesUnavailable(f"cannot tell who holds {quoted(self.name)}: {error}") from error

    def _free(self) -> int:
        """How many more callers can acquire the lock; at least 0."""
        places = self._answer(partial(contenders, self._session, self._folder))
        return self._rule.free(places)

    def _find_holder(self) -> Holder | None:
        places, data, created_ms = self._answer(partial(queue_of, self._session, self._folder))
        if not places:
            return None
        label = read_label(data)
        if label is None:
            return Holder(
                data or places[0].name.encode(), since=datetime.fromtimestamp(created_ms / 1000, UTC)
            )
        since = datetime.fromtimestamp(label.since, UTC)
        return Holder(
            data,
            host=label.host,
            pid=label.pid,
            caller=label.caller,
            place=label.place,
            since=since,
            left=self.timeout,
        )

    def _has_node(self, mine: Contender | None) -> bool:
        if mine is None or not mine.held:
            return False
        if self._answer(partial(self._session.ask, Exists(mine.path, None))) is None:
            mine.note_gone()
        return mine.held


class PermitsBase(ZooKeeperBase):
    """A lock with one concurrent holder for each permit.

    Attributes:
        permits: how many there are.
    """

    @lists_options(ZooKeeperBase)
    @constructor_of("Semaphore")
    def __init__(
        self,
        servers: str | KazooClient | Connected,
        name: str | bytes,
        permits: int,
        timeout: Seconds | None = None,
        **options: Unpack[ZooKeeperKeywords],
    ) -> None:
        super().__init__(servers, name, timeout, **options)
        self.permits = check_permits(permits)
        self._rule = Rule("permit", frozenset({"permit"}), self.permits)


class ReadWriteBase(Generic[L]):
    """A lock that many readers or one writer may hold.

    Attributes:
        read, write: the two sides.
    """

    _side: type[L]

    @lists_options(ZooKeeperBase)
    @constructor_of("ReadWriteLock")
    def __init__(
        self,
        servers: str | KazooClient | Connected,
        name: str | bytes,
        timeout: Seconds | None = None,
        **options: Unpack[ZooKeeperKeywords],
    ) -> None:
        self.read = self._side(servers, name, timeout, **options)
        self.write = self._side(servers, name, timeout, **options)
        self.read._rule = Rule("read", frozenset({"write"}))
        self.write._rule = Rule("write", frozenset({"read", "write"}))
