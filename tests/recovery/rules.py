"""The rules of recovery. Each yields the facts of a trial that break it."""

import itertools
import math

from tests.recovery.calls import Installed, Once
from tests.recovery.trial import FREE_WITHIN, SPARE_WITHIN
from tests.support.time_checks import Late

NEEDED_CONNECTIONS = 3  # for calls, for renewals, and for the notifications of waiters
LONGEST_SLEEP = 2  # seconds, of a waiter while the lock is free
CLIENT_BACKOFF = 1  # seconds, between two tries of redis-py


def at(trial, time):
    return f"{time - trial.fault_began:+.2f} s"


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
            yield f"not free within {FREE_WITHIN} s: {story(trial, use)}; the watcher got it {got}"


def calls_are_normal(trial):
    yield from _deadlines(trial)
    yield from _new_calls(trial)
    yield from _handover(trial)


def _deadlines(trial):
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


def _new_calls(trial):
    normal_from = trial.normal_from
    for use in trial.subject.uses:
        has_failed = use in trial.free_calls and use.began > normal_from and not use.has_succeeded
        has_failed |= bool(use.error) and (use.leaving or 0) > normal_from and not use.lost
        if has_failed or (use.unconfirmed or 0) > normal_from:
            yield f"a call failed that began after {at(trial, normal_from)}: {story(trial, use)}"
        # A lost reply can use up a limiter's booking.
        elif use in trial.free_calls and not (use.entered or use.error or trial.call.window):
            yield f"a free lock was reported as taken: {story(trial, use)}"


def _handover(trial):
    if trial.handover is None:
        return
    holder, waiter = trial.handover
    if holder.error and not trial.rival.finishes_release:
        return
    if waiter.error and issubclass(trial.call, Installed) and waiter.ended < trial.normal_from:
        return  # as without install(), an error of the client ends the wait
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


def name_is_followed(trial):
    for route in trial.fault.old_routes:
        if late := [one.opened for one in route.connections if one.opened > trial.fault_began]:
            yield f"{len(late)} connections went to the old address, the last at {at(trial, late[-1])}"


def exit_is_clean(trial):
    if trial.exit_status is None:
        yield "the process has not exited"
    elif trial.exit_status:
        yield f"the process has exited with {trial.exit_status}"


RULES = {
    "a": one_holder,
    "b": released_is_free,
    "c": calls_are_normal,
    "d": lease_is_kept,
    "e": no_spare_connections,
    "f": name_is_followed,
    "g": exit_is_clean,
}
OF_TIME = {"b", "c", "e"}  # a busy machine can break these


def judge(trial):
    """Fail if the trial has broken a rule. Only a failure of time can earn a second attempt."""
    __tracebackhide__ = True
    broken = {letter: facts for letter, rule in RULES.items() if (facts := list(rule(trial)))}
    if not broken:
        return
    lines = [f"rule {letter}: {fact}" for letter, facts in broken.items() for fact in facts[:3]]
    lines.append(f"Times count from the fault, which ended at {at(trial, trial.fault_ended)}.")
    lines.append(f"The process has logged: {trial.subject.log.read_text()[-1500:] or 'nothing'}")
    raise (Late if broken.keys() <= OF_TIME else AssertionError)("\n".join(lines))
