"""The code that thread and task locks share, apart from acquiring and releasing."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from datetime import UTC, datetime, timedelta
from typing import Any, ClassVar

from redbolt._base import events
from redbolt._base.arguments import Seconds, check_bool, check_callback, key_bytes, seconds
from redbolt._base.assignments import OptionGuardMixin
from redbolt._base.clock import now_ns
from redbolt._base.tokens import read_label
from redbolt._locks.holders.blocks import Block
from redbolt._locks.holders.callers import Caller, ReentryName, lease_of
from redbolt._locks.holders.labels import Holder
from redbolt._locks.holders.loss import log_loss
from redbolt._locks.holders.multi_base import resolve_wait_limits
from redbolt._locks.holders.permits import next_permit
from redbolt._locks.holders.release_reminder import add_release_reminder
from redbolt._locks.sessions.backend import PendingAcquire, SessionBackend, SessionGrant
from redbolt._locks.sessions.claims import Claim
from redbolt._old_pickles import session_lock_state
from redbolt.errors import LockError, LockLost, LockTimeout, quoted

__all__ = ["SessionBase", "unknown_keyword_error"]

_NOT_PICKLED = frozenset(
    ("_own_leases", "_open_blocks", "_owners_entering_blocks", "_is_per_caller", "_reentry_name")
)
_REDIS_ONLY_ATTRIBUTES = {"adopt", "lease", "nodes", "set_permits", "waiting"}


def unknown_keyword_error(names: Iterable[str]) -> TypeError:
    """Return the error for an unknown keyword of ``acquire``. Python's own would name a private class."""
    return TypeError(
        f"acquire() got an unexpected keyword argument {next(iter(names))!r}: choose whether to wait with"
        " blocking=, and set the maximum wait with blocking_timeout=, in seconds"
    )


