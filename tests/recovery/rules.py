"""The rules of recovery. Each yields the facts of a trial that break it."""

import itertools
import math
from collections.abc import Callable, Iterator
from typing import NamedTuple

from tests.recovery.calls import Installed, InstalledWithToken, Once
from tests.recovery.trial import FREE_WITHIN, SPARE_WITHIN, Trial
from tests.support.timing_checks import TimingFailure

NEEDED_CONNECTIONS = 3  # for calls, for renewals, and for the notifications of waiters
LONGEST_SLEEP = 2  # seconds, of a waiter while the lock is free
CLIENT_BACKOFF = 1  # seconds, between two tries of redis-py
STALL = 0.5  # seconds for an uncontended acquire or a release, during a harmless event


def at(trial, time):
    return f"{time - (trial.fault_began or 0):+.2f} s"


def story(trial, use):
    events = ("began", "entered", "renewed", "lost", "leaving", "unconfirmed", "ended")
    times = ", ".join(f"{event} {at(trial, getattr(use, event))}" for event in events if getattr(use, event))
    return f"[{use.name}: {times}; {use.error or 'no error'}]"


def one_holder(trial):
    """The witness is the machine's clock: no two callers are in their blocks for one name at once."""

    def end(use):
        if trial.call.window:
            return use.began + 0.9 * trial.call.window  # the earliest end of its booking, with room for drift
        return use.leaving or math.inf

    holders = sorted(
        (use for use in trial.subject.uses + trial.watcher.uses if use.entered),
        key=lambda use: (use.name, use.entered),
    )
    for first, second in itertools.pairwise(holders):
        if first.name == second.name and second.entered < end(first):
            yield f"two holders: {story(trial, first)} and {story(trial, second)}"


def released_is_free(trial):
    for use in filter(trial.must_be_free, trial.subject.uses):
        rival = trial.rivals[use.name]
        if (rival.entered or math.inf) > trial.free_by(use):
            got = f"only at {at(trial, rival.entered)}" if rival.entered else "never"
            yield f"not free within {trial.free_within} s: {story(trial, use)}; the watcher got it {got}"


def deadlines_are_kept(trial):
    node_timeout = trial.site.node_timeout
    for use in (use for use in trial.subject.uses if use.ended > trial.fault_beginning):
        steps = [(use.began, use.entered or use.ended, trial.call.time_to_enter(use.wait, node_timeout))]
        if use.leaving and not use.repeats_release:
            steps.append((use.leaving, use.ended, trial.call.time_to_leave(node_timeout)))
        for began, ended, limit in steps:
            deadline = began + limit
            if issubclass(trial.call, Installed):  # the client tries again while the fault lasts
                deadline = max(deadline, trial.fault_ended + limit - use.wait) + CLIENT_BACKOFF
            if ended > deadline + trial.slack:
                yield f"a call took {ended - began:.2f} s instead of {limit} s: {story(trial, use)}"


def new_calls_succeed(trial):
    normal_from = trial.normal_from
    for use in trial.subject.uses:
        has_failed = use in trial.free_calls and use.began > normal_from and not use.has_succeeded
        has_failed |= bool(use.error) and (use.leaving or 0) > normal_from and not use.lost
        if has_failed or (use.unconfirmed or 0) > normal_from:
            yield f"a call failed that began after {at(trial, normal_from)}: {story(trial, use)}"


def false_means_taken(trial):
    if trial.call.window:
        return  # a lost reply can use up a limiter's booking
    for use in trial.free_calls:
        if not use.entered and not use.error:
            yield f"a free lock was reported as taken: {story(trial, use)}"


def waiter_gets_its_turn(trial):
    if trial.handover is None:
        return
    holder, waiter = trial.handover
    if holder.error and not trial.rival.finishes_release:
        return
    if waiter.error and issubclass(trial.call, Installed) and waiter.ended < trial.normal_from:
        return  # as without install(), an error of the client ends the wait
    if waiter.error and "could still delete it" in waiter.error and trial.call is InstalledWithToken:
        return  # the guarantees name the caller's own token on a lost connection
    free = holder.ended + (FREE_WITHIN if holder.error else 0)
    if trial.call.window:
        free = holder.entered + 2 * trial.call.window  # a lost reply can use up a booking
    if (waiter.entered or math.inf) > max(free, trial.normal_from) + LONGEST_SLEEP + trial.slack:
        yield f"a waiter has missed a lock that was free from {at(trial, free)}: {story(trial, waiter)}"


