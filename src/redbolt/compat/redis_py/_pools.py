"""What `install` knows of a client's connections, and ours lack: a limit, a selected database, a login."""

from __future__ import annotations

from typing import Any, Final

import redis

from redbolt._base import process
from redbolt._base.log import warn_once
from redbolt._clients.client_types import client_behind
from redbolt.compat.redis_py._maintenance import notifications_config_of

__all__ = ["STATEFUL", "PoolState", "note_command", "state_of"]

STATEFUL: Final = frozenset({"AUTH", "HELLO", "RESET", "SELECT", "WAIT", "WAITAOF"})
"""The commands that change their connection, or count only its writes."""

_MAX_SLOTS: Final = 1000
_NO_LIMIT: Final = 2**31
_DEFAULT_LIMIT: Final = 100 if redis.__version__.startswith("8.") else _NO_LIMIT
_UNCOUNTED: Final = (
    "the first WAIT or WAITAOF of a client has not counted the locks that redbolt has sent for it, so the"
    " replicas may lack them. The client sends its locks itself from now on: to have that from the start,"
    " call client.wait(0, 0) after redbolt.compat.install()"
)


class PoolState:
    """The state of one pool, or of one cluster client.

    Attributes:
        doubt: why the client has to send its locks itself from now on; empty if it need not.
        may_listen: whether the pool's limit leaves room for a connection that listens for releases.
        slots: an item for each connection on which the engine may send. A thread takes one while it sends.
        occupant: the sender that has taken the last slot; None while one is free.
        generation: that of the process which has made the slots.
        full_until_ns: until then the client sends, because the server has had too many connections.
        has_answered: whether the server has answered an attempt of an engine in this process.
        has_sent: whether an engine has acquired a lock for it.
        notifications: the result of `notifications_config_of`.
    """

    def __init__(self, pool: object, limit: object, notifications: object) -> None:
        most = limit if isinstance(limit, int) and limit > 0 else _NO_LIMIT
        self._senders = min(most - 1, _MAX_SLOTS) if _is_default(pool, most) else 1
        self.doubt = ""
        self.may_listen = most > 1
        self.has_sent = False
        self.full_until_ns = 0
        self.notifications = notifications
        self.make_slots()

    def make_slots(self) -> None:
        """Begin with all slots free. A forked child lacks the threads that would return theirs."""
        self.slots: list[None] = [None] * self._senders
        self.occupant: object = None
        self.has_answered = False
        self.generation = process.generation


def _is_default(pool: object, limit: int) -> bool:
    """Whether a limit is the library's default. That of a blocking pool is always meant as a limit."""
    has_default = isinstance(pool, redis.ConnectionPool) and not isinstance(
        pool, redis.BlockingConnectionPool
    )
    return limit >= _NO_LIMIT or (has_default and limit == _DEFAULT_LIMIT)


def state_of(client: Any) -> PoolState:
    """The state of a client's pool. A wrapper that forwards to the client gives the same."""
    pool = getattr(client, "connection_pool", None)
    attributes = vars(client_behind(client) or client) if pool is None else vars(pool)
    state: PoolState | None = attributes.get("_redbolt_state")
    if state is None:
        settings = client.nodes_manager.connection_kwargs if pool is None else attributes
        new = PoolState(pool, settings.get("max_connections"), notifications_config_of(client))
        state = attributes.setdefault("_redbolt_state", new)
    elif state.generation != process.generation:
        state.make_slots()
    return state


def note_command(client: Any, name: str) -> None:
    """A client sends a command of `STATEFUL`."""
    try:
        state = state_of(client)
    except (AttributeError, TypeError):  # no engine serves such a client
        return
    if name.startswith("WAIT") and state.has_sent and not state.doubt:
        warn_once(_UNCOUNTED)
    state.doubt = f"the program has sent {name}, which applies only to the client's own connections"
