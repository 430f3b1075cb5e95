"""The base class of sync and asyncio locks: configuration and local state."""

from __future__ import annotations

import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, ClassVar, Unpack

from redbolt._base.arguments import Seconds, check_bool, key_bytes, seconds, token_bytes
from redbolt._base.connected import Connected, check_ignored_defaults, one_server, prefix_for
from redbolt._base.events import What
from redbolt._base.redirects import redirect, redirects
from redbolt._base.retry import Retry
from redbolt._base.signatures import NOT_GIVEN, NoOptions, allows_missing_arguments, constructor_of
from redbolt._locks.holders import block_fields
from redbolt._locks.holders.blocks import Block, forget_block, hide_lease, release_block, unhide_lease
from redbolt._locks.holders.call_drivers import CallGenerator
from redbolt._locks.holders.callers import Caller, ReentryName
from redbolt._locks.holders.loss import Loss
from redbolt._locks.redis.base.attributes import (
    LocalToken,
    client_argument,
    reduce_lock,
    set_attribute,
    unexpected_keyword_error,
)
from redbolt._locks.redis.keywords import EngineName, WaitingMethod
from redbolt._locks.redis.lease.holds import Terms
from redbolt._locks.redis.lease.lease import Lease
from redbolt._locks.redis.lease.loss_messages import explain_loss
from redbolt._locks.redis.lease.loss_notifier import OnLost
from redbolt._locks.redis.operations import steps
from redbolt._locks.redis.operations.fence import pack_fence_increment
from redbolt._locks.redis.operations.leases import guard_remaining_lease
from redbolt._locks.redis.operations.ownership import lease_of_caller, lease_of_other_caller
from redbolt._locks.redis.operations.reports import report_loss
from redbolt._locks.redis.operations.steps_protocol import LockSteps
from redbolt._locks.redis.operations.transfer import hand_over
from redbolt._locks.redis.profile import native
from redbolt._locks.redis.profile.layout import Layout, StringLayout
from redbolt._locks.redis.profile.options import (
    MAX_HANDOFFS,
    AcquireOptions,
    check_on_lost,
    check_retry,
    polling_retry,
)
from redbolt._locks.redis.profile.profile import Profile, latest_profile, profile_cache, profile_for
from redbolt._locks.redis.waiting.queue import Queue, SharedQueue, Waiting
from redbolt._locks.redis.waiting.read_write_queues import ReaderQueue, WriterQueue
from redbolt._redis.clients.node import Node, NodeLike, _with_client_settings, as_node, check_key
from redbolt._redis.clients.valkey_errors import Errors
from redbolt._redis.engine import Engine, EngineChoice, is_slot_engine
from redbolt._redis.engine.drivers import LockSpec
from redbolt._redis.protocol.keys import check_braces, related_key
from redbolt.errors import LockError, LockLost, quoted

__all__ = ["OPTIONS", "LockBase", "with_prefix_of"]

OPTIONS = (
    "timeout", "sleep", "blocking", "thread_local", "raise_on_release_error", "prefix", "node_timeout",
    "engine", "max_handoffs", "local_queue", "waiting", "renew", "max_hold", "restart_grace", "fence",
    "replicas", "replica_timeout", "replica_fsync", "confirm_release", "confirm_reentry",
)  # fmt: skip
"""The options stored in a `Profile`, in constructor order."""
_PREFIX_INDEX = OPTIONS.index("prefix")
_log = logging.getLogger("redbolt")
_NO_NAME_MESSAGE = (
    "this lock was made without a name; give it one, or use lock(), unlock() and extend() with a resource"
)


def with_prefix_of(client: Connected, options: tuple[Any, ...]) -> tuple[Any, ...]:
    """Return ``options`` with the key prefix to use for a client that `connect` returned."""
    return *options[:_PREFIX_INDEX], prefix_for(client, options[_PREFIX_INDEX]), *options[_PREFIX_INDEX + 1 :]


