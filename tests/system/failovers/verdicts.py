"""Decides which calls the guarantee covers, and whether they kept it."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from tests.system.failovers.callers import LEASE, Call
from tests.system.failovers.plans import Worker

NODE_TIMEOUT = 1.0
MAX_STALL = 0.25  # seconds; a longer stall of the machine can make a request time out

Stalled = Callable[[float, float], float]
"""Returns the seconds for which the machine stalled between two times."""


class Violation(NamedTuple):
    """``kind`` is "safety" for a lock that the primary lacks, and "availability" for a failed call."""

    kind: str
    message: str


def age(call: Call, stalled: Stalled) -> float | None:
    """For how long the machine had run since the agreement when the call began; None without an agreement."""
    agreement = call.agreement
    if agreement is None or not agreement.is_binding or call.ended > agreement.until:
        return None
    began = call.began
    if call.action == "hold":
        began -= LEASE  # the last renewal may be that old
    elif call.action == "wait":
        # A waiter's last request counts. But it may have to outwait a lock whose release was lost.
        began = max(began, call.ended - (NODE_TIMEOUT if call.result else 2 * LEASE))
    return began - agreement.since - stalled(agreement.since, began)


def has_failed(call: Call) -> bool:
    return call.error is not None or (call.action != "release" and not call.result)


def has_bare_client(worker: Worker, deployment: str) -> bool:
    """Whether a caller uses redis-py's lock on a client without retries. A cluster's client has some."""
    return worker.installed and deployment != "cluster"


def is_ended_by_kill(call: Call, start: float, end: float, is_bare: bool) -> bool:
    """Whether a failed call may have had its connection closed under it, between two times."""
    if end < call.began or call.ended < start:
        return False
    if call.action == "acquire":  # a single attempt
        return True
    # After `install()`, a client without retries raises this error at once, as it does without redbolt.
    is_clients_error = is_bare and (call.error or "").startswith("ConnectionError:")
    return call.action == "wait" and is_clients_error and call.ended <= end + MAX_STALL


def is_judged(call: Call, stalled: Stalled, disconnects: list[float], is_bare: bool) -> bool:
    """Whether the guarantee covers the call, and its outcome is known and not the machine's fault.

    ``is_bare`` is `has_bare_client` for the call's worker.
    """
    seconds = age(call, stalled)
    if seconds is None or seconds < call.agreement.grace:
        return False
    if not has_failed(call):
        return call.action == "release" or call.is_on_primary is not None
    if call.action == "release" and any(call.began - 0.1 <= at <= call.ended for at in disconnects):
        return False  # a release whose reply is lost may be unconfirmed
    kills = zip(disconnects[::2], disconnects[1::2], strict=False)  # when each began and ended
    if any(is_ended_by_kill(call, start, end, is_bare) for start, end in kills):
        return False
    # A server that has timed out is skipped for a while, so a stall just before the call counts too.
    return max(call.queued, stalled(call.began - NODE_TIMEOUT, call.ended)) < MAX_STALL


def violation(call: Call) -> Violation | None:
    """How a judged call has broken the guarantee, if it has."""
    route = " (the client sent it to an old primary)" if call.has_client_strayed else ""
    if has_failed(call):
        reason = " ".join((call.error or "refused").split())
        return Violation("availability", f"{call.action} failed{route}: {reason}")
    if call.is_on_primary is False:
        verb = "holds" if call.action == "hold" else "was granted"
        return Violation("safety", f"{verb} a lock that the primary does not have{route}")
    return None
