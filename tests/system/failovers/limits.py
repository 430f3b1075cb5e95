"""The documented limits after a failover, and the violations that they excuse."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from tests.system.failovers.callers import Call
from tests.system.failovers.plans import TIMEOUTS, Plan, Worker
from tests.system.failovers.verdicts import MAX_STALL, NODE_TIMEOUT, Stalled, has_failed

INSTALLED_TIMEOUT = 60  # seconds, for a client without a timeout


def reply_timeout(worker: Worker, plan: Plan) -> float:
    return TIMEOUTS[plan.timeout] or (INSTALLED_TIMEOUT if worker.installed else NODE_TIMEOUT)


class Hang(NamedTuple):
    """A primary that hung during failover number ``failover``, and when it began to resume."""

    failover: int
    resumed: float


@dataclass
class Limits:
    """Applies the limits to the judged calls of one worker.

    Attributes:
        timeout: the seconds for which the worker waits for a reply.
        disconnects: the times before and after the primary closed its connections.
    """

    worker: Worker
    timeout: float
    hangs: list[Hang]
    disconnects: list[float]
    stalled: Stalled

    def excuses(self, call: Call) -> bool:
        if self._was_in_flight(call) or self._has_waited_for_loop(call) or self._was_left_to_client(call):
            return True
        # A lock that the primary never had cannot be released there.
        grant = call.grant
        return grant is not None and grant.is_on_primary is not True and self.excuses(grant)

    def _was_in_flight(self, call: Call) -> bool:
        """Whether the hung primary resumed in time to grant a call that began before the guarantee."""
        resumed, agreement = self._resumed(call), call.agreement
        if resumed is None or not call.result:
            return False
        return (
            self._running(agreement.since, call.began) < agreement.grace
            and self._running(agreement.since, resumed) < agreement.grace + self.timeout
            and resumed <= call.ended
            and self._running(resumed, call.ended) < NODE_TIMEOUT
        )

    def _has_waited_for_loop(self, call: Call) -> bool:
        """Whether a task's single attempt ran out of time while its loop still awaited the hung primary."""
        resumed = self._resumed(call)
        if resumed is None or self.worker.api != "tasks" or call.action != "acquire" or not has_failed(call):
            return False
        return (
            not call.has_client_strayed
            and call.began < resumed
            and self._running(call.agreement.since, call.began) < self.timeout
            and call.ended - call.began >= NODE_TIMEOUT
        )

    def _was_left_to_client(self, call: Call) -> bool:
        """Whether `install()` had a reason to use the client, and the client reached an old primary.

        The only reason in these runs is a failure at the new primary. One at the old primary is none.
        """
        if not self.worker.installed or not call.has_client_strayed:
            return False
        start = call.began - NODE_TIMEOUT
        if any(start <= at <= call.ended for at in self.disconnects):
            return True
        # Only a stall can time a request out there, and it has to take most of the timeout.
        return (
            max(call.queued, self.stalled(start - self.timeout, call.ended)) >= self.timeout - 3 * MAX_STALL
        )

    def _resumed(self, call: Call) -> float | None:
        """When the primary resumed that hung just before the call's agreement, if one did."""
        failovers = call.agreement and call.agreement.failovers
        return next((hang.resumed for hang in self.hangs if hang.failover == failovers), None)

    def _running(self, start: float, end: float) -> float:
        return end - start - self.stalled(start, end)