def _steps_for(profile: Profile, layout: type[Layout]) -> LockSteps:
    """Return the acquire and release implementation for the profile's engine.

    The return type makes mypy check that the `steps` module implements `LockSteps`.
    """
    if profile.engine_kind == "native" and block_fields.USES_NATIVE_FIELDS:
        return native.steps_for(profile, layout)
    return steps


class LockBase(ABC):
    """Base class for lease-based locks. Uses one server, unless a subclass constructor accepts several."""

    name: str | bytes | None
    timeout: float | None
    sleep: float
    blocking: bool
    blocking_timeout: float | None
    thread_local: bool
    raise_on_release_error: bool
    retry: Retry
    engine_choice: EngineChoice
    _layout_type: ClassVar[type[Layout]] = StringLayout
    _refusal_event: ClassVar[What] = "refused"
    _blocks_threads: ClassVar[bool]
    # Refers to redbolt's own constructor, even if a subclass overrides __init__.
    _base_init: ClassVar[Callable[..., None]]
    _option_names: ClassVar[tuple[str, ...]] = OPTIONS
    # The following attributes implement the `_locks.redis.operations.lock_protocols.RedisLock` protocol.
    _lock_profile: Profile
    _server_key: bytes
    _lock_engine: Engine
    _lock_layout: Layout
    _lock_steps: LockSteps
    _lock_errors: Errors
    _lease_terms: Terms
    _is_per_caller: bool
    _own_leases: dict[int, Lease]
    _open_blocks: list[Block[Lease]]
    _reentry_name: ReentryName | None = None
    _own_queue: Queue | None = None
    _on_lost: OnLost | None
    _token_label: bytes

    @constructor_of("Lock")
    @allows_missing_arguments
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
        engine: EngineName | None = None,
        max_handoffs: int = MAX_HANDOFFS,
        local_queue: bool = True,
        waiting: WaitingMethod | None = None,
        renew: bool | None = None,
        max_hold: Seconds | None = None,
        on_lost: OnLost | None = None,
        restart_grace: Seconds | None = None,
        fence: bool = False,
        replicas: int | None = None,
        replica_timeout: Seconds | None = None,
        replica_fsync: bool = False,
        confirm_release: bool = True,
        confirm_reentry: bool = True,
        **unknown: Unpack[NoOptions],
    ) -> None:
        if unknown or client is NOT_GIVEN or name is NOT_GIVEN:
            client = client_argument(type(self).__name__, client, name, dict(unknown))
        options = (
            timeout, sleep, blocking, thread_local, raise_on_release_error, prefix, node_timeout, engine,
            max_handoffs, local_queue, waiting, renew, max_hold, restart_grace, fence, replicas,
            replica_timeout, replica_fsync, confirm_release, confirm_reentry,
        )  # fmt: skip

        # Fast path: the native constructor initializes the lock if these nodes and options are cached.
        is_pure = engine is not None and engine == "pure"  # comparing None with a string is slow
        if is_pure or not native.set_up_from_cache(profile_cache, self, (client,), name, options):
            if isinstance(client, Connected):
                self._check_unused_defaults(client, options, blocking_timeout, retry, on_lost)
                options = with_prefix_of(client, options)
                client = one_server(client)
            # The native constructor cannot inspect a cluster client, so convert the client to a node and try
            # again.
            nodes = (as_node(client, self._blocks_threads),)
            if is_pure or not native.set_up_from_cache(profile_cache, self, nodes, name, options):
                self._set_up(nodes, name, options)

        if blocking_timeout is not None or retry is not None or on_lost is not None:
            self._set_uncached_options(blocking_timeout, retry, on_lost)

    _base_init = __init__

    def _check_unused_defaults(
        self,
        client: Connected,
        options: tuple[Any, ...],
        blocking_timeout: Seconds | None,
        retry: Retry | None,
        on_lost: OnLost | None,
    ) -> None:
        """Report defaults given to `connect` that were not also passed to this constructor."""
        if client._options:
            arguments = dict(zip(self._option_names, options, strict=True))
            arguments.update(blocking_timeout=blocking_timeout, retry=retry, on_lost=on_lost)
            arguments["expire_idle"] = vars(self).get("_expire_idle", False)
            if self._layout_type is not StringLayout:
                # Do not report ``fence``: for this lock, fencing depends on the lock type, not on an
                # argument.
                arguments["fence"] = True
            if not self._layout_type.is_reentrant:
                # Do not report ``confirm_reentry``, which applies only to reentrant locks.
                arguments["confirm_reentry"] = False
            check_ignored_defaults(client, type(self), arguments)

    def _set_up(self, nodes: tuple[Node, ...], name: str | bytes | None, options: tuple[Any, ...]) -> None:
        """Validate the constructor arguments and initialize the lock, without contacting a server."""
        key = self._key_of(options[_PREFIX_INDEX], name)
        profile = latest_profile(type(self), nodes, options)
        if profile is None:
            profile = profile_for(type(self), nodes, options, partial(self._new_profile, nodes, options, key))
            if profile.engine_kind == "native" and native.set_up_from_cache(
                profile_cache, self, nodes, name, options
            ):
                # The native constructor has initialized this lock, and cached a template that speeds up the
                # next lock.
                return

        attributes = vars(self)
        if "_lock_profile" in attributes:  # __init__ was called again on this object
            attributes["_own_queue"] = None
        attributes.update(profile.attributes)
        attributes["_lock_profile"] = profile
        attributes["name"] = name
        attributes["_server_key"] = key
        attributes["_own_leases"] = {}
        attributes["_open_blocks"] = []

        if profile.needs_per_name_setup:
            self._set_up_for_name()
        if redirects:
            redirect(self)

    def _key_of(self, prefix: str | bytes, name: Any) -> bytes:
        """Validate the user-supplied ``name``, and return the lock's key on the servers."""
        return key_bytes(prefix, name)

    @classmethod
    def _new_profile(cls, nodes: tuple[Node, ...], options: tuple[Any, ...], key: bytes) -> Profile:
        arguments = dict(zip(cls._option_names, options, strict=True))
        profile = Profile(cls._layout_type, nodes, arguments, key)
        profile.attributes["_lock_steps"] = _steps_for(profile, cls._layout_type)
        return profile

    def _set_up_for_name(self) -> None:
        """Initialize the attributes that depend on the lock name; see `Profile.needs_per_name_setup`."""
        profile = self._lock_profile
        key = self._server_key
        layout_type = self._layout_type
        attributes = vars(self)

        if profile.checks_names:
            if self.name is not None:
                check_key(profile.nodes, self.name, key)
            attributes["_lock_engine"] = profile.engine_for(key)
            if is_slot_engine(self._lock_engine) and (layout_type.has_related_keys or profile.options.fence):
                check_braces(key)

        if layout_type is not StringLayout:
            attributes["_lock_layout"] = self._make_layout(key, self._lock_engine.nodes)
        if layout_type.is_reentrant:
            attributes["_reentry_name"] = profile.servers, key, layout_type.read_write_mode

    def _set_uncached_options(
        self, blocking_timeout: Seconds | None, retry: Retry | None, on_lost: OnLost | None
    ) -> None:
        """Validate and set the options that vary too often to be cached in the shared profile."""
        attributes = vars(self)
        if blocking_timeout is not None:
            attributes["blocking_timeout"] = seconds(blocking_timeout, "blocking_timeout", zero=True)
        if retry is not None:
            attributes["retry"] = check_retry(retry, self.sleep)
        if on_lost is not None:
            attributes["_on_lost"] = check_on_lost(on_lost, self._blocks_threads)
            if self._reentry_name is not None:
                attributes["_lease_terms"] = Terms(*self._lease_terms)

    def _init_arguments(self) -> dict[str, Any]:
        """Return the `_base_init` arguments that recreate this lock."""
        profile = self._lock_profile
        return {
            **profile.raw_options,
            "client": profile.nodes[0],
            "name": self.name,
            "on_lost": self._on_lost,
        }

    def _make_layout(self, key: bytes, nodes: tuple[Node, ...]) -> Layout:
        """Return the `Layout` that defines how the lock is stored on the servers."""
        return self._layout_type(key, nodes)

    @classmethod
    def _overrides_make_layout(cls) -> bool:
        """Return whether the native constructor has to call `_make_layout`."""
        return cls._make_layout is not LockBase._make_layout

    @property
    def _lock_spec(self) -> LockSpec:
        """The parameters that operations use to build this lock's requests."""
        layout = self._lock_layout
        profile = self._lock_profile
        fence = related_key(layout.fence, self._server_key) if profile.options.fence else b""
        spec = profile.spec
        # Build the tuple from positional arguments, because `_replace` takes three times as long.
        return LockSpec(
            self._server_key,
            spec.lease_ms,
            spec.quorum,
            spec.drift_ns,
            spec.node_timeout_ns,
            spec.command,
            layout.extra,
            spec.redis_type,
            layout.new_token if layout.makes_tokens else None,
            spec.hand_off,
            layout.channel,
            fence,
            partial(pack_fence_increment, fence, layout.is_always_fenced) if fence else None,
            spec.retry_ns,
            spec.methods,
            spec.has_queue,
            spec.errors,
            layout.reads,
        )

    @property
    def _wait_queue(self) -> Queue:
        """This lock's in-process wait queue. The queue lives as long as any lock object that used it."""
        queue = self._own_queue
        if queue is None:
            queue = self._new_queue(self._lock_profile.options.local_queue)
            self._keep_queue(queue)
        return queue

    def _keep_queue(self, queue: Queue) -> None:
        """Keep a reference to the queue. Bypasses ``__setattr__``, which a subclass may restrict."""
        object.__setattr__(self, "_own_queue", queue)

    def _new_queue(self, is_shared: bool = False) -> Queue:
        """Return the shared wait queue for the lock's name if ``is_shared``, or else a private queue."""
        layout = self._lock_layout
        engine = self._lock_engine
        queue_type: type[Queue]
        if layout.is_read_write:
            queue_type = ReaderQueue if layout.is_shared else WriterQueue
        else:
            queue_type = SharedQueue if layout.is_shared else Queue
        registry = self._lock_profile.registry
        queue = registry.queue_for(self._server_key, engine, queue_type) if is_shared else queue_type(engine)

        if layout.is_fair and self._lock_profile.options.waiting is None and queue.method == "tracking":
            queue.method = Waiting("channel", "not waited yet")
        return queue

    @abstractmethod
    def _current_caller(self) -> Caller:
        """Return the current thread or task."""

    @abstractmethod
    def _loss_of(self, lease: Lease | None) -> Loss:
        """Return the sync or asyncio `Loss` object for a lease."""

    def __setattr__(self, name: str, value: object) -> None:
        set_attribute(self, name, value)

    def __reduce__(self) -> tuple[Any, ...]:
        return reduce_lock(self)

    def __repr__(self) -> str:
        nodes = ", ".join(node.address for node in self.nodes)
        return f"<{type(self).__name__} {self._server_key!r} on {nodes}>"

    # ---- local state: nothing is sent ----

    @property
    def nodes(self) -> tuple[Node, ...]:
        """The servers of the lock."""
        return _with_client_settings(self._lock_engine.nodes, self._lock_profile.nodes)

    @property
    def lease(self) -> Lease | None:
        """The current lease, even if expired, or None. With ``thread_local``, each caller has its own."""
        return lease_of_caller(self, self._current_caller())

    local = LocalToken()
    """For redis-py compatibility: ``lock.local.token`` is the token of `lease`, or None."""

    @property
    def fence(self) -> int | None:
        """The fencing token of the current lease, which is higher than that of every earlier holder. None if
        there is no lease. The lock must have been created with ``fence=True``.
        """
        if not self._lock_profile.options.fence:
            is_plain = self._lock_profile.is_plain
            advice = "create it with fence=True" if is_plain else "use a FencedLock, or Lock(fence=True)"
            raise AttributeError(f"this {type(self).__name__} has no fencing token: {advice}")
        lease = self.lease
        return None if lease is None else lease.fence

    @property
    def waiting(self) -> Waiting:
        """The mechanism that `acquire` uses to wait for the lock.

        One of "queue" (processes queue on the server), "tracking" (the server reports changes to the key),
        "channel" (the release publishes a message) or "polling". The value's ``reason`` attribute explains
        the choice.

        The process at the front of the queue also watches the key, so it shows "tracking". Forcing any
        mechanism but "queue" keeps the lock out of that queue. If the server does not permit a forced
        mechanism, an `acquire` that has to wait raises `SetupError`.

        Except when polling, a process sends at most two requests per second while the lock remains held,
        regardless of the number of waiting threads. Each renewal by the holder adds one request, or three for
        a read-write lock or a semaphore.

        The next thread in a `Lock`'s queue pipelines its acquire: it sends the command before the holder
        releases. This saves a round trip, including for transactions. The lease is then measured from just
        before the command was sent. If the lock is not released within about 0.1 seconds, the thread waits
        for a notification as usual. This requires the ``BZPOPMIN`` permission. The acquire is not pipelined:

        - by a task, or by a lock with ``fence`` or ``restart_grace``;
        - with a lease under 3 seconds, or a node timeout under 1 second;
        - when less than the node timeout plus 0.25 seconds is left of ``blocking_timeout``;
        - while the server refuses further connections.
        """
        return self._wait_queue.method

    @property
    def held(self) -> bool:
        """Whether the current lease is valid according to the local clock. Does not contact a server."""
        if (lease := self.lease) is None:
            return False
        if lease.held:
            return True
        report_loss(self, lease)
        return False

    def left(self) -> float:
        """Return the lease's remaining seconds by the local clock, or 0.0 if the lock is not held."""
        lease = self.lease
        return 0.0 if lease is None else lease.left()

    @property
    def lost(self) -> Any:
        """Whether the current lease was lost. The derived classes define the type."""
        return self._loss_of(self._lease_to_watch())

    def _lease_to_watch(self) -> Lease | None:
        """Return the lease that the `lost` property should monitor for the caller.

        Raises:
            LockNotOwned: another thread or task holds the lock. A loss would not be reported to the caller.
        """
        caller = self._current_caller()
        lease = lease_of_caller(self, caller)
        if lease is None and lease_of_other_caller(self, caller) is not None:
            raise self._lock_errors.LockNotOwned(
                f"lock {self._server_key!r} is held by another {caller.noun}: read lock.lost in that"
                f" {caller.noun}, and pass the object on",
                self._server_key,
            )
        return lease

    def _node_faults(self) -> dict[str, str]:
        """Map the address of each unresponsive node to an error description."""
        unavailable = self._lock_engine.unavailable()
        if not unavailable:
            return {}
        return {
            node.address: "it does not answer"
            for bit, node in enumerate(self._lock_engine.nodes)
            if unavailable >> bit & 1
        }

    # ---- helpers for methods that send commands ----

    def _acquire_options(
        self,
        sleep: Seconds | None = None,
        blocking: bool | None = None,
        blocking_timeout: Seconds | None = None,
        token: str | bytes | None = None,
        unknown: Mapping[str, object] | None = None,
    ) -> AcquireOptions:
        """Validate the arguments of `acquire`. Omitted arguments default to the lock's settings."""
        if unknown:
            raise unexpected_keyword_error("acquire()", unknown)
        if not self._server_key:
            raise ValueError(_NO_NAME_MESSAGE)

        retry = self.retry
        timeout = self.blocking_timeout
        if sleep is not None:
            retry = polling_retry(seconds(sleep, "sleep", zero=True), retry.count)
        if blocking is not True and blocking is not False:
            blocking = self.blocking if blocking is None else check_bool(blocking, "blocking")
        if blocking_timeout is not None:
            timeout = seconds(blocking_timeout, "blocking_timeout", zero=True)
        fields = retry, blocking, timeout, None if token is None else token_bytes(token)
        return tuple.__new__(AcquireOptions, fields)  # the constructor would cost a Python call

    def _check_named(self) -> None:
        if not self._server_key:
            raise ValueError(_NO_NAME_MESSAGE)

    def _check_transactions(self) -> None:
        """Raise TypeError if this lock type does not support transactions."""
        if not self._lock_layout.has_transactions:
            raise TypeError(f"a {type(self).__name__} has no transactions: use a Lock or a ReentrantLock")

    def _hand_over(self, lease: Lease) -> None:
        hand_over(self, lease)

    def _raise_timeout_if_mocked(self, acquire: object) -> None:
        """Raise LockTimeout if `acquire` is mocked, to avoid querying a server for the error details."""
        if not getattr(acquire, "__qualname__", "").endswith(".acquire"):
            key = self._server_key
            raise self._lock_errors.LockTimeout(f"timed out waiting for lock {key!r}", key)

    def _end_block_calls(
        self,
        block: Block[Lease] | None,
        release: Callable[[], object],
        release_other: Callable[[Lease | None], object],
        is_same_release: bool = False,
    ) -> CallGenerator:
        """End a block and release its lease. Without a block, release the caller's lease.

        Args:
            block: the block that ends.
            release: the lock's ``release`` method, possibly overridden. Releases the caller's lease.
            release_other: releases any other lease, such as that of a block that began in another thread or
                task.
            is_same_release: whether ``release`` does no more than pass its lease to ``release_other``.
        """
        hidden = None
        if block is not None:
            hidden = hide_lease(self, block)
            forget_block(self, block)
        if block is None or block.lease is None:
            yield release
            return

        def release_lease(lease: Lease | None) -> object:
            return release() if lease is self.lease else release_other(lease)

        try:
            steps = self._lock_steps
            current = steps.lease_of(self, block.caller)
            releases = release_other if is_same_release else release_lease
            yield from release_block(block, current, releases, self._lost_in_block_error, steps.is_held)
        except LockError:
            block.watch = None
            raise
        else:
            block.watch = None
        finally:
            if hidden is not None:
                unhide_lease(hidden)
            guard_remaining_lease(self, block.caller)

    def _has_unreleased_hold(self, block: Block[Lease], count: int) -> bool:
        """Return whether an interrupted ``with`` block has not released its lease yet. ``count`` is the
        lease's hold count when the block was entered.
        """
        lease = block.lease
        return (
            lease is not None
            and not (lease._ended or lease._inherited)
            and lease.owner == block.caller.owner
            and lease.count >= count
        )

    def _lost_in_block_error(self, lease: Lease, reason: str) -> LockLost:
        key = self._server_key
        message = explain_loss(lease, f"lock {key!r} was lost while its block ran: {reason}")
        return self._lock_errors.LockLost(message, key)

    def _report_release_error(self, release_error: LockError, error: BaseException | None) -> None:
        """Report a failed release after a ``with`` block, without masking the block's own ``error``."""
        if error is not None:
            error.add_note(f"and the lock was not released cleanly: {release_error}")
        elif self.raise_on_release_error:
            raise release_error
        else:
            _log.warning("lock %s was not released cleanly: %s", quoted(self._server_key), release_error)
