"""The common base of the locks for threads and for tasks: settings, and state that is known locally."""

from __future__ import annotations

import logging
from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import partial
from typing import Any, ClassVar

from redbolt._base import process
from redbolt._base.arguments import Seconds, as_seconds, check_bool, key_bytes, seconds, token_bytes
from redbolt._clients.valkey_errors import speak_as_clients
from redbolt._engine import Engine, EngineChoice, chosen
from redbolt._holders.loss_notifier import OnLost
from redbolt._holders.states import Holders
from redbolt._lock.attributes import given_to, reduced, set_attribute, unexpected
from redbolt._lock.backend import LockBackend
from redbolt._lock.hand_over import hand_over
from redbolt._profile.layout import Layout, StringLayout
from redbolt._profile.options import (
    DRIFT_FACTOR,
    MAX_HANDOFFS,
    AcquireOptions,
    LockOptions,
    node_limit,
    polling,
    retry_of,
)
from redbolt._waiting.queue import Queue, Waiting
from redbolt.errors import LockError, LockLost, LockNotOwned, quoted
from redbolt.lease import Lease, Loss
from redbolt.node import Node, NodeLike, as_node, check_key, with_grace
from redbolt.retry import Retry

__all__ = ["LockBase"]

_log = logging.getLogger("redbolt")
_NAMELESS = (
    "this lock was made without a name; give it one, or use lock(), unlock() and extend() with a resource"
)