class SessionBase(OptionGuardMixin):
    """The non-blocking parts of a lock that is kept alive for as long as its process holds it.

    Attributes:
        name: the name of the lock.
        timeout: the seconds for which the lock stays held if its process dies.
    """

    _hosts: str  # the server addresses, as shown in error messages
    _product_name: str
    _db_system: str  # the kind of server, as OpenTelemetry names it
    # The error message for extend() and reacquire(). The method's name replaces {what}.
    _lifetime_hint: ClassVar[str]
    _extra_options_text: ClassVar[str] = ""
    _is_reentrant: ClassVar[bool] = False
    _init_marker_attribute = "_reentry_name"
    _read_only_options = "name", "permits"
    # Whether the lock has verify(), which keeps others out until the caller's database transaction ends.
    _can_verify: ClassVar[bool] = False
    _refusal_event: ClassVar[events.What] = "refused"
    _token_label = b""
    _lock_steps: None = None

    def __init__(
        self,
        name: str | bytes,
        timeout: Seconds,
        *,
        blocking: bool = True,
        blocking_timeout: Seconds | None = None,
        prefix: str = "",
        thread_local: bool = True,
        max_hold: Seconds | None = None,
        on_lost: Callable[[Any, str], object] | None = None,
        **unknown: object,
    ) -> None:
        if unknown:
            raise TypeError(
                f"a lock on {self._product_name} has no option {', '.join(unknown)}; it has timeout,"
                f" blocking, blocking_timeout, prefix, {self._extra_options_text}thread_local,"
                " max_hold and on_lost"
            )
        if on_lost is not None:
            check_callback(on_lost, blocks_threads=not hasattr(type(self), "__aenter__"))
        if not check_bool(thread_local, "thread_local") and self._is_reentrant:
            raise ValueError("thread_local must be True for a reentrant lock, which belongs to its caller")

        self.name = name
        self.timeout = seconds(timeout, "timeout")
        self.blocking = check_bool(blocking, "blocking")
        self.blocking_timeout = (
            None if blocking_timeout is None else seconds(blocking_timeout, "blocking_timeout", zero=True)
        )
        self._server_key = key_bytes(prefix, name)
        self._thread_local = thread_local
        self._on_lost = on_lost
        self._max_hold = None if max_hold is None else seconds(max_hold, "max_hold")
        self._init_holder_state()

    def __setattr__(self, name: str, value: Any) -> None:
        is_duration = name in ("timeout", "blocking_timeout") and isinstance(value, (str, timedelta))
        super().__setattr__(name, seconds(value, name, zero=name != "timeout") if is_duration else value)

    def _apply_option_change(self, name: str, value: Any) -> bool:
        return name in ("timeout", "blocking", "blocking_timeout")  # each acquire rereads these options

    def __getstate__(self) -> dict[str, Any]:
        return {name: value for name, value in vars(self).copy().items() if name not in _NOT_PICKLED}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(session_lock_state(state))
        self._init_holder_state()

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {quoted(self.name)} on {self._hosts}>"

    def __getattr__(self, name: str) -> Any:
        if name in _REDIS_ONLY_ATTRIBUTES:
            raise AttributeError(
                f"{name} is for locks on Redis and Valkey; it is not available on {self._product_name}"
            )
        raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")

    @property
    def _session_backend(self) -> SessionBackend:
        """The backend for this lock name, which uses the current process's connections."""
        raise NotImplementedError

    @property
    def _lock_identity(self) -> tuple[str, bytes]:
        """A key that is equal for all objects of the same lock, and sorts the same way in all processes."""
        raise NotImplementedError

    @property
    def _entry_kind(self) -> str:
        """The kind of entry that this lock creates on the servers; see `_locks.sessions.backend.Entry`."""
        return "lock"

    @property
    def _allows_many_permits(self) -> bool:
        """Whether this is a semaphore with ``thread_local=False``, which may hold several permits."""
        return not self._is_per_caller and self._entry_kind == "permit"

    def _node_faults(self) -> dict[str, str]:
        fault = self._session_backend.fault
        return {self._hosts: fault} if fault else {}

    def _init_holder_state(self) -> None:
        """Initialise the attributes that `redbolt._locks.holders.callers.OwnableLock` requires."""
        self._own_leases: dict[int, Claim] = {}
        self._open_blocks: list[Block[Claim]] = []
        self._owners_entering_blocks: set[int] = set()
        self._is_per_caller = self._thread_local
        self._reentry_name: ReentryName | None = (*self._lock_identity, b"") if self._is_reentrant else None

    def _current_caller(self) -> Caller:
        """Return the thread or task on whose behalf the current call is made."""
        raise NotImplementedError

    # ---- local state ----

    def _own_claim(self) -> Claim | None:
        caller = self._current_caller()
        claim = lease_of(self, caller)
        if self._allows_many_permits:
            claim = next_permit(self, caller) or claim
        if claim is not None and claim.blocks and self._is_per_caller and not caller.is_inside(claim):
            # The lock belongs to a `with` block of another application request that uses this thread.
            return None
        return None if claim is None or claim.grant.is_inherited else claim

    def _last_grant(self) -> SessionGrant | None:
        claim = self._own_claim()
        return None if claim is None else claim.grant

    @property
    def held(self) -> bool:
        """Whether the caller holds the lock, by the local clock. Does not contact the servers."""
        if (claim := self._own_claim()) is None:
            return False
        if claim.held:
            return True
        self._report_loss(claim)
        return False

    def _report_loss(self, claim: Claim) -> None:
        """Log and count a loss once, when the holder is told of it, since it may now skip the release."""
        if claim._ended or claim.is_loss_reported or not (reason := claim._lost_reason):
            return
        claim.is_loss_reported = not events.is_notifying()  # an observer's events are dropped
        error = LockLost(log_loss(claim.grant, f"lock {quoted(self.name)} is lost: {reason}"))
        if events.observers:
            events.report("lost", self, claim.acquired_ns, 0, error, is_release=True)

    def left(self) -> float:
        """Return how many seconds the lock stays valid if the servers stop answering; 0.0 if not held."""
        claim = self._own_claim()
        return 0.0 if claim is None else max(0.0, (claim.grant.valid_until_ns() - now_ns()) / 1e9)

    @property
    def fence(self) -> int | None:
        """The fencing token, which is higher than any earlier holder's; None if the lock is not held."""
        claim = self._own_claim()
        return None if claim is None else claim.fence

    def extend(self, additional_time: Seconds, replace_ttl: bool = False) -> bool:
        """Not supported: the lock lasts until it is released.

        Raises:
            TypeError: always.
        """
        raise TypeError(self._lifetime_hint.format(what="extend()"))

    def reacquire(self) -> bool:
        """Not supported: the lock lasts until it is released.

        Raises:
            TypeError: always.
        """
        raise TypeError(self._lifetime_hint.format(what="reacquire()"))

    def transaction(self, *keys: Any, **options: Any) -> Any:
        """Not supported: transactions are for data on Redis.

        Raises:
            TypeError: always.
        """
        raise TypeError(
            "transactions only protect data on a lock's own Redis server: to protect data elsewhere, use"
            " lock.fence"
        )

    # ---- helpers for blocking calls ----

    def _deadline_ns(self, blocking: bool | None, blocking_timeout: Seconds | None) -> int | None:
        """Return the deadline of an acquire; None for no limit."""
        blocking, timeout = resolve_wait_limits(self, blocking, blocking_timeout)
        if not blocking:
            timeout = 0.0
        return None if timeout is None else now_ns() + int(timeout * 1e9)

    @staticmethod
    def _discard_lost_grant(pending: PendingAcquire) -> bool:
        """Discard a lock that was granted but lost before its caller woke up. Return whether to retry."""
        if pending.granted is None or pending.granted.held:
            return False
        pending.granted.abandon()
        pending.granted = None
        return True

    def _timeout_error(self, holder: Holder | None) -> LockTimeout:
        """Return the error for a ``with`` statement that timed out."""
        return LockTimeout(
            f"timed out waiting for lock {quoted(self.name)}, held by somebody else: {holder or 'unknown'}"
        )

    # ---- queries ----

    def _find_holder(self) -> Holder | None:
        entries = self._session_backend.entries()
        if not entries:
            return None

        first = entries[0]
        label = read_label(first.token)
        if label is None:
            created = datetime.fromtimestamp(first.created_ms / 1000, UTC)
            return Holder(first.token or first.name.encode(), since=created)

        since = datetime.fromtimestamp(label.since, UTC)
        return Holder(
            first.token,
            host=label.host,
            pid=label.pid,
            caller=label.caller,
            place=label.place,
            since=since,
            left=self.timeout if first.left is None else first.left,
        )

    def _check_owned(self, claim: Claim | None) -> bool:
        """Implement ``owned()`` for the caller's claim."""
        if claim is None:
            return False
        is_owned = self._is_owned(claim.grant)
        claim.is_disowned = not is_owned
        self._report_loss(claim)
        return is_owned

    @staticmethod
    def _is_owned(grant: SessionGrant | None) -> bool:
        """Ask the servers whether the grant exists. It may expire during the request, so check it again."""
        if grant is None or not grant.held:
            return False
        try:
            return grant.exists_on_servers() and grant.held
        except LockError as error:
            # A ZooKeeper session can outlast its validity, and then keeps the node of a lost lock.
            if not grant.ended:
                add_release_reminder(error, is_held=grant.held)
            raise
