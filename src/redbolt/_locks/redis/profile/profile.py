"""Profiles hold the validated state shared by lock objects with the same class, servers and options."""

from __future__ import annotations

import threading
from collections.abc import Callable, Hashable, Mapping
from datetime import timedelta
from operator import is_
from typing import Any, Final

from redbolt._base import process
from redbolt._base.arguments import as_seconds, check_bool, key_bytes, seconds
from redbolt._base.log import warn_once
from redbolt._base.redirects import redirects
from redbolt._base.system import ENGINE_VARIABLE, ENVIRONMENT
from redbolt._locks.redis.profile.layout import Layout, StringLayout, settings_for
from redbolt._locks.redis.profile.options import DRIFT_FACTOR, DefaultTimeout, LockOptions, polling_retry
from redbolt._locks.redis.waiting.lock_registry import registry_for
from redbolt._redis.clients.node import Node, with_grace, with_own_names
from redbolt._redis.clients.replicated_node import with_replicas
from redbolt._redis.clients.server_identity import aliases, servers_of, sort_key_of
from redbolt._redis.engine import Engine, is_slot_engine, on_close, on_idle, select_engine
from redbolt._redis.engine.drivers import LockSpec
from redbolt._redis.protocol.commands import REENTRANT_ACQUIRE
from redbolt._redis.protocol.timeouts import max_timeout_ns

__all__ = ["DefaultCount", "DefaultDelay", "Profile", "latest_profile", "profile_cache", "profile_for"]


class DefaultCount(int):
    """Marks the default ``retry_count``, to distinguish it from the same value passed explicitly."""


class DefaultDelay(float):
    """Marks the default ``retry_delay``, to distinguish it from the same value passed explicitly."""


_MAX_PROFILES: Final = 512
_IMMUTABLE_TYPES: Final = frozenset(
    (type(None), bool, int, float, str, bytes, timedelta, DefaultTimeout, DefaultCount, DefaultDelay)
)

profile_cache: Final[dict[Hashable, Profile]] = {}
"""The profile cache of `profile_for`.

The Cython constructor in ``_core/profiles.pxi`` builds the same cache keys, and also stores its templates for
new lock objects here.
"""


class Profile:
    """The state shared by identically configured locks. A profile references no clients or callbacks.

    Args:
        layout: how the locks are stored.
        nodes: the locks' servers.
        raw_options: the constructor's options, keyed by name.
        key: the Redis key of the lock for which the profile is first created.

    Attributes:
        nodes, raw_options: as above.
        options: the checked options.
        settings: the options that the engine needs.
        spec: the request parameters for lock operations. Its key is left empty.
        prefix: the key prefix.
        servers: an identifier for the set of servers. It is equal for all profiles that use these servers.
        registry: this process's leases and waiters on these servers.
        engine_kind: "native" or "pure".
        has_transactions, key_form: whether the locks support transactions, and how their client rewrites and
            encodes keys.
        is_plain: whether the locks are plain string keys, and share their layout.
        has_extra_features: whether the locks use fencing, or a layout other than a plain string key.
        has_contended_fast_path: whether a contended acquire may use
            `redbolt._locks.redis.operations.contended_fast_path`.
        checks_names: whether each lock must check that its client would use the same key, or look up the
            engine for its cluster slot.
        needs_per_name_setup: whether a lock needs setup beyond `attributes`, because of `checks_names` or
            because it has its own layout.
        attributes: the initial attributes of each lock object.
        stocks: the stock profiles with these servers and options, keyed by their other arguments.
        has_missed_replicas: whether too few replicas have ever confirmed a change of one of these stocks.
        may_overwrite_keys: whether an acquire may replace a key of another type, as ``SET NX`` does on
            Kvrocks. None until the servers have been asked; see `redbolt._services.jobs.name_clashes`.

    Raises:
        ValueError, TypeError: an option is invalid.
        ImportError: the engine that was asked for is not installed.
    """

    def __init__(
        self, layout: type[Layout], nodes: tuple[Node, ...], raw_options: Mapping[str, Any], key: bytes
    ) -> None:
        self.nodes = nodes
        self.raw_options = raw_options
        self.stocks: dict[object, Any] = {}
        self.has_missed_replicas = False
        self.may_overwrite_keys: bool | None = None if layout is StringLayout else False
        self.prefix = key_bytes(raw_options["prefix"], "-")[:-1]
        sleep = seconds(raw_options["sleep"], "sleep", zero=True)
        options = LockOptions.check(raw_options, nodes, raw_options.get("clock_drift_factor", DRIFT_FACTOR))
        options = self.options = _adapt_to_layout(options, layout)
        self.spec = _spec_for(options, layout)
        self.settings = settings_for(layout, options.terms, options.quorum, options.node_timeout_ns)
        if raw_options["restart_grace"] is not None:
            nodes = with_grace(nodes, seconds(raw_options["restart_grace"], "restart_grace"))
        nodes = with_replicas(nodes, options.replicas)
        timeout_ns = min(max_timeout_ns(options.node_timeout_ns), options.terms.lease_ms * 1_000_000)
        engine, choice = select_engine(nodes, raw_options["engine"], key, timeout_ns)
        self.engine_kind = choice.name
        self._cluster = engine if is_slot_engine(engine) else None
        self.checks_names = bool(self._cluster or with_own_names(nodes))
        self.has_transactions = layout.has_transactions and "quorum" not in raw_options
        self.key_form = nodes[0].key_form
        self.is_plain = layout is StringLayout
        self.has_extra_features = options.fence or not self.is_plain
        self.has_contended_fast_path = not options.fence and (
            self.is_plain or layout.acquire is REENTRANT_ACQUIRE
        )
        self.needs_per_name_setup = self.checks_names or not self.is_plain
        self.servers = servers_of(engine.nodes)
        self.registry = registry_for(self.servers, layout.acquire)
        self._server_sort_key = sort_key_of(self.servers)
        self.attributes: dict[str, Any] = {
            "timeout": None
            if raw_options["timeout"] is None
            else as_seconds(raw_options["timeout"], "timeout"),
            "sleep": sleep,
            "blocking": check_bool(raw_options["blocking"], "blocking"),
            "blocking_timeout": None,
            "thread_local": options.thread_local,
            "raise_on_release_error": check_bool(
                raw_options["raise_on_release_error"], "raise_on_release_error"
            ),
            "retry": polling_retry(sleep),
            "engine_choice": choice,
            "_lock_engine": engine,
            "_lock_errors": options.errors,
            "_is_per_caller": options.thread_local,
            "_lease_terms": options.terms,
            "_lock_layout": StringLayout(key, nodes),
            "_on_lost": None,
            "_token_label": b"",
        }

    @property
    def server_sort_key(self) -> str:
        """The key by which a `MultiLock` identifies and sorts its locks' servers; see `sort_key_of`."""
        return sort_key_of(self.servers) if self.servers in aliases else self._server_sort_key

    def engine_for(self, key: bytes) -> Engine:
        """Return a lock's engine. In a cluster, this is the engine for the key's slot."""
        engine: Engine = self.attributes["_lock_engine"]
        return engine if self._cluster is None else self._cluster.for_key(key)


