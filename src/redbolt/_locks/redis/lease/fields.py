"""The fields of a `Lease`.

The Cython class in ``_core/fields.pxi`` replaces this one if the native engine is the default when redbolt is
imported. Both engines then work on the same objects. A new field goes into both files.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from redbolt._locks.holders.block_fields import USES_NATIVE_FIELDS
from redbolt._redis.engine.choice import load

if TYPE_CHECKING:
    import weakref
    from collections.abc import Callable

    from redbolt._locks.holders.callers import Caller, ReentryName
    from redbolt._locks.redis.lease.holds import Hold, Terms
    from redbolt._locks.redis.lease.lease import EndEvent, Lease
    from redbolt._locks.redis.operations.lock_protocols import RedisLock
    from redbolt._locks.redis.waiting.lock_registry import LockRegistry, QueueKey
    from redbolt._redis.engine import Engine, Renewal, Votes

__all__ = ["LEASE_FIELDS", "LeaseFields"]

# Pickles contain these names, so they cannot change.
LEASE_FIELDS: Final = (
    "key", "value", "token_exposed", "fence", "fence_agreed",
    "owner", "generation", "count", "blocks", "holds", "in_transaction", "_lock", "_caller",
    "_is_of_block", "_offers",
    "_engine", "_table", "_queue_key", "_holder_key",
    "_label", "_votes", "_previous", "_previous_holds", "_is_busy",
    "acquired_ns", "first_written", "max_validity_ns", "renewal", "renewal_terms",
    "_length_ms", "_started_ns", "_valid_until_ns", "_guards", "_abandoned",
    "on_lost", "receipt_key", "release_unknown", "_loss_code", "_is_handed_off", "_end_event", "_awaited",
    "_awaits_retry", "_is_written_off", "_latest_end_ns", "_has_unreported_cap",
)  # fmt: skip
_UNSET: Any = None  # placeholder for fields that `Lease._prepare` sets


class PureLeaseFields:
    __slots__ = LEASE_FIELDS

    # Cython implementation: `_set_defaults` in _core/fields.pxi.
    def _set_defaults(self) -> None:
        self.key = b""
        self.value = b""  # the token, for internal use; empty while its acquire is under way
        self.token_exposed = False  # whether the public `token` property has been read
        self.fence: int | None = None
        self.fence_agreed = True  # whether a quorum of servers has stored the fencing token

        # Ownership.
        self.owner = 0  # the id of the owning thread or task; 0 while ownership is being transferred
        self.generation = 0  # `process.generation` at the time of the acquire, used to detect a fork
        self.count = 1
        self.blocks = 0  # the number of open ``with`` blocks that began with this lease
        self.holds: list[Hold] | None = None  # one entry per acquire; None if the lock is not reentrant
        self.in_transaction = False  # whether a transaction will release the lease when it ends
        self._lock: weakref.ref[RedisLock] | None = None  # the lock object that the lease belongs to
        self._caller: Caller = _UNSET
        # True if a block or transaction acquired the lease and will release it.
        self._is_of_block = False
        # During an ownership transfer, this holds the argument of `_offer`. The next owner pops it.
        self._offers: list[object] | None = None

        # Where the lease is registered in this process.
        self._engine: Engine = _UNSET  # the engine that acquired the lease
        self._table: LockRegistry = _UNSET  # the registry that lists the lease under its key
        # The key in `_table` of the waiter queue to wake when the lease is released.
        self._queue_key: QueueKey | None = None
        # The dict key under which `callers.store_lease` stored the lease.
        self._holder_key: int | ReentryName = 0

        # State of an acquire in progress.
        self._label = b""  # the holder label to append to the tokens of retries
        self._votes: Votes | None = None  # the servers' replies to the first attempt
        self._previous: Lease | None = None  # the caller's lease when the acquire began
        self._previous_holds: list[Hold] | None = None  # `_previous.holds` when the acquire began
        self._is_busy = False  # whether a transaction awaits the reply to its first attempt or its commit

        # Validity. If `renewal` is set, the up-to-date times are stored there.
        self.acquired_ns = 0  # the acquire time that is reported to observers
        self.first_written = 0  # the nodes that the acquire may have written to; see `_maybe_written`
        self.max_validity_ns: int | None = None  # caps the validity of later renewals; see `_note_unanswered`
        self.renewal: Renewal | None = None  # set if the watchdog renews or monitors the lease
        self.renewal_terms: Terms | None = None
        self._length_ms = 0
        self._started_ns = 0
        self._valid_until_ns = 0
        self._latest_end_ns = 0  # the latest end that the holder has sent since it last shortened the lease
        self._has_unreported_cap = False

        self._guards: object = None  # weak references whose callbacks stop the renewal
        self._abandoned = False  # whether renewal has been stopped

        # Release and loss.
        # The callback for a lost lease. It is called with the lease and the reason.
        self.on_lost: Callable[[Lease, str], object] | None = None
        self.receipt_key = b""  # the key under which the server stores the release's reply, or empty
        self.release_unknown = False  # a release has begun, and its result is unknown
        self._awaits_retry = False  # that release has failed, and no call has begun to retry it
        self._loss_code = 0  # the reason of a known loss; see `redbolt._redis.engine.Renewal.lost`
        self._is_written_off = False  # the lease is lost, and its holder has released it
        self._is_handed_off = False
        self._end_event: EndEvent | None = None
        # True if a caller is waiting for the lease to be lost. That caller must also be woken if the lease
        # ends in any other way.
        self._awaited = False


if TYPE_CHECKING or not USES_NATIVE_FIELDS:  # noqa: SIM108 - mypy needs the statement
    LeaseFields = PureLeaseFields
else:
    LeaseFields = load("native").LeaseFields
