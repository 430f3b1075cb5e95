"""The base classes of the ZooKeeper locks, which handle their arguments for threads and tasks."""

from __future__ import annotations

import re
from typing import Any, Final, Unpack

from kazoo.client import KazooClient

from redbolt._base.arguments import Seconds, check_permits, key_bytes
from redbolt._base.assignments import OptionGuardMixin
from redbolt._base.connected import Connected, check_ignored_defaults, one_server, prefix_for
from redbolt._base.signatures import constructor_of, lists_options
from redbolt._locks.keywords import ZooKeeperKeywords
from redbolt._locks.sessions.base import SessionBase
from redbolt._locks.zookeeper.address import read_address
from redbolt._locks.zookeeper.recipe import ParentNode, Rule, parent_path_of
from redbolt._locks.zookeeper.session import Session, session_for
from redbolt._old_pickles import zookeeper_lock_state
from redbolt.errors import quoted

__all__ = ["PermitsBase", "ReadWriteBase", "ZooKeeperBase"]


ROOT: Final = "/redbolt"


def _check_path(path: str) -> str:
    if not isinstance(path, str):
        raise TypeError(f"path must be a str, not {type(path).__name__}")
    parts = [part for part in path.split("/") if part]
    if not parts or {".", ".."} & set(parts) or re.search(r"[^ -~\xa0-\ud7ff\uf900-\uffef]", path):
        raise ValueError(
            f"path must be the path of a ZooKeeper node, such as '/locks/job', not {quoted(path)}"
        )
    return "/" + "/".join(parts)


class ZooKeeperBase(SessionBase):
    """A lock on ZooKeeper. Its fencing token is the ID of the transaction that created its node."""

    _product_name, _extra_options_text = "ZooKeeper", "path, "
    _db_system = "zookeeper"
    _lifetime_hint = (
        "a lock on ZooKeeper lasts as long as the session of its process, so it has no {what}: timeout is the"
        " session timeout"
    )
    _rule: Rule = Rule("lock", frozenset({"lock"}))

    @lists_options(SessionBase)
    @constructor_of("Lock")
    def __init__(
        self,
        servers: str | KazooClient | Connected,
        name: str | bytes,
        timeout: Seconds | None = None,
        **options: Unpack[ZooKeeperKeywords],
    ) -> None:
        if isinstance(servers, Connected):
            check_ignored_defaults(servers, type(self), {**options, "timeout": timeout})
        prefix = prefix_for(servers, options.get("prefix", ""))
        path = options.get("path")
        self._hosts, chroot, self._login, self._session_settings, default_timeout = read_address(
            one_server(servers)
        )
        parent_path = parent_path_of(ROOT, key_bytes(prefix, name)) if path is None else _check_path(path)
        self._folder = chroot + parent_path
        self._keeps_folder = path is not None
        base_options: dict[str, Any] = {**options, "prefix": prefix}
        base_options.pop("path", None)
        super().__init__(name, default_timeout if timeout is None else timeout, **base_options)

    def __setstate__(self, state: dict[str, Any]) -> None:
        super().__setstate__(zookeeper_lock_state(state))

    @property
    def _shared_session(self) -> Session:
        return session_for(self._hosts, self.timeout, self._login, self._session_settings)

    @property
    def _session_backend(self) -> ParentNode:
        return ParentNode(self._shared_session, self._folder, self._rule, self._keeps_folder)

    @property
    def _lock_identity(self) -> tuple[str, bytes]:
        return self._hosts, self._folder.encode()

    @property
    def _entry_kind(self) -> str:
        return self._rule.kind


class PermitsBase(ZooKeeperBase):
    """The base class of semaphores, which allow up to ``permits`` holders at once.

    Attributes:
        permits: the number of permits.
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
        self.permits = check_permits(permits)
        super().__init__(servers, name, timeout, **options)
        self._rule = Rule("permit", frozenset({"permit"}), self.permits)


class ReadWriteBase[L: "ZooKeeperBase"](OptionGuardMixin):
    """A lock that many readers or one writer may hold.

    Attributes:
        read, write: the read lock and the write lock.
    """

    _side_type: type[L]
    _init_marker_attribute = "write"

    @lists_options(ZooKeeperBase)
    @constructor_of("ReadWriteLock")
    def __init__(
        self,
        servers: str | KazooClient | Connected,
        name: str | bytes,
        timeout: Seconds | None = None,
        **options: Unpack[ZooKeeperKeywords],
    ) -> None:
        self.read = self._side_type(servers, name, timeout, **options)
        self.write = self._side_type(servers, name, timeout, **options)
        self.read._rule = Rule("read", frozenset({"write"}))
        self.write._rule = Rule("write", frozenset({"read", "write"}))