def _adapt_to_layout(options: LockOptions, layout: type[Layout]) -> LockOptions:
    """Validate and adjust the options for a lock type."""
    if (layout.is_reentrant or layout.is_read_write) and not options.thread_local:
        raise ValueError("thread_local must be True: this lock belongs to the thread that holds it")
    if options.fence and not layout.is_always_fenced and layout is not StringLayout:
        raise ValueError(
            "fence=True is for Lock and RedLock only: for a reentrant lock with fencing, use FencedLock"
        )
    if options.waiting == "channel" and issubclass(layout, StringLayout):
        raise ValueError("waiting must not be 'channel': nothing is published when this lock is released")
    if options.waiting == "queue" and not (
        (layout.has_queue or layout.is_read_write) and options.local_queue
    ):
        raise ValueError(
            "waiting='queue' needs local_queue=True, and is not supported by fair locks or latches"
        )
    if not options.confirm_reentry and not layout.is_reentrant:
        warn_once(
            "confirm_reentry has no effect on a lock that is not reentrant: leave it out, or use a"
            " ReentrantLock"
        )
    if layout.needs_release_reply:
        options = options._replace(confirm_release=True)
    if layout.is_always_fenced or layout.hand_off is None:
        return options._replace(fence=layout.is_always_fenced, max_handoffs=0)
    return options


def _spec_for(options: LockOptions, layout: type[Layout]) -> LockSpec:
    return LockSpec(
        b"",
        lease_ms=options.terms.lease_ms,
        quorum=options.quorum,
        drift_ns=options.terms.drift_ns,
        node_timeout_ns=options.node_timeout_ns,
        command=layout.acquire,
        redis_type=layout.redis_type,
        hand_off=layout.hand_off,
        retry_ns=layout.retry_ms * 1_000_000,
        has_queue=layout.has_queue and options.local_queue and options.waiting in (None, "queue"),
        errors=options.errors,
    )


# Cython implementation: `set_up_from_cache` in _core/profiles.pxi.
def profile_for(
    lock_type: type, nodes: tuple[Node, ...], options: tuple[Any, ...], make_profile: Callable[[], Profile]
) -> Profile:
    """Return the cached profile for this lock class, servers and options. Call ``make_profile`` on a cache
    miss.
    """
    # Include the option types in the cache key, because True equals 1 but is not a valid timeout.
    types = tuple(map(type, options))
    if not _IMMUTABLE_TYPES.issuperset(types):
        return make_profile()
    # Key the cache by node identity, because nodes that compare equal may have different timeouts. The
    # profile keeps its nodes alive, so their ids stay valid.
    key = (
        lock_type,
        tuple(map(id, nodes)),
        options,
        types,
        ENVIRONMENT.get(ENGINE_VARIABLE),
        threading.local,
    )
    profile = profile_cache.get(key)
    if profile is None:
        if len(profile_cache) >= _MAX_PROFILES:
            profile_cache.clear()
        profile = make_profile()
        # Do not cache while locks are redirected to a test server. On a cache hit, the Cython constructor
        # would skip the redirect.
        if not redirects:
            profile_cache[key] = profile

    if len(nodes) == 1 and not redirects:
        profile_cache[_latest_key(lock_type)] = profile
    return profile


def latest_profile(lock_type: type, nodes: tuple[Node, ...], options: tuple[Any, ...]) -> Profile | None:
    """Return this lock class's most recently used single-server profile, or None if it does not match.

    The node and the options are compared by identity. That takes a third of the time of a full `profile_for`
    lookup (benchmark "Lock", pure engine).
    """
    profile = profile_cache.get(_latest_key(lock_type))
    if profile is None or len(nodes) != 1 or nodes[0] is not profile.nodes[0]:
        return None
    matches = map(is_, options, profile.raw_options.values())  # noqa: B912 - a keyword makes `map` slow
    return profile if all(matches) else None


def _latest_key(lock_type: type) -> Hashable:
    return lock_type, ENVIRONMENT.get(ENGINE_VARIABLE), threading.local


on_close(profile_cache.clear)
on_idle(lambda is_surplus: profile_cache.clear())
process.on_fork(profile_cache.clear)
