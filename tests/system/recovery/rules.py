"""The recovery rules. Each function yields the violations that it finds in a run."""

import itertools
import math
from collections.abc import Callable, Iterator
from typing import NamedTuple

from tests.support.timing_checks import TimingFailure
from tests.system.recovery.calls import SOCKET_TIMEOUT, Installed, Once
from tests.system.recovery.case_run import FREE_WITHIN, SPARE_WITHIN, CaseRun
from tests.system.recovery.faults import SilentClusterFailover

NEEDED_CONNECTIONS = 3  # for calls, for renewals, and for the notifications of waiters
MAX_WAITER_SLEEP = 2  # seconds that a waiter may keep sleeping while the lock is free
CLIENT_BACKOFF = 1  # seconds, between two tries of redis-py
MAX_CALL_TIME = 0.5  # seconds for an uncontended acquire or a release, during a harmless event


def offset(run, time):
    return f"{time - (run.fault_began or 0):+.2f} s"


def describe(run, use):
    events = ("began", "entered", "renewed", "lost", "leaving", "unconfirmed", "ended")
    times = ", ".join(
        f"{event} {offset(run, getattr(use, event))}" for event in events if getattr(use, event)
    )
    return f"[{use.name}: {times}; {use.error or 'no error'}]"


def one_holder(run):
    """By the machine's clock, no two callers hold the same lock at once."""

    def end(use):
        if run.call.window:
            return use.began + 0.9 * run.call.window  # the earliest end of its booking, with room for drift
        return use.leaving or math.inf

    holders = sorted(
        (use for use in run.subject.uses + run.watcher.uses if use.entered),
        key=lambda use: (use.name, use.entered),
    )
    for first, second in itertools.pairwise(holders):
        if first.name == second.name and second.entered < end(first):
            yield f"two holders: {describe(run, first)} and {describe(run, second)}"


def released_is_free(run):
    for use in filter(run.must_be_free, run.subject.uses):
        contender = run.contender_uses[use.name]
        if (contender.entered or math.inf) > run.free_by(use):
            got = f"only at {offset(run, contender.entered)}" if contender.entered else "never"
            yield f"not free within {run.free_within} s: {describe(run, use)}; the watcher got it {got}"


def deadlines_are_kept(run):
    node_timeout = run.deployment.node_timeout
    for use in (use for use in run.subject.uses if use.ended > run.fault_beginning):
        steps = [(use.began, use.entered or use.ended, run.call.max_acquire_time(use.wait, node_timeout))]
        if use.leaving and not use.repeats_release:
            steps.append((use.leaving, use.ended, run.call.max_release_time(node_timeout)))
        for began, ended, limit in steps:
            deadline = began + limit
            if issubclass(run.call, Installed):  # the client tries again while the fault lasts
                deadline = max(deadline, run.fault_ended + limit - use.wait) + CLIENT_BACKOFF
                if isinstance(run.fault, SilentClusterFailover):
                    deadline += SOCKET_TIMEOUT  # the client must time out itself to update its slot map
            if ended > deadline + run.slack:
                yield f"a call took {ended - began:.2f} s instead of {limit} s: {describe(run, use)}"


def new_calls_succeed(run):
    normal_from = run.normal_from
    for use in run.subject.uses:
        has_failed = use in run.uncontended_calls and use.began > normal_from and not use.has_succeeded
        has_failed |= bool(use.error) and (use.leaving or 0) > normal_from and not use.lost
        if has_failed or (use.unconfirmed or 0) > run.confirmed_from(use):
            yield f"a call failed that began after {offset(run, normal_from)}: {describe(run, use)}"


def false_means_taken(run):
    if run.call.window:
        return  # a lost reply can use up a limiter's booking
    for use in run.uncontended_calls:
        if not use.entered and not use.error:
            yield f"a free lock was reported as taken: {describe(run, use)}"


def waiter_gets_released_lock(run):
    if run.handover is None:
        return
    holder, waiter = run.handover
    if holder.error and not run.contender.finishes_release:
        return
    if waiter.error and issubclass(run.call, Installed) and waiter.ended < run.normal_from:
        return  # as without install(), an error of the client ends the wait
    free = holder.ended + (FREE_WITHIN if holder.error else 0)
    if run.call.window:
        free = holder.entered + 2 * run.call.window  # a lost reply can use up a booking
    if (waiter.entered or math.inf) > max(free, run.normal_from) + MAX_WAITER_SLEEP + run.slack:
        yield f"a waiter has missed a lock that was free from {offset(run, free)}: {describe(run, waiter)}"


