"""Code shared by the sync and asyncio semaphores."""

from __future__ import annotations

import logging
import re
from functools import lru_cache
from typing import Any, Unpack

from redbolt._base.arguments import Seconds, check_bool, check_permits
from redbolt._base.signatures import constructor_of, lists_options
from redbolt._locks.holders.callers import Caller
from redbolt._locks.redis.base.base import LockBase
from redbolt._locks.redis.keywords import UnfencedKeywords
from redbolt._locks.redis.lease.lease import Lease
from redbolt._locks.redis.operations.queries import query_number
from redbolt._locks.redis.profile.layout import Layout
from redbolt._locks.redis.profile.redisson import PermitLayout
from redbolt._redis.clients.node import Node, NodeLike
from redbolt._redis.engine import Votes
from redbolt._redis.engine.drivers import Operation, Sender
from redbolt._redis.protocol.command_definition import ALLOW_UNDECLARED_KEYS
from redbolt._redis.protocol.commands import PERMIT_COUNT
from redbolt._redis.protocol.keys import with_hash_tag
from redbolt._redis.protocol.packing import pack_command
from redbolt.errors import quoted

__all__ = ["PermitLock", "count_permits"]

_TOTAL_SCRIPT = b"return 'permits ' .. (redis.call('get', KEYS[1]) or 0) + redis.call('zcard', ARGV[1])"
# Matches an id in a semaphore name. Names that differ only in their ids share one check of the server's
# permit total, which avoids a query for each name.
_ID_PATTERN = re.compile(rb"\d[0-9a-f-]*")
_log = logging.getLogger("redbolt")


@lru_cache(maxsize=1024)
def _totals_seen(host: str, port: int, db: int, key: bytes, permits: int) -> set[int]:
    """Return the cached set of permit totals that the server reported. Callers add to the set."""
    return set()


class _TotalCheckingLayout(PermitLayout):
    """A semaphore layout that warns on the first acquire if ``permits`` differs from the server's total. With
    ``expire_idle``, it also lets an unused counter expire.
    """

    def __init__(self, key: bytes, nodes: tuple[Node, ...], permits: int, expire_idle: bool) -> None:
        super().__init__(key, nodes, permits)
        self._key = key
        self._permits = permits

        node = nodes[0]
        self._totals = _totals_seen(node.host, node.port, node.db, _ID_PATTERN.sub(b"0", key), permits)
        if not self._totals:
            holders_key = with_hash_tag(key) + b":timeout"
            self.reads = pack_command(
                (b"EVAL", ALLOW_UNDECLARED_KEYS + _TOTAL_SCRIPT, b"1", key, holders_key)
            )
        if expire_idle:
            self.after_release = PERMIT_COUNT, (b"idle", *self.extra)

    def note_grant(self, lease: Lease, votes: Votes) -> None:
        if not self.reads:
            return

        self.reads = b""
        for replies in votes.replies():
            for reply in replies:
                if isinstance(reply, bytes) and reply.startswith(b"permits "):
                    self._warn_if_total_differs(int(reply.split()[1]))

    def _warn_if_total_differs(self, total: int) -> None:
        if total != self._permits and total not in self._totals:
            _log.warning(
                "semaphore %s has %d permits on the server, so permits=%d has no effect:"
                " call set_permits(%d) to change that for all processes",
                quoted(self._key), total, self._permits, self._permits,
            )  # fmt: skip
        self._totals.add(total)


class PermitLock(LockBase):
    """A lock that allows up to ``permits`` concurrent holders."""

    permits: int
    _expire_idle: bool
    _layout_type = PermitLayout
    _read_only_options = ("permits",)

    @lists_options(LockBase)
    @constructor_of("Semaphore")
    def __init__(
        self,
        client: NodeLike,
        name: str | bytes,
        permits: int,
        timeout: Seconds | None = None,
        *,
        expire_idle: bool = False,
        **options: Unpack[UnfencedKeywords],
    ) -> None:
        vars(self).update(permits=check_permits(permits), _expire_idle=check_bool(expire_idle, "expire_idle"))
        super().__init__(client, name, timeout, **options)

    _base_init = __init__

    def _init_arguments(self) -> dict[str, Any]:
        # Omit the default value, so that versions without this option can load the pickle.
        optional = {"expire_idle": True} if self._expire_idle else {}
        return {**super()._init_arguments(), "permits": self.permits, **optional}

    def _make_layout(self, key: bytes, nodes: tuple[Node, ...]) -> Layout:
        return _TotalCheckingLayout(key, nodes, self.permits, self._expire_idle)


def count_permits(
    lock: LockBase, engine: Sender, caller: Caller, permits: int | None = None
) -> Operation[int]:
    """Return the number of available permits, after setting the total to ``permits`` if given."""
    new_total = b"" if permits is None else b"%d" % check_permits(permits)
    arguments = new_total, *lock._lock_layout.extra
    return (
        yield from query_number(engine, lock._lock_spec, PERMIT_COUNT, *arguments, writes=bool(new_total))
    )
