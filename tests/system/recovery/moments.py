"""The moments at which a fault is injected. To add one, write a function that takes a `CaseRun`, and list it
in `MOMENTS`.

Each function begins the fault. The run then ends the fault, and makes new calls until recovery must be
complete.
"""

import time

from tests.support.clients import eventually
from tests.support.queue_front import QueueFront
from tests.support.timing_checks import TimingFailure
from tests.system.recovery.calls import LEASE

NAME = "{shop}:order"
RENEWAL_INTERVAL = LEASE / 3


def quiet(run):
    time.sleep(3)
    run.begin_fault()
    if run.fault.keeps_connections:
        run.burst(4)  # one call alone would need no new connection


def forks(run):
    """Begin the fault while the process is idle. Each later call runs in a forked child."""
    run.calls_in_children = True
    run.begin_fault()


def burst(run):
    """Harmless events and refused connections occur during the burst. Any other fault follows it."""
    if run.fault.is_harmless:
        run.begin_fault()
        # The leaders open one connection, so no successful connect masks a failed one.
        run.burst(32, leaders=2)
    elif run.fault.keeps_connections:
        run.fault.free_slots = 0 if run.is_database else 20
        run.begin_fault()
        run.burst(40)
    else:
        run.burst(40)
        run.begin_fault()


def holds(run):
    """The fault begins just before the first renewal. The lock is held until it is renewed or lost."""
    use = run.hold(NAME)
    time.sleep(RENEWAL_INTERVAL - 1.5 if run.call.is_renewed else 1)
    run.begin_fault()
    run.await_reachable()
    if run.call.is_renewed:
        run.renewed_use = use
        run.subject.wait_for(
            lambda: use.lost or (use.renewed or 0) > run.fault_began, LEASE - RENEWAL_INTERVAL + 3
        )
        if use.lost:
            run.watcher.wait_for(lambda: run.contender_uses[NAME].entered, 3)
        elif run.fault.is_silent:  # the renewal may have just detected the fault, so wait for recovery
            run.await_normal()
    run.release(use)


def releases(run, **options):
    """The release is the first request that the fault affects."""
    use = run.hold(NAME, **options)
    run.begin_fault()
    run.release(use)


def repeats_release(run):
    """The program retries its release faster than the server can reply."""
    for route in run.deployment.routes:
        route.latency = 0.005
    releases(run, repeats_release=True)


def awaits_reply(run):
    """The server has executed the release, and the fault strikes before the reply arrives."""
    use = run.hold(NAME)
    routes = run.deployment.routes
    for route in routes:
        route.withhold_replies(True)
    run.subject.leave(use)
    eventually(lambda: all(route.has_withheld_reply for route in routes), 10, "the release was executed")
    run.begin_fault()
    for route in routes:
        route.withhold_replies(False)
    run.release(use)


def waits(run):
    """The watcher holds the lock, and releases it after the fault."""
    holder = run.watcher.hold(NAME, repeats_release=run.contender.repeats_release)
    use = run.subject.start(NAME, wait=25)
    time.sleep(1)
    run.begin_fault()
    run.await_reachable()
    time.sleep(1)
    run.watcher.leave(holder)
    run.handover = run.watcher.finish(holder), run.subject.finish(use)


def wait_times_out(run):
    """The watcher holds the lock beyond the waiter's deadline."""
    holder = run.watcher.hold(NAME)
    use = run.subject.start(NAME, wait=8)
    time.sleep(3)
    run.begin_fault()
    run.subject.finish(use)
    run.watcher.leave(holder)


def pipelines_acquire(run):
    """The server has granted a pipelined acquire, and the fault begins before the reply arrives."""
    [route] = run.deployment.routes
    with QueueFront(run.deployment.watcher_urls[0], NAME) as front:
        for attempt in range(20):  # until the lock is hot
            front.fill_queue()
            use = run.subject.start(NAME, wait=25)
            if front.await_waiter() and attempt > 1:
                break
            front.release("holder")
            front.release("successor")
            run.subject.finish(use)
        else:
            raise TimingFailure("the waiter never blocked on a wake-up key")

        pop_count = front.pop_count()
        front.release("holder")
        eventually(lambda: front.pop_count() > pop_count, 10, "the attempt is at the server")
        route.withhold_replies(True)
        front.release("successor")

    run.begin_fault()
    route.withhold_replies(False)
    run.await_normal()
    if not run.subject.wait_for(lambda: use.entered, 1 + run.slack):
        raise TimingFailure("the waiter is kept out by its own attempt")
    run.subject.finish(use)


MOMENTS = {
    moment.__name__: moment
    for moment in (
        quiet, forks, burst, holds, releases, repeats_release, awaits_reply, waits, wait_times_out,
        pipelines_acquire,
    )
}  # fmt: skip