class LockBase(ABC):
    """A lock with a lease, on one server unless the constructor of a derived class accepts several."""

    name: str | bytes | None
    timeout: float | None
    sleep: float
    blocking: bool
    blocking_timeout: float | None
    thread_local: bool
    raise_on_release_error: bool
    retry: Retry
    engine_choice: EngineChoice
    _layout: ClassVar[type[Layout]] = StringLayout
    _backend_type: ClassVar[type[LockBackend]] = LockBackend
    _blocks_threads: ClassVar[bool]
    _construct: ClassVar[Callable[..., None]]  # redbolt's constructor; a derived class may have another
    _backend: LockBackend
    _engine: Engine
    _queue: Queue

    def __init__(
        self,
        client: NodeLike,
        name: str | bytes,
        timeout: Seconds | None = None,
        sleep: Seconds = 0.1,
        blocking: bool = True,
        blocking_timeout: Seconds | None = None,
        thread_local: bool = True,
        raise_on_release_error: bool = True,
        *,
        prefix: str | bytes = "",
        retry: Retry | None = None,
        node_timeout: Seconds | None = None,
        engine: str | None = None,
        max_handoffs: int = MAX_HANDOFFS,
        local_queue: bool = True,
        waiting: str | None = None,
        renew: bool | None = None,
        max_hold: Seconds | None = None,
        on_lost: OnLost | None = None,
        restart_grace: Seconds | None = None,
        fence: bool = False,
        replicas: int = 0,
        replica_timeout: Seconds | None = None,
        replica_fsync: bool = False,
        **unknown: Any,
    ) -> None:
        given = given_to(self, locals())
        given["client"] = node = as_node(client, self._blocks_threads)
        if node_timeout is None:
            given["node_timeout"] = node_limit(node)
        self._set_up(given, (node,), key_bytes(prefix, name))

    _construct = __init__

    def _set_up(
        self,
        given: dict[str, Any],
        nodes: tuple[Node, ...],
        key: bytes,
        drift_factor: float = DRIFT_FACTOR,
    ) -> None:
        """Check the arguments of the constructor and set up the lock. Sends nothing."""
        if given["name"] is not None:
            check_key(nodes, given["name"], key)
        speak_as_clients(self, nodes)
        timeout, blocking_timeout = given["timeout"], given["blocking_timeout"]
        timeout = None if timeout is None else as_seconds(timeout, "timeout")
        sleep = seconds(given["sleep"], "sleep", zero=True)
        if blocking_timeout is not None:
            blocking_timeout = seconds(blocking_timeout, "blocking_timeout", zero=True)
        retry = retry_of(given["retry"], sleep)
        options = LockOptions.check(given, key, len(nodes), drift_factor)
        if given["restart_grace"] is not None:
            nodes = with_grace(nodes, seconds(given["restart_grace"], "restart_grace"))
        engine, choice = chosen(nodes, given["engine"], key)
        # This bypasses the checks of __setattr__. With fewer than 30 attributes, and if __dict__ is not read,
        # the interpreter stores them in the object itself, where access is fastest.
        put = partial(object.__setattr__, self)
        put("name", given["name"])
        put("timeout", timeout)
        put("sleep", sleep)
        put("blocking", check_bool(given["blocking"], "blocking"))
        put("blocking_timeout", blocking_timeout)
        put("thread_local", options.thread_local)
        put("raise_on_release_error", check_bool(given["raise_on_release_error"], "raise_on_release_error"))
        put("retry", retry)
        put("engine_choice", choice)
        layout = self._make_layout(key, engine.nodes)
        if (layout.is_reentrant or layout.is_shared) and not options.thread_local:
            raise ValueError("thread_local must be True: this lock belongs to the thread that holds it")
        if layout.has_fence:
            options = options._replace(fence=True, max_handoffs=0)
        elif options.fence and type(layout) is not StringLayout:
            raise ValueError(
                "fence=True is for Lock and RedLock; a reentrant lock with a fence is FencedLock"
            )
        if options.waiting == "channel" and not layout.channel:
            raise ValueError("waiting must not be 'channel': nothing is published when this lock is released")
        holders = self._make_holders(engine, options, layout)
        backend = self._backend_type(self, options, engine, layout, holders)
        put("_backend", backend)
        put("_engine", engine)
        put("_queue", backend.queue)

    def _make_layout(self, key: bytes, nodes: tuple[Node, ...]) -> Layout:
        """How the lock is stored."""
        return self._layout(key, nodes)

    @abstractmethod
    def _make_holders(self, engine: Engine, options: LockOptions, layout: Layout) -> Holders:
        """The possible holders of the lock: threads or tasks."""

    @abstractmethod
    def _loss_of(self, lease: Lease | None) -> Loss:
        """The object that reports the loss of a lease to a thread or a task."""

    def __setattr__(self, name: str, value: object) -> None:
        set_attribute(self, name, value)

    def __reduce__(self) -> tuple[Any, ...]:
        return reduced(self)

    def __repr__(self) -> str:
        nodes = ", ".join(node.address for node in self.nodes)
        return f"<{type(self).__name__} {self._backend.key!r} on {nodes}>"

    # ---- local state: nothing is sent ----

    @property
    def nodes(self) -> tuple[Node, ...]:
        """The servers of the lock."""
        return self._engine.nodes

    @property
    def lease(self) -> Lease | None:
        """The current lease (with ``thread_local``, that of the caller), even if it has expired. None if
        there is none.
        """
        backend = self._backend
        return backend.lease_of_caller(backend.holders.current())

    @property
    def fence(self) -> int | None:
        """The fencing number of the current lease, which is higher than that of every holder before. None if
        there is no lease. The lock must have been made with ``fence=True``.
        """
        if not self._backend.options.fence:
            raise AttributeError(f"this {type(self).__name__} has no fence: make it with fence=True")
        lease = self.lease
        return None if lease is None else lease.fence

    @property
    def waiting(self) -> Waiting:
        """How `acquire` waits while the lock is taken: "tracking" (the server reports changes of the key),
        "channel" (the release publishes a message) or "polling". The attribute ``reason`` says why.
        """
        return self._queue.method

    @property
    def held(self) -> bool:
        """Whether the current lease is valid, according to the local clock. No server is asked."""
        lease = self.lease
        return lease is not None and lease.held

    def left(self) -> float:
        """Seconds for which the current lease is still valid, according to the local clock; 0.0 if the lock
        is not held.
        """
        lease = self.lease
        return 0.0 if lease is None else lease.left()

    @property
    def lost(self) -> Any:
        """Whether the current lease was lost. The derived classes define the type."""
        return self._loss_of(self._lease_to_watch())

    def _lease_to_watch(self) -> Lease | None:
        """The caller's lease, for `lost`.

        Raises:
            LockNotOwned: another thread or task holds the lock. A loss would not be reported to the caller.
        """
        lease, backend = self.lease, self._backend
        if lease is None and backend.lease_of_others() is not None:
            raise LockNotOwned(
                f"lock {backend.key!r} is held by another {backend.holders.noun}: read lock.lost there, and"
                " pass it on",
                backend.key,
            )
        return lease

    # ---- helpers of the methods that send commands ----

    def _acquire_options(
        self,
        sleep: Seconds | None,
        blocking: bool | None,
        blocking_timeout: Seconds | None,
        token: str | bytes | None,
        unknown: dict[str, Any],
    ) -> AcquireOptions:
        """Check the arguments of one acquire. The settings of the lock replace omitted ones."""
        if unknown:
            raise unexpected("acquire()", unknown)
        process.check_process()
        self._check_named()
        retry, timeout = self.retry, self.blocking_timeout
        if sleep is not None:
            retry = polling(seconds(sleep, "sleep", zero=True), retry.count)
        blocking = self.blocking if blocking is None else check_bool(blocking, "blocking")
        if blocking_timeout is not None:
            timeout = seconds(blocking_timeout, "blocking_timeout", zero=True)
        return AcquireOptions(retry, blocking, timeout, None if token is None else token_bytes(token))

    def _check_named(self) -> None:
        if not self._backend.key:
            raise ValueError(_NAMELESS)

    def _check_transactions(self) -> None:
        """Raise TypeError if the lock has no transactions."""
        if not self._backend.layout.has_transactions:
            raise TypeError(f"a {type(self).__name__} has no transactions: use a Lock or a ReentrantLock")

    def _hand_over(self, lease: Lease) -> None:
        hand_over(self._backend, lease)

    def _lost_meanwhile(self, reason: str) -> LockLost:
        key = self._backend.key
        return LockLost(f"lock {key!r} was lost while its block ran: {reason}", key)

    def _not_clean(self, problem: LockError, error: BaseException | None) -> None:
        """Report a failed release after a ``with`` block. ``error``, the exception of the block, is kept."""
        if error is not None:
            error.add_note(f"and the lock was not released cleanly: {problem}")
        elif self.raise_on_release_error:
            raise problem
        else:
            _log.warning("lock %s was not released cleanly: %s", quoted(self._backend.key), problem)