def lease_is_kept(run):
    use = run.renewed_use
    if use is None:
        return
    was_renewed = (use.renewed or 0) > run.fault_began or issubclass(
        run.call, Once
    )  # `once` does not expose its lease
    if use.lost or not was_renewed or (use.error or "").startswith("LockLost"):
        yield f"the lease was not kept: {describe(run, use)}"


def no_spare_connections(run):
    for count in run.connections_kept:
        if count > NEEDED_CONNECTIONS:
            yield f"{count} connections are open {SPARE_WITHIN} s after the calls that were refused one"


def no_call_fails(run):
    if run.fault.is_harmless:
        for use in run.subject.uses:
            if use.ended > run.fault_beginning and (not use.has_succeeded or use.lost):
                yield describe(run, use)


def no_call_stalls(run):
    if not run.fault.is_harmless:
        return
    for use in (use for use in run.subject.uses if use.ended > run.fault_beginning):
        acquire = (use.entered or use.ended) - use.began if use in run.uncontended_calls else 0
        release = use.ended - (use.leaving or use.ended)
        if (longest := max(acquire, release)) > MAX_CALL_TIME + run.slack:
            yield f"a call took {longest:.2f} s: {describe(run, use)}"


def healthy_server_is_kept(run):
    if run.is_database:
        return  # the driver resolves the name for each connection
    for route in run.fault.premature_routes:
        if early := [connection.opened for connection in route.connections]:
            yield f"{len(early)} connections went to the new address, the first at {offset(run, early[0])}"


def dns_change_is_followed(run):
    """No new connection may go to the old address, because the fault has closed or dropped all connections to
    it, which must trigger a DNS lookup.
    """
    for route in run.fault.old_routes:
        if late := [
            connection.opened for connection in route.connections if connection.opened > run.fault_began
        ]:
            yield f"{len(late)} connections went to the old address, the last at {offset(run, late[-1])}"


def exit_is_clean(run):
    if run.exit_status is None:
        yield "the process has not exited"
    elif run.exit_status:
        yield f"the process has exited with {run.exit_status}"


class Rule(NamedTuple):
    text: str
    check: Callable[[CaseRun], Iterator[str]]
    is_timing: bool = False  # whether a busy machine can break the rule

    def broken_by(self, fact):
        return f'broken rule "{self.text}": {fact}'


ONE_HOLDER = Rule("a lock has one holder", one_holder)
RULES = (
    ONE_HOLDER,
    Rule("a released lock becomes free", released_is_free, is_timing=True),
    Rule("calls keep their deadlines", deadlines_are_kept, is_timing=True),
    Rule("new calls succeed", new_calls_succeed, is_timing=True),
    Rule("a waiter gets a released lock", waiter_gets_released_lock, is_timing=True),
    Rule("only a held lock is reported as taken", false_means_taken),
    Rule("a renewed lease is kept", lease_is_kept),
    Rule("spare connections are closed", no_spare_connections, is_timing=True),
    Rule("DNS is followed after a connection closes or fails", dns_change_is_followed),
    Rule("DNS is ignored while all connections work", healthy_server_is_kept),
    Rule("a harmless event fails no call", no_call_fails, is_timing=True),
    Rule("a harmless event stalls no call", no_call_stalls, is_timing=True),
    Rule("the process exits cleanly", exit_is_clean),
)


def check_rules(run):
    """Fail if the run has broken a rule. Only a timing failure can be retried."""
    __tracebackhide__ = True
    if run.timeout_error:
        if run.subject and (fact := next(one_holder(run), None)):
            raise AssertionError(ONE_HOLDER.broken_by(fact))
        raise run.timeout_error

    broken = {rule: facts for rule in RULES if (facts := list(rule.check(run)))}
    if broken:
        lines = [rule.broken_by(fact) for rule, facts in broken.items() for fact in facts[:3]]
        lines.append(f"Times count from the fault, which ended at {offset(run, run.fault_ended)}.")
        lines.append(f"The process has logged: {run.subject.log.read_text()[-1500:] or 'nothing'}")
        raise (TimingFailure if all(rule.is_timing for rule in broken) else AssertionError)("\n".join(lines))
