"""Computes how long a session is guaranteed to last, from the replies on one connection.

The leader expires a session that it has not heard from within the session timeout. A reply alone does not
prove that the leader has heard from the session: a partitioned server answers reads from memory, and a
follower reports its active sessions only when the leader pings it, twice per tick. So a request counts only
once a quorum has committed a write that was sent at least one ping interval after the request's reply.

The ping interval is assumed to be a quarter of the session timeout, which is safe if the timeout is at least
two ticks.
"""

from __future__ import annotations

from collections import deque
from typing import Final

__all__ = ["Validity"]

_DRIFT_FACTOR: Final = 0.01  # the allowed clock drift, as a fraction of the timeout
_MARGIN_NS: Final = 2_000_000
# The minimum number of leader pings per session timeout. The leader pings twice per tick, and by default a
# session timeout is at least two ticks.
_MIN_PINGS_PER_TIMEOUT: Final = 4
_SAMPLES_PER_TIMEOUT: Final = 50  # the number of requests sampled per timeout

# The fields of a recorded request.
_SENT_NS: Final = 0
_REPLIED_NS: Final = 1


class Validity:
    """Tracks the requests on one connection that prove the session alive. Not thread-safe.

    Args:
        connected_ns: when connecting began. The leader itself opens or revalidates the session.
        negotiated_timeout_ns: the session timeout that the servers negotiated.
        requested_timeout_ns: the requested session timeout. A write never extends the validity by more than
            this.
    """

    def __init__(self, connected_ns: int, negotiated_timeout_ns: int, requested_timeout_ns: int) -> None:
        self._leader_contact_ns = connected_ns
        self._negotiated_timeout_ns = negotiated_timeout_ns
        self._requested_timeout_ns = requested_timeout_ns
        self._requests: deque[tuple[int, int]] = deque(maxlen=_SAMPLES_PER_TIMEOUT)

    def record_reply(self, sent_ns: int, replied_ns: int) -> None:
        """Note a request that the server has answered."""
        if (
            not self._requests
            or sent_ns - self._requests[-1][_SENT_NS] >= self._negotiated_timeout_ns // _SAMPLES_PER_TIMEOUT
        ):
            self._requests.append((sent_ns, replied_ns))

    def record_commit(self, sent_ns: int) -> int:
        """Note a write that a quorum has committed. Return the session's earliest possible expiry."""
        while (
            self._requests
            and self._requests[0][_REPLIED_NS] + self._negotiated_timeout_ns // _MIN_PINGS_PER_TIMEOUT
            <= sent_ns
        ):
            self._leader_contact_ns = self._requests.popleft()[_SENT_NS]
        return min(
            self._leader_contact_ns + _subtract_drift(self._negotiated_timeout_ns),
            sent_ns + _subtract_drift(self._requested_timeout_ns),
        )


def _subtract_drift(timeout_ns: int) -> int:
    return int(timeout_ns * (1 - _DRIFT_FACTOR)) - _MARGIN_NS