def lease_is_kept(trial):
    use = trial.kept
    if use is None:
        return
    was_renewed = (use.renewed or 0) > trial.fault_began or issubclass(
        trial.call, Once
    )  # which shows no lease
    if use.lost or not was_renewed or (use.error or "").startswith("LockLost"):
        yield f"the lease was not kept: {story(trial, use)}"


def no_spare_connections(trial):
    for count in trial.connections_kept:
        if count > NEEDED_CONNECTIONS:
            yield f"{count} connections are open {SPARE_WITHIN} s after the calls that were refused one"


def no_call_fails(trial):
    if trial.fault.is_harmless:
        for use in trial.subject.uses:
            if use.ended > trial.fault_beginning and (not use.has_succeeded or use.lost):
                yield story(trial, use)


def no_call_stalls(trial):
    if not trial.fault.is_harmless:
        return
    for use in (use for use in trial.subject.uses if use.ended > trial.fault_beginning):
        acquire = (use.entered or use.ended) - use.began if use in trial.free_calls else 0
        release = use.ended - (use.leaving or use.ended)
        if (longest := max(acquire, release)) > STALL + trial.slack:
            yield f"a call took {longest:.2f} s: {story(trial, use)}"


def healthy_server_is_kept(trial):
    if trial.is_database:
        return  # the driver resolves the name for each connection
    for route in trial.fault.premature_routes:
        if early := [one.opened for one in route.connections]:
            yield f"{len(early)} connections went to the new address, the first at {at(trial, early[0])}"


def name_is_followed(trial):
    """Each fault with old routes has closed or lost all their connections."""
    for route in trial.fault.old_routes:
        if late := [one.opened for one in route.connections if one.opened > trial.fault_began]:
            yield f"{len(late)} connections went to the old address, the last at {at(trial, late[-1])}"


def exit_is_clean(trial):
    if trial.exit_status is None:
        yield "the process has not exited"
    elif trial.exit_status:
        yield f"the process has exited with {trial.exit_status}"


class Rule(NamedTuple):
    text: str
    check: Callable[[Trial], Iterator[str]]
    is_of_time: bool = False  # whether a busy machine can break it

    def broken_by(self, fact):
        return f'broken rule "{self.text}": {fact}'


ONE_HOLDER = Rule("a lock has one holder", one_holder)
RULES = (
    ONE_HOLDER,
    Rule("a released lock becomes free", released_is_free, is_of_time=True),
    Rule("calls keep their deadlines", deadlines_are_kept, is_of_time=True),
    Rule("new calls succeed", new_calls_succeed, is_of_time=True),
    Rule("a waiter gets a released lock", waiter_gets_its_turn, is_of_time=True),
    Rule("only a held lock is reported as taken", false_means_taken),
    Rule("a renewed lease is kept", lease_is_kept),
    Rule("spare connections are closed", no_spare_connections, is_of_time=True),
    Rule("DNS is followed after a connection closes or fails", name_is_followed),
    Rule("DNS is ignored while all connections work", healthy_server_is_kept),
    Rule("a harmless event fails no call", no_call_fails, is_of_time=True),
    Rule("a harmless event stalls no call", no_call_stalls, is_of_time=True),
    Rule("the process exits cleanly", exit_is_clean),
)


def judge(trial):
    """Fail if the trial has broken a rule. Only a failure of time can earn a second attempt."""
    __tracebackhide__ = True
    if trial.abandoned:
        if trial.subject and (fact := next(one_holder(trial), None)):
            raise AssertionError(ONE_HOLDER.broken_by(fact))
        raise trial.abandoned

    broken = {rule: facts for rule in RULES if (facts := list(rule.check(trial)))}
    if broken:
        lines = [rule.broken_by(fact) for rule, facts in broken.items() for fact in facts[:3]]
        lines.append(f"Times count from the fault, which ended at {at(trial, trial.fault_ended)}.")
        lines.append(f"The process has logged: {trial.subject.log.read_text()[-1500:] or 'nothing'}")
        raise (TimingFailure if all(rule.is_of_time for rule in broken) else AssertionError)("\n".join(lines))
