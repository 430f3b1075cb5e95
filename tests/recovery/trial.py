"""Runs one case, and keeps the record that the rules judge."""

import itertools
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

from tests.recovery.calls import CALLS, RIVALS
from tests.recovery.faults import FAULTS
from tests.recovery.moments import MOMENTS
from tests.recovery.process import Process
from tests.recovery.sites import SITES, Database
from tests.support.timing_checks import TimingFailure

FREE_WITHIN = 3  # seconds until a released lock is free
FREE_AFTER_HUNG_PRIMARY = 4.5  # a release that is retried at a cluster's hung primary waits 3 s there
NORMAL_WITHIN = 1  # until new calls succeed
SPARE_WITHIN = 3  # until spare connections are closed
EXIT_WITHIN = 60  # only the exit status matters, unless the process hangs
WAIT = 6  # the blocking_timeout for a free lock

_starting = threading.Semaphore(3)  # a start keeps a core busy, and would delay the trials that are running


class Trial:
    """The process under test is the ``subject``. The ``watcher`` tries to get each lock that it has.

    Attributes:
        slack: the seconds that are added to each limit of time.
        fault_beginning, fault_began, fault_ended: when the fault was started, was complete, and was over.
        reachable: since when the subject could reach the server. A connection that is spared counts.
        rivals: the watcher's attempts, by the name of the lock.
        free_calls: the subject's calls for locks that nobody else had.
        probes: those of them that it made one after the other, from the fault on.
        released: the use whose release the moment is about.
        kept: the use whose lease had to be renewed.
        handover: the watcher's use of a lock, and that of the subject which waited for it.
        abandoned: the error, if the trial has waited in vain for one of its steps.
        connections_kept: how many connections each server had from the subject, some time after a refusal.
    """

    def __init__(self, case, python, folder, slack):
        self.case, self.python, self.folder, self.slack = case, python, folder, slack
        self.call = CALLS[case.call]
        self.rival = RIVALS[self.call.rival or case.call]
        self.site = SITES[case.site](folder)
        self.is_database = isinstance(self.site, Database)
        self.fault = FAULTS[case.fault](self.site)
        self.fault_beginning = self.fault_began = self.fault_ended = self.reachable = None
        self.rivals, self.free_calls, self.probes, self.connections_kept = {}, [], [], []
        self.released = self.kept = self.handover = self.exit_status = None
        self.subject = self.watcher = self.abandoned = None
        self.calls_in_children = False
        self._names = (f"{{shop}}:free:{number}" for number in itertools.count())
        self._ending = None

    def run(self):
        try:
            self._run()
        except TimingFailure as late:
            self.abandoned = late
        return self

    def _run(self):
        with ExitStack() as stack:
            with _starting:
                stack.enter_context(self.site).start()
                self.fault.prepare()
                self._start_processes(stack)
            self._background = stack.enter_context(ThreadPoolExecutor(1))
            MOMENTS[self.case.moment](self)
            if self.fault.spares_connections and self._ending is None:
                self._count_connections()
                self._end_fault_after(0)
            if self.case.afterwards == "idle":
                self._idle()
            self._probe()
            self._await_rivals()
            self.exit_status = self.subject.exit(EXIT_WITHIN)

    def _start_processes(self, stack):
        def start(role, way, call, urls, environment):
            environment = {"REDBOLT_ENGINE": self.case.engine, **environment}
            process = Process(self.python, [way, call.__name__, *urls], environment, self.folder / role)
            return stack.enter_context(process)

        self.watcher = start("watcher", "threads", self.rival, self.site.watcher_urls, {})
        self.subject = start("subject", self.case.way, self.call, self.site.urls, self.site.environment)
        for process in (self.subject, self.watcher):  # the subject's login creates the table of a database
            attempts = (process.run(next(self._names)) for _ in range(5))
            if not any(use.has_succeeded for use in attempts):
                raise TimingFailure(f"each call has failed before the fault: {process.uses[-1]}")
        self.subject.on_end = self._check_release

    # What the moments do

    def begin_fault(self):
        self.fault_beginning = time.monotonic()
        self.fault.begin()
        self.fault_began = time.monotonic()
        if self.fault.spares_connections and all(route.working for route in self.site.routes):
            self.reachable = self.fault_began
        else:
            self._end_fault_after(2 if self.fault.spares_connections else self.fault.seconds)

    def await_reachable(self):
        if self.reachable is None:
            self._ending.result()

    def await_normal(self):
        self._ending.result()
        time.sleep(max(0, self.normal_from - time.monotonic()))

    def hold(self, name, **options):
        use = self.subject.hold(name, **options)
        self._watch(name)
        return use

    def release(self, use):
        self.released = use
        self.subject.leave(use)
        self.subject.finish(use)
        if self._ending is None:  # the lock must become free while new connections are still kept out
            self.watcher.wait_for(lambda: self.rivals[use.name].entered, FREE_WITHIN + self.slack)

    def burst(self, callers, leaders=0):
        """Make concurrent calls. The leaders get a head start of one round trip."""
        latencies = {route: route.latency for route in self.site.routes}
        if not self.is_database:  # whose callers take turns at one connection
            for route in latencies:
                route.latency = 0.05  # so that the requests overlap on any machine
        uses = [self._start_free_call() for _ in range(leaders)]
        if uses:
            self.subject.wait_for(lambda: any(use.entered or use.ended for use in uses))
        uses += [self._start_free_call() for _ in range(callers - leaders)]
        for use in uses:
            self.subject.finish(use)
        for route, latency in latencies.items():
            route.latency = latency

    # What follows every moment

    def _end_fault_after(self, seconds):
        def end():
            time.sleep(seconds)
            self.fault.end()
            self.fault_ended = time.monotonic()
            self.reachable = self.reachable or self.fault_ended

        self._ending = self._background.submit(end)

    def _start_free_call(self):
        wait = WAIT if self.case.acquire == "blocking" else 0
        self.free_calls.append(self.subject.start(next(self._names), wait=wait, forks=self.calls_in_children))
        return self.free_calls[-1]

    def _watch(self, name):
        if name not in self.rivals:
            self.rivals[name] = self.watcher.start(name, insists=True)

    def _check_release(self, use):
        """Of the calls of a burst, only those that have failed are watched, to keep the watcher light."""
        if use.entered and (use.error or use not in self.free_calls or use in self.probes):
            self._watch(use.name)

    def _count_connections(self):
        def attempts(route):
            return sum(connection.opened > self.fault_beginning for connection in route.connections)

        if full := [route for route in self.site.routes if attempts(route) > self.fault.room]:
            time.sleep(SPARE_WITHIN + self.slack)
            own = self.subject.own_connections()
            self.connections_kept = [len(route.working) - own for route in full]

    def _idle(self):
        """Make no call, which could do what redbolt must do in the background."""
        self._ending.result()
        self._await_rivals()
        self.await_normal()

    def _probe(self):
        """Make calls until three have begun after all must be normal."""
        while True:
            self.probes.append(self._start_free_call())
            self.subject.finish(self.probes[-1])
            if self._ending.done():
                self._ending.result()
                if sum(use.began > self.normal_from for use in self.probes) >= 3:
                    return
            time.sleep(0.2)

    def _await_rivals(self):
        for use in self.subject.uses:
            if self.must_be_free(use):
                rival = self.rivals[use.name]
                self.watcher.wait_for(lambda: rival.entered, self.free_by(use) + 2 - time.monotonic())  # noqa: B023

    # What the rules ask

    def must_be_free(self, use):
        is_released = use.entered and not self.call.window and (self.call.finishes_release or not use.error)
        return bool(is_released) and use.name in self.rivals

    @property
    def free_within(self):
        is_retried_there = (self.case.fault, self.case.moment) == (
            "cluster_failover_silent",
            "repeats_release",
        )
        return FREE_AFTER_HUNG_PRIMARY if is_retried_there else FREE_WITHIN

    def free_by(self, use):
        reachable = self.reachable if use is self.released else self.fault_ended
        return max(use.ended, reachable) + self.free_within + self.slack

    @property
    def first_timeout(self):
        """When the subject could first know of a silent loss, by a call or in the background; else None."""
        limit = self.call.time_to_leave(self.site.node_timeout)
        routes = [*self.site.routes, *self.fault.old_routes]
        asked = [route.unanswered_connect for route in routes if route.unanswered_connect]
        for connection in (connection for route in routes for connection in route.connections):
            # What a client sends just before it closes a connection needs no answer.
            if (
                connection.unanswered
                and (connection.closed or time.monotonic()) > connection.unanswered + 0.1
            ):
                asked.append(connection.unanswered)
        failed = [use.ended for use in self.subject.uses if use.error and use.ended > self.fault_beginning]
        return min([*failed, *(time + limit for time in asked)], default=None)

    @property
    def normal_from(self):
        """From when on each new call must succeed."""
        if self.fault.is_harmless:
            return self.fault_began
        first_timeout = self.first_timeout if self.fault.is_silent else None
        return max(self.fault_ended, first_timeout or 0) + NORMAL_WITHIN + self.slack
