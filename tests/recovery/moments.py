"""The moments at which a fault strikes. To add one, write a function of a `Trial`, and name it in `MOMENTS`.

A moment begins the fault. Afterwards the trial ends it, and makes new calls until all must be normal.
"""

import time

from tests.recovery.calls import LEASE
from tests.support.clients import eventually
from tests.support.queue_front import QueueFront
from tests.support.timing_checks import TimingFailure

NAME = "{shop}:order"
RENEWAL = LEASE / 3


def quiet(trial):
    time.sleep(3)
    trial.begin_fault()
    if trial.fault.spares_connections:
        trial.burst(4)  # one call alone would need no new connection


def forks(trial):
    """The process is idle, and each of its children makes one call."""
    trial.calls_in_children = True
    trial.begin_fault()


def burst(trial):
    """Harmless events and refused connections occur during the burst. Any other fault follows it."""
    if trial.fault.is_harmless:
        trial.begin_fault()
        trial.burst(32, leaders=2)  # they open one connection, so no successful connect masks a failed one
    elif trial.fault.spares_connections:
        trial.fault.room = 0 if trial.is_database else 20
        trial.begin_fault()
        trial.burst(40)
    else:
        trial.burst(40)
        trial.begin_fault()


def holds(trial):
    """The fault begins just before the first renewal. The holder stays until it has renewed or lost."""
    use = trial.hold(NAME)
    time.sleep(RENEWAL - 1.5 if trial.call.is_renewed else 1)
    trial.begin_fault()
    trial.await_reachable()
    if trial.call.is_renewed:
        trial.kept = use
        trial.subject.wait_for(
            lambda: use.lost or (use.renewed or 0) > trial.fault_began, LEASE - RENEWAL + 3
        )
        if use.lost:
            trial.watcher.wait_for(lambda: trial.rivals[NAME].entered, 3)
        elif trial.fault.is_silent:  # the renewal may have been the first timeout
            trial.await_normal()
    trial.release(use)


def releases(trial, **options):
    """The release is the first request to meet the fault."""
    use = trial.hold(NAME, **options)
    trial.begin_fault()
    trial.release(use)


def repeats_release(trial):
    """The program repeats its release faster than the server can answer."""
    for route in trial.site.routes:
        route.latency = 0.005
    releases(trial, repeats_release=True)


def awaits_reply(trial):
    """The server has executed the release, and the fault strikes before the reply arrives."""
    use = trial.hold(NAME)
    routes = trial.site.routes
    for route in routes:
        route.withhold_replies(True)
    trial.subject.leave(use)
    eventually(lambda: all(route.has_withheld_reply for route in routes), 10, "the release was executed")
    trial.begin_fault()
    for route in routes:
        route.withhold_replies(False)
    trial.release(use)


def waits(trial):
    """The watcher holds the lock, and releases it after the fault."""
    holder = trial.watcher.hold(NAME, repeats_release=trial.rival.repeats_release)
    use = trial.subject.start(NAME, wait=25)
    time.sleep(1)
    trial.begin_fault()
    trial.await_reachable()
    time.sleep(1)
    trial.watcher.leave(holder)
    trial.handover = trial.watcher.finish(holder), trial.subject.finish(use)


def waits_in_vain(trial):
    """The watcher holds the lock beyond the waiter's deadline."""
    holder = trial.watcher.hold(NAME)
    use = trial.subject.start(NAME, wait=8)
    time.sleep(3)
    trial.begin_fault()
    trial.subject.finish(use)
    trial.watcher.leave(holder)


def waits_at_door(trial):
    """The server has granted an attempt ahead, and the fault strikes before the reply arrives."""
    [route] = trial.site.routes
    with QueueFront(trial.site.watcher_urls[0], NAME) as front:
        for turn in range(20):  # until the lock is hot
            front.fill_queue()
            use = trial.subject.start(NAME, wait=25)
            if front.await_waiter() and turn > 1:
                break
            front.release("holder")
            front.release("successor")
            trial.subject.finish(use)
        else:
            raise TimingFailure("the waiter has never asked for a door")

        pop_count = front.pop_count()
        front.release("holder")
        eventually(lambda: front.pop_count() > pop_count, 10, "the attempt is at the server")
        route.withhold_replies(True)
        front.release("successor")

    trial.begin_fault()
    route.withhold_replies(False)
    trial.await_normal()
    if not trial.subject.wait_for(lambda: use.entered, 1 + trial.slack):
        raise TimingFailure("the waiter is kept out by its own attempt")
    trial.subject.finish(use)


MOMENTS = {
    moment.__name__: moment
    for moment in (
        quiet, forks, burst, holds, releases, repeats_release, awaits_reply, waits, waits_in_vain,
        waits_at_door,
    )
}  # fmt: skip
