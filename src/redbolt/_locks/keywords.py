"""TypedDicts for the ``**options`` that all backends share, and for those of SQL and ZooKeeper.

`redbolt._locks.redis.keywords` has the options of the locks on Redis.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypedDict

from redbolt._base.arguments import Seconds

# ---- groups of options ----


class BlockingKeywords(TypedDict, total=False):
    blocking: bool
    blocking_timeout: Seconds | None


class TimeoutKeywords(TypedDict, total=False):
    timeout: Seconds | None


class PathKeywords(TypedDict, total=False):
    path: str | None


class SchemaKeywords(TypedDict, total=False):
    schema: str | None


# ---- the options of each call ----


class SessionMemberKeywords(TypedDict, total=False):
    """Options of each lock in a MultiLock on ZooKeeper or a database."""

    prefix: str
    thread_local: bool
    max_hold: Seconds | None
    on_lost: Callable[[Any, str], object] | None


class SessionKeywords(BlockingKeywords, SessionMemberKeywords):
    """The options that locks on ZooKeeper and on a database have in common."""


class SqlKeywords(SessionKeywords, SchemaKeywords):
    """Options of a lock on a database."""


class SqlConnectKeywords(TimeoutKeywords, SqlKeywords):
    """Options of `redbolt.sql.connect`."""


class ZooKeeperKeywords(SessionKeywords, PathKeywords):
    """Options of a lock on ZooKeeper."""


class ZooKeeperConnectKeywords(TimeoutKeywords, ZooKeeperKeywords):
    """Options of `redbolt.zookeeper.connect`."""
