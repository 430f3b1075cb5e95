"""Locks by key: acquire returns a token, and any client with the token can release or extend the lock."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, cast

from redbolt._base import process
from redbolt._base.arguments import (
    Seconds,
    check_quorum,
    check_tries,
    key_bytes,
    lease_ms,
    seconds,
)
from redbolt._base.assignments import OptionGuardMixin
from redbolt._base.connected import Connected, check_ignored_defaults, prefix_for
from redbolt._base.redirects import redirect, redirects
from redbolt._base.retry import Retry
from redbolt._base.signatures import constructor_of
from redbolt._locks.redis.keywords import EngineName
from redbolt._locks.redis.operations.by_key import KeyOperations, acquire_key_in_thread
from redbolt._locks.redis.profile.options import (
    DRIFT_FACTOR,
    REDLOCK_NODE_TIMEOUT,
    check_node_timeout,
    default_node_timeout,
)
from redbolt._redis.clients.node import (
    Node,
    NodeLike,
    _with_client_settings,
    as_node,
    as_nodes,
    with_grace,
    with_own_names,
)
from redbolt._redis.clients.replicated_node import with_replicas
from redbolt._redis.clients.urls import as_server_list
from redbolt._redis.clients.valkey_errors import errors_for
from redbolt._redis.engine import Engine, Votes, select_engine
from redbolt._redis.engine.drivers import LockSpec, run
from redbolt._redis.engine.factory import is_slot_engine
from redbolt._redis.protocol.replicas import ReplicaOptions
from redbolt._redis.protocol.timeouts import max_timeout_ns

__all__ = ["Locker"]

# These attributes are not pickled. They are rebuilt after unpickling.
_NOT_PICKLED = ("_by_key", "_lock_engine", "engine_choice")


class _Default(int):
    """A default value that can be distinguished from the same number passed explicitly."""


_DEFAULT_TRIES = _Default(3)


def token_of(votes: Votes | None) -> str | None:
    """Return the lock token from a successful acquire's server replies, or None if ``votes`` is None."""
    return None if votes is None else votes.token.decode()


class Keys(OptionGuardMixin):
    """Base class of `Locker`."""

    _blocks_threads = True
    _init_marker_attribute = "_lock_engine"
    _lacks_options = "renew", "replica_fsync", "quorum", "clock_drift_factor"
    _replicas: int | None = None

    @constructor_of("Locker")
    def __init__(
        self,
        client: NodeLike | Iterable[NodeLike],
        *,
        prefix: str | bytes = "",
        node_timeout: Seconds | None = None,
        engine: EngineName | None = None,
        restart_grace: Seconds | None = None,
        replicas: int | None = None,
    ) -> None:
        if isinstance(client, Connected):
            given = {
                "node_timeout": node_timeout,
                "engine": engine,
                "restart_grace": restart_grace,
                "replicas": replicas,
            }
            check_ignored_defaults(client, type(self), given)
            prefix = prefix_for(client, prefix)
            client = client._nodes if len(client._nodes) > 1 else client._nodes[0]

        if (several := as_server_list(client)) is not None:
            nodes = as_nodes(several, self._blocks_threads)
            default_timeout: float = REDLOCK_NODE_TIMEOUT
        else:
            nodes = (as_node(cast(NodeLike, client), self._blocks_threads),)
            default_timeout = default_node_timeout(nodes[0])
        node_timeout_ns = check_node_timeout(default_timeout if node_timeout is None else node_timeout, nodes)
        replica_options = ReplicaOptions.check({"replicas": replicas}, len(nodes))
        if replica_options is not None:
            node_timeout_ns += replica_options.added_timeout_ns

        # The arguments are kept for pickling.
        self._replicas = replicas
        self._prefix = prefix
        self._given = nodes[0] if several is None else nodes, node_timeout, engine, restart_grace

        key_bytes(prefix, "key")  # raises if the prefix is invalid
        spec = LockSpec(b"", 0, check_quorum(None, len(nodes)), 0, node_timeout_ns, errors=errors_for(nodes))
        self._by_key = KeyOperations(spec, DRIFT_FACTOR, prefix, with_own_names(nodes))

        if restart_grace is not None:
            nodes = with_grace(nodes, seconds(restart_grace, "restart_grace"))
        nodes = with_replicas(nodes, replica_options)
        timeout_ns = max_timeout_ns(node_timeout_ns)
        # The key b"any" is a placeholder. In a cluster, `_engine_for` finds the engine for each real key.
        self._lock_engine, self.engine_choice = select_engine(nodes, engine, b"any", timeout_ns)
        if redirects:
            redirect(self)

    def __getstate__(self) -> dict[str, Any]:
        return {name: value for name, value in vars(self).copy().items() if name not in _NOT_PICKLED}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        client, node_timeout, engine, grace = self._given
        Keys.__init__(
            self,
            client,
            prefix=self._prefix,
            node_timeout=node_timeout,
            engine=engine,
            restart_grace=grace,
            replicas=self._replicas,
        )

    def __repr__(self) -> str:
        return f"<{type(self).__name__} on {', '.join(node.address for node in self.nodes)}>"

    @property
    def nodes(self) -> tuple[Node, ...]:
        """The servers that store the locks."""
        given = self._given[0]
        return _with_client_settings(self._lock_engine.nodes, (given,) if isinstance(given, Node) else given)

    def _engine_for(self, key: str | bytes) -> Engine:
        """Return the engine that sends commands for ``key``.

        In a cluster, the engine depends on the key's hash slot, and can be looked up from any slot's engine.
        """
        engine = self._lock_engine
        return engine.for_key(key_bytes(self._prefix, key)) if is_slot_engine(engine) else engine

    def _acquire_arguments(
        self, key: str | bytes, timeout: Seconds, tries: int, delay: Seconds, blocking_timeout: Seconds | None
    ) -> tuple[LockSpec, Retry, float | None]:
        """Validate the acquire arguments. Return the request parameters, retry policy and timeout."""
        process.check_process()
        max_wait = (
            None if blocking_timeout is None else seconds(blocking_timeout, "blocking_timeout", zero=True)
        )
        count = (
            None if tries is _DEFAULT_TRIES and max_wait is not None else check_tries(tries, "retry_times")
        )
        retry = Retry(count, seconds(delay, "retry_delay", zero=True))
        return self._by_key.spec_for(key, lease_ms(timeout, DRIFT_FACTOR)), retry, max_wait


