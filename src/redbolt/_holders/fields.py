"""The fields of a `Lease` and of a `Block`. `Lease.__init__` and `Block` say what they mean.

Their native twins in ``_core/fields.pxi`` take their place if the native engine is the default when redbolt
is imported. Both engines then work on the same objects. A new field goes into both files.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from redbolt._engine.choice import choose, load

__all__ = ["ARE_NATIVE", "LEASE_FIELDS", "BlockFields", "LeaseFields"]

LEASE_FIELDS: Final = (
    "key", "value", "token_exposed", "fence", "fence_agreed",
    "owner", "generation", "count", "blocks", "holds", "in_transaction", "_lock", "_caller", "_is_of_block",
    "_offers",
    "_engine", "_table", "_queue_key", "_holder_key",
    "_label", "_votes", "_previous", "_previous_holds", "_is_busy",
    "acquired_ns", "first_written", "max_validity_ns", "renewal", "renewal_terms",
    "_length_ms", "_started_ns", "_valid_until_ns", "_guards", "_abandoned",
    "on_lost", "receipt_key", "release_unknown", "_loss_code", "_is_handed_off", "_end_event", "_awaited",
)  # fmt: skip


class PureLeaseFields:
    __slots__ = LEASE_FIELDS


class PureBlockFields:
    __slots__ = ("anchor", "caller", "lease", "watch")


def _is_native_the_default() -> bool:
    """With ``REDBOLT_ENGINE=pure``, the core is not even loaded, so it can do no harm if it is broken."""
    try:
        return choose().name == "native"
    except (ImportError, ValueError):  # the first lock will report it
        return False


ARE_NATIVE: Final = _is_native_the_default()
"""Whether the core has declared the fields. The native steps need that."""

if TYPE_CHECKING or not ARE_NATIVE:
    LeaseFields = PureLeaseFields
    BlockFields = PureBlockFields
else:
    LeaseFields = load("native").LeaseFields
    BlockFields = load("native").BlockFields
