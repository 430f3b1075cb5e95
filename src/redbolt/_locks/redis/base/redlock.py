"""The base class of quorum locks. It provides the constructor and the manager-style API, in which the lock
name is passed to each call, as in ``lock(resource, ttl_ms)``.

The Redlock algorithm is implemented in:

- Quorum and validity rules: ``_redis/protocol/quorum.py`` (native engine: ``_core/quorum.pxi``).
- Writing to all nodes and undoing failed attempts: ``_redis/pure/engine.py`` (native: ``_core/request.pxi``).
- Release: ``_locks/redis/operations/steps.py`` (native: ``_core/steps.pxi``).
- Retrying after a split vote, for both engines: ``_locks/redis/waiting/split_vote.py``.
- Restoring a lost key after an extension, for both engines: ``_locks/redis/operations/restore.py``.
- Manager-style calls, for both engines: ``_locks/redis/operations/by_key.py``.

``docs/internals/how-it-works.md`` maps each step to its function and test.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final, NoReturn, Unpack

from redbolt._base.arguments import Seconds, as_int, check_tries, key_bytes, lease_ms, seconds
from redbolt._base.clock import now_ns
from redbolt._base.connected import Connected
from redbolt._base.durations import begins_like_a_duration
from redbolt._base.retry import Retry
from redbolt._base.signatures import NoOptions, constructor_of
from redbolt._locks.redis.base.attributes import unexpected_keyword_error
from redbolt._locks.redis.base.base import OPTIONS, LockBase, with_prefix_of
from redbolt._locks.redis.base.redlock_styles import (
    MANAGER_DEFAULTS,
    ignored_by_manager,
    warn_in_manager_style,
    warn_in_named_style,
)
from redbolt._locks.redis.keywords import EngineName, WaitingMethod
from redbolt._locks.redis.lease.loss_notifier import OnLost
from redbolt._locks.redis.operations.by_key import KeyOperations
from redbolt._locks.redis.profile import native
from redbolt._locks.redis.profile.options import DRIFT_FACTOR, MAX_HANDOFFS, REDLOCK_NODE_TIMEOUT
from redbolt._locks.redis.profile.profile import Profile, profile_cache
from redbolt._redis.clients.node import Node, NodeLike, as_nodes, with_own_names
from redbolt._redis.engine import Votes
from redbolt._redis.engine.drivers import LockSpec, Operation, Sender

__all__ = ["Grant", "QuorumLock", "is_manager_style_call", "make_grant"]

_DEFAULT_RETRY_COUNT: Final[int] = MANAGER_DEFAULTS["retry_count"]
_DEFAULT_RETRY_DELAY: Final[float] = MANAGER_DEFAULTS["retry_delay"]


class Grant(dict[str, Any]):
    """The result of `RedLock.lock`: a dictionary that is true if the lock was granted.

    Keys:
        validity: whether the lock was granted.
        token: the token for `RedLock.unlock` and `RedLock.extend`; None if the lock was not granted.
        validity_ms: remaining validity in milliseconds, minus the clock drift margin; 0 if not granted.
        servers: how many servers had granted the lock when the quorum was reached; 0 if it was not granted.
    """

    def __bool__(self) -> bool:
        return bool(self.get("validity"))


def make_grant(votes: Votes | None) -> Grant:
    """Build the result of `RedLock.lock`. ``votes`` is None if the lock was not granted."""
    if votes is None:
        return Grant(validity=False, token=None, validity_ms=0, servers=0)
    left_ms = max(0, votes.valid_until_ns - now_ns()) // 1_000_000
    return Grant(validity=True, token=votes.token.decode(), validity_ms=left_ms, servers=votes.yes)


class QuorumLock(LockBase):
    """A lock on a quorum of nodes."""

    _option_names = (*OPTIONS, "quorum", "retry_count", "retry_delay", "clock_drift_factor")
    _manager_retry: Retry
    _manager_ignores: tuple[str, ...]
    _by_key: KeyOperations

    @constructor_of("RedLock")
    def __init__(
        self,
        clients: Iterable[NodeLike] | Connected,
        name: str | bytes | None = None,
        timeout: Seconds | None = None,
        sleep: Seconds = 0.1,
        blocking: bool = True,
        blocking_timeout: Seconds | None = None,
        thread_local: bool = True,
        raise_on_release_error: bool = True,
        *,
        prefix: str | bytes = "",
        retry: Retry | None = None,
        node_timeout: Seconds = REDLOCK_NODE_TIMEOUT,
        engine: EngineName | None = None,
        quorum: int | None = None,
        retry_count: int = _DEFAULT_RETRY_COUNT,
        retry_delay: Seconds = _DEFAULT_RETRY_DELAY,
        clock_drift_factor: float = DRIFT_FACTOR,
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
        if unknown:
            raise unexpected_keyword_error(f"{type(self).__name__}()", unknown)
        options = (
            timeout, sleep, blocking, thread_local, raise_on_release_error, prefix, node_timeout, engine,
            max_handoffs, local_queue, waiting, renew, max_hold, restart_grace, fence, replicas,
            replica_timeout, replica_fsync, confirm_release, confirm_reentry, quorum, retry_count,
            retry_delay, clock_drift_factor,
        )  # fmt: skip

        if not native.set_up_from_cache(profile_cache, self, clients, name, options):
            if isinstance(clients, Connected):
                self._check_unused_defaults(clients, options, blocking_timeout, retry, on_lost)
                options = with_prefix_of(clients, options)
                clients = clients._nodes
            self._set_up(as_nodes(clients, self._blocks_threads), name, options)

        if blocking_timeout is not None or retry is not None or on_lost is not None:
            self._set_uncached_options(blocking_timeout, retry, on_lost)

        if (
            (retry_count is not _DEFAULT_RETRY_COUNT or retry_delay is not _DEFAULT_RETRY_DELAY)
            and name
            and retry is None
        ):
            warn_in_named_style(self._lock_profile)

    def _base_init(self, **given: Any) -> None:
        # Pickles from earlier versions store default values as if the user had passed them.
        QuorumLock.__init__(self, **_without_defaults(given))

    def _key_of(self, prefix: str | bytes, name: Any) -> bytes:
        return b"" if name is None else key_bytes(prefix, name)

    @classmethod
    def _new_profile(cls, nodes: tuple[Node, ...], options: tuple[Any, ...], key: bytes) -> Profile:
        profile = super()._new_profile(nodes, options, key)
        given = profile.raw_options
        checked = profile.options
        tries = check_tries(given["retry_count"], "retry_count")
        spec = LockSpec(
            b"",
            0,
            checked.quorum,
            0,
            checked.node_timeout_ns,
            errors=checked.errors,
        )
        profile.attributes.update(
            _manager_retry=Retry(tries, seconds(given["retry_delay"], "retry_delay", zero=True)),
            _manager_ignores=ignored_by_manager(profile),
            _by_key=KeyOperations(spec, checked.drift_factor, profile.prefix, with_own_names(nodes)),
        )
        return profile

    def _init_arguments(self) -> dict[str, Any]:
        arguments = _without_defaults(super()._init_arguments())
        del arguments["client"]
        return {**arguments, "clients": self._lock_profile.nodes}

    def transaction(self, *keys: Any, **options: Any) -> NoReturn:
        """Raise TypeError: only single-server locks support transactions."""
        self._check_transactions()

    def _check_transactions(self) -> NoReturn:
        raise TypeError(
            f"a {type(self).__name__} has no transactions: the data is on one of its independent servers,"
            " which cannot tell on its own whether the lock is held; use a Lock on that server"
        )

    def _resource_spec(self, resource: str | bytes, ttl_ms: int) -> LockSpec:
        """Validate the arguments of `RedLock.lock`, and warn about options that the method ignores."""
        if (
            self._manager_ignores
            or not (self.blocking and self.raise_on_release_error)
            or self.blocking_timeout is not None
            or self._on_lost is not None
            or self.retry is not self._lock_profile.attributes["retry"]
        ):
            self._warn_of_ignored_options()
        return self._by_key.spec_for(resource, self._checked_ttl(ttl_ms))

    def _warn_of_ignored_options(self) -> None:
        """Warn about options that `RedLock.lock` ignores: those in `_manager_ignores`, and those set on this
        object.
        """
        may_wait = self._manager_retry.count != 1
        has_both_styles = (
            self.name and self._lock_profile.raw_options["retry_count"] is not _DEFAULT_RETRY_COUNT
        )
        is_ignored = {
            "blocking": may_wait and not self.blocking,
            "blocking_timeout": self.blocking_timeout is not None and (may_wait or self.blocking_timeout > 0),
            "retry": not has_both_styles and self.retry != self._lock_profile.attributes["retry"],
            "raise_on_release_error": not self.raise_on_release_error,
            "on_lost": self._on_lost is not None,
        }
        warn_in_manager_style([*self._manager_ignores, *filter(is_ignored.get, is_ignored)])

    def _checked_ttl(self, ttl_ms: int) -> int:
        return lease_ms(
            min(as_int(ttl_ms, "ttl_ms"), 1 << 60) / 1000, self._lock_profile.options.drift_factor, "ttl_ms"
        )

    def _extend_resource(
        self, sender: Sender, resource: str | bytes, token: str | bytes, ttl_ms: int
    ) -> Operation[bool]:
        return self._by_key.extend(sender, resource, token, self._checked_ttl(ttl_ms))


def is_manager_style_call(args: tuple[Any, ...], kwargs: dict[str, Any]) -> bool:
    """Return whether the first argument of `RedLock.extend` is a resource name rather than a duration. Text
    such as "15m" counts as a duration, unless a token follows.
    """
    if not args or not isinstance(args[0], (str, bytes)):
        return "resource" in kwargs
    if isinstance(args[0], bytes) or not begins_like_a_duration(args[0]):
        return True
    if len(args) == 1:
        return not kwargs.keys() <= {"replace_ttl"}
    return len(args) > 2 or isinstance(args[1], (str, bytes))


def _without_defaults(arguments: dict[str, Any]) -> dict[str, Any]:
    """Return the constructor arguments, omitting ``retry_count`` and ``retry_delay`` if they equal their
    defaults.
    """
    return {
        name: value
        for name, value in arguments.items()
        if name not in MANAGER_DEFAULTS or value != MANAGER_DEFAULTS[name]
    }