class Locker(Keys):
    """Acquires and releases locks by key. It stores no state: the token is the proof of ownership.

    A locker uses the same keys as `Lock` and `RedLock`. A token that another library has set works too. A
    locker can be pickled.

    The token of a held lock is ``lock.lease.token`` in redbolt, ``lock.local.token`` in redis-py,
    ``lock.key`` in redlock-py and ``lock.value`` in npm's redlock. To release by token with redis-py, set
    ``lock.local.token = token.encode()`` and call ``lock.release()``. With redlock-py, call
    ``manager.unlock(redlock.Lock(0, resource, token))``.

    Args:
        client: the server or cluster (a URL, a client, a `Node`), or a sequence of servers of which a
            majority must agree, as for `RedLock`.
        prefix: prepended to each key. Default none.
        node_timeout: seconds to wait for a server's reply. Default: as for `Lock`, or for a sequence of
            servers as for `RedLock`.
        engine: ``"native"`` or ``"pure"`` selects an engine; None (the default) selects the best installed.
        restart_grace: as for `Lock`; at least the longest ``timeout`` that any client uses for these locks.
        replicas: as for `Lock`, with its default ``replica_timeout``.

    Raises:
        ValueError, TypeError: an argument is invalid; no command is sent.
        ImportError: the requested engine is not installed.
    """

    def acquire(
        self,
        key: str | bytes,
        timeout: Seconds = 30,
        retry_times: int = _DEFAULT_TRIES,
        retry_delay: Seconds = 0.1,
        *,
        blocking_timeout: Seconds | None = None,
    ) -> str | None:
        """Acquire the lock on a key.

        Args:
            key: name of the lock.
            timeout: length of the lease in seconds, default 30; rounded up to whole milliseconds.
            retry_times: total number of attempts. Default 3; with ``blocking_timeout``, no limit.
            retry_delay: seconds between two attempts, default 0.1.
            blocking_timeout: maximum wait in seconds. Default None: only ``retry_times`` limits the wait.

        Returns:
            The token, or None if another client held the lock on every attempt.

        Raises:
            NodesUnavailable, SetupError: the last attempt could not reach a quorum of servers.
            ValueError, TypeError: an argument is invalid; no command was sent.
        """
        spec, retry, max_wait = self._acquire_arguments(
            key, timeout, retry_times, retry_delay, blocking_timeout
        )
        return acquire_key_in_thread(self._engine_for(key), spec, retry, max_wait, token_of)

    def release(self, key: str | bytes, token: str | bytes) -> bool:
        """Release the lock on a key.

        A retry after `ReleaseUnconfirmed` may return False, because the first call did release the lock.

        Args:
            key: name of the lock.
            token: the token from `acquire`, or the value that another library has set.

        Returns:
            Whether the lock was held with this token. A lock with another token is not released.

        Raises:
            ReleaseUnconfirmed: no quorum of servers confirmed the release in time; it can be retried.
            ValueError, TypeError: an argument is invalid; no command was sent.
        """
        engine = self._engine_for(key)
        return run(self._by_key.release(engine, key, token), engine)

    def extend(self, key: str | bytes, token: str | bytes, seconds: Seconds) -> bool:
        """Set the remaining TTL of the lock on a key.

        The call also waits for servers that are slower than the majority, unless the node timeout exceeds
        half of the new TTL. If a majority still has the token, the key is restored on available servers that
        lost it. If a majority lost the token, it is removed from the other servers too.

        Args:
            key: name of the lock.
            token: the token from `acquire`.
            seconds: the TTL in seconds, from the time of the call.

        Returns:
            Whether the lock was still held with this token. A lease that has ended is not restored.

        Raises:
            NodesUnavailable, SetupError: no quorum of servers replied.
            ValueError, TypeError: an argument is invalid; no command was sent.
        """
        engine = self._engine_for(key)
        length_ms = lease_ms(seconds, DRIFT_FACTOR, "seconds")
        return run(self._by_key.extend(engine, key, token, length_ms), engine)
