"""What the ZooKeeper locks for threads and for tasks have in common."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from datetime import UTC, datetime
from functools import partial
from typing import Any, ClassVar, Final, Generic, NamedTuple, TypeVar
from urllib.parse import unquote

from kazoo.exceptions import NoNodeError

from redbolt._base import process
from redbolt._base.arguments import Seconds, check_bool, key_bytes, seconds
from redbolt._base.clock import now_ns
from redbolt._base.tokens import new_token, read_label
from redbolt._clients.host_lists import listed, read_host_list
from redbolt._holders.labels import Holder, place_label
from redbolt._lock.permits import check_permits
from redbolt._zookeeper.recipe import Contender, Rule, contenders, folder_of
from redbolt._zookeeper.session import Session, Unavailable, session_for
from redbolt.errors import LockError, LockNotOwned, LockTimeout, NodesUnavailable, quoted

__all__ = ["SESSION", "PermitsBase", "ReadWriteBase", "ZooKeeperBase", "read_url"]

L = TypeVar("L", bound="ZooKeeperBase")
T = TypeVar("T")

SESSION: Final = 10.0
"""The default length of a session in seconds."""
ROOT: Final = "/redbolt"
_PAUSE_NS: Final = 20_000_000  # until a question is asked again
_FORM: Final = "zk://host:2181"
_LACKS = (
    "a lock on ZooKeeper lasts as long as the session of its process, so it has no {what}: timeout is the"
    " length of the session"
)
_ELSEWHERE = {"adopt", "lease", "nodes", "set_permits", "waiting"}


class Address(NamedTuple):
    """What a URL such as ``zk://user:password@host:2181,other:2181/folder`` says.

    Attributes:
        hosts: the servers, as kazoo names them.
        folder: where the nodes are; empty for the top.
        login: ``user:password``, or empty.
    """

    hosts: str
    folder: str
    login: str


def read_url(url: str) -> Address:
    """Read the URL of ZooKeeper servers.

    Raises:
        TypeError, ValueError: it is none. The message shows no password.
    """
    if not isinstance(url, str):
        raise TypeError(f"the servers must be a URL such as {_FORM!r}, not {type(url).__name__}")
    found = read_host_list(url, "(?:zk|zookeeper)", 2181, _FORM)
    if found is None:
        raise ValueError(f"the URL of ZooKeeper begins with zk:// and has a server, as in {_FORM}")
    if found.tls or found.options:
        what = "TLS" if found.tls else f"options in the URL, such as {next(iter(found.options))!r}"
        raise ValueError(f"a lock on ZooKeeper has no {what}")
    folder = "".join(f"/{part}" for part in found.path)
    login = unquote(found.login.removesuffix("@"))
    if login and not all(login.partition(":")):
        raise ValueError("a login to ZooKeeper has a user and a password, as in zk://user:password@host")
    return Address(listed(found.addresses), folder, login)


class ZooKeeperBase:
    """A lock on ZooKeeper, without the calls that wait.

    Attributes:
        name: the name of the lock.
        timeout: the length of the session in seconds.
    """

    _rule: Rule = Rule("lock", frozenset({"lock"}))
    _noun: ClassVar[str]

    def __init__(
        self,
        servers: str,
        name: str | bytes,
        timeout: Seconds | None = None,
        *,
        blocking: bool = True,
        blocking_timeout: Seconds | None = None,
        prefix: str = "",
        **unknown: Any,
    ) -> None:
        if unknown:
            raise TypeError(
                f"a lock on ZooKeeper has no option {', '.join(unknown)}; it has timeout, blocking,"
                " blocking_timeout and prefix"
            )
        self.name = name
        self.timeout = SESSION if timeout is None else seconds(timeout, "timeout")
        self.blocking = check_bool(blocking, "blocking")
        self.blocking_timeout = (
            None if blocking_timeout is None else seconds(blocking_timeout, "blocking_timeout", zero=True)
        )
        self._hosts, above, self._login = read_url(servers)
        self._folder = folder_of(above + ROOT, key_bytes(prefix, name))
        self._held: dict[Hashable, Contender] = {}

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {quoted(self.name)} on {self._hosts}>"

    def __getattr__(self, name: str) -> Any:
        if name in _ELSEWHERE:
            raise AttributeError(f"{name} is for locks on Redis and Valkey; a lock on ZooKeeper has none")
        raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")

    @property
    def _session(self) -> Session:
        return session_for(self._hosts, self.timeout, self._login)

    def _owner(self) -> int:
        """The number of the calling thread or task."""
        raise NotImplementedError

    # ---- local state ----

    def _mine(self) -> Contender | None:
        return self._held.get((process.generation, self._owner()))

    @property
    def held(self) -> bool:
        """Whether the caller holds the lock, by the local clock. No server is asked."""
        mine = self._mine()
        return mine is not None and mine.held

    def left(self) -> float:
        """Seconds for which the lock is still valid if the servers do not answer any more; 0.0 if it is not
        held.
        """
        mine = self._mine()
        return 0.0 if mine is None else max(0.0, (mine.valid_until_ns() - now_ns()) / 1e9)

    @property
    def fence(self) -> int | None:
        """A number that is higher than those of all holders before: that of the transaction that has created
        the node. None if the caller does not hold the lock.
        """
        mine = self._mine()
        return None if mine is None else mine.fence

    def extend(self, additional_time: Seconds, replace_ttl: bool = False) -> bool:
        """Not on ZooKeeper.

        Raises:
            TypeError: always.
        """
        raise TypeError(_LACKS.format(what="extend()"))

    def reacquire(self) -> bool:
        """Not on ZooKeeper.

        Raises:
            TypeError: always.
        """
        raise TypeError(_LACKS.format(what="reacquire()"))

    def transaction(self, *keys: Any, **options: Any) -> Any:
        """Not on ZooKeeper.

        Raises:
            TypeError: always.
        """
        raise TypeError("transactions are for data on the server of a lock: use fence with data elsewhere")

    # ---- for the calls that wait ----

    def _deadline_ns(self, blocking: bool | None, blocking_timeout: Seconds | None) -> int | None:
        """When the waiting ends; None for never."""
        blocking = self.blocking if blocking is None else check_bool(blocking, "blocking")
        limit = self.blocking_timeout
        if blocking_timeout is not None:
            limit = seconds(blocking_timeout, "blocking_timeout", zero=True)
        if not blocking:
            limit = 0.0
        return None if limit is None else now_ns() + int(limit * 1e9)

    def _refuses_holder(self, deadline_ns: int | None) -> bool:
        """Whether the caller holds the lock already.

        Raises:
            LockError: it would wait for itself.
        """
        mine = self._mine()
        if mine is None or not mine.held:
            return False
        if deadline_ns is None or deadline_ns > now_ns():
            raise LockError(
                f"lock {quoted(self.name)} is held by this caller already: it would wait for itself"
            )
        return True

    def _keep(self, contender: Contender) -> None:
        self._held[process.generation, self._owner()] = contender

    def _give(self) -> Contender:
        """The caller's lock, which it does not have any more.

        Raises:
            LockNotOwned: it has none.
        """
        mine = self._held.pop((process.generation, self._owner()), None)
        if mine is None:
            raise LockNotOwned(
                f"cannot release lock {quoted(self.name)}: it is not held by this {self._noun}"
            )
        return mine

    def _data(self, caller: str) -> bytes:
        """What the node tells of its holder."""
        return new_token(place_label(caller))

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
        session, until_ns = self._session, now_ns() + int(self.timeout * 1e9)
        while True:
            try:
                return question(until_ns)
            except Unavailable as error:
                if now_ns() + _PAUSE_NS >= until_ns:
                    raise NodesUnavailable(f"cannot tell who holds {quoted(self.name)}: {error}") from error
            session.wait(now_ns() + _PAUSE_NS, unless=lambda: False)

    def _free(self) -> int:
        """How many may still have the lock; at least 0."""
        places = self._answer(partial(contenders, self._session, self._folder))
        return max(0, self._rule.permits - sum(one.kind in self._rule.behind for one in places))

    def _find_holder(self) -> Holder | None:
        return self._answer(self._first_holder)

    def _first_holder(self, until_ns: int) -> Holder | None:
        session = self._session
        for place in contenders(session, self._folder, until_ns):
            try:
                data, stat = session.ask("get", f"{self._folder}/{place.name}", until_ns=until_ns)
            except NoNodeError:
                continue  # it was released just now
            label = read_label(data)
            if label is None:
                return Holder(data, since=datetime.fromtimestamp(stat.ctime / 1000, UTC))
            since = datetime.fromtimestamp(label.since, UTC)
            return Holder(data, label.host, label.pid, label.caller, label.place, since, self.timeout)
        return None

    def _has_node(self, mine: Contender) -> bool:
        if not mine.held:
            return False
        if self._answer(lambda until_ns: self._session.ask("exists", mine.path, until_ns=until_ns)) is None:
            mine.note_gone()
        return mine.held


class PermitsBase(ZooKeeperBase):
    """A lock that as many may hold at once as there are permits.

    Attributes:
        permits: how many there are.
    """

    def __init__(
        self, servers: str, name: str | bytes, permits: int, timeout: Seconds | None = None, **options: Any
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

    def __init__(
        self, servers: str, name: str | bytes, timeout: Seconds | None = None, **options: Any
    ) -> None:
        self.read = self._side(servers, name, timeout, **options)
        self.write = self._side(servers, name, timeout, **options)
        self.read._rule = Rule("read", frozenset({"write"}))
        self.write._rule = Rule("write", frozenset({"read", "write"}))
