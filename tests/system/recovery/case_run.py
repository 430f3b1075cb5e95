"""Runs one case, and records the events that the rules check."""

import itertools
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

from tests.support.timing_checks import TimingFailure
from tests.system.recovery.calls import CALLS, CONTENDER_CALLS
from tests.system.recovery.deployments import DEPLOYMENTS, Database
from tests.system.recovery.faults import FAULTS
from tests.system.recovery.moments import MOMENTS
from tests.system.recovery.process import Process

FREE_WITHIN = 3  # seconds until a released lock is free
FREE_AFTER_HUNG_PRIMARY = 4.5  # a release that is retried at a cluster's hung primary waits 3 s there
NORMAL_WITHIN = 1  # seconds until new calls succeed
SPARE_WITHIN = 3  # seconds until spare connections are closed
EXIT_WITHIN = 60  # seconds; generous, because it only has to detect a hang
BLOCKING_TIMEOUT = 6  # for an uncontended lock

_startup_slots = threading.Semaphore(3)  # a startup keeps a core busy, and would delay the running cases


class CaseRun:
    """One run of a case. The ``subject`` is the process under test; the ``watcher`` contends for
    its locks.

    Attributes:
        slack: the seconds that are added to each limit of time.
        fault_beginning, fault_began, fault_ended: when the fault was started, took effect, and was over.
        reachable: since when the subject could reach the server, also on a connection that survived.
        contender_uses: the watcher's attempts, by the name of the lock.
        uncontended_calls: the subject's calls for locks that nobody else had.
        probes: the uncontended calls that the subject made sequentially after the fault began.
        released: the use whose release is under test.
        renewed_use: the use whose lease had to be renewed.
        handover: the watcher's use of a lock, and the subject's use that waited for that lock.
        timeout_error: the error, if a step of the run timed out.
        connections_kept: how many connections each server had from the subject, some time after a refusal.
    """

    def __init__(self, case, python, folder, slack):
        self.case, self.python, self.folder, self.slack = case, python, folder, slack
        self.call = CALLS[case.call]
        self.contender = CONTENDER_CALLS[self.call.contender or case.call]
        self.deployment = DEPLOYMENTS[case.deployment](folder)
        self.is_database = isinstance(self.deployment, Database)
        self.fault = FAULTS[case.fault](self.deployment)
        self.fault_beginning = self.fault_began = self.fault_ended = self.reachable = None
        self.contender_uses, self.uncontended_calls, self.probes, self.connections_kept = {}, [], [], []
        self.released = self.renewed_use = self.handover = self.exit_status = None
        self.subject = self.watcher = self.timeout_error = None
        self.calls_in_children = False
        self._names = (f"{{shop}}:free:{number}" for number in itertools.count())
        self._fault_end = None

    def run(self):
        try:
            self._run()
        except TimingFailure as late:
            self.timeout_error = late
        return self

    def _run(self):
        with ExitStack() as stack:
            with _startup_slots:
                stack.enter_context(self.deployment).start()
                self.fault.prepare()
                self._start_processes(stack)
            self._background = stack.enter_context(ThreadPoolExecutor(1))
            MOMENTS[self.case.moment](self)
            if self.fault.keeps_connections and self._fault_end is None:
                self._count_connections()
                self._end_fault_after(0)
            if self.case.afterwards == "idle":
                self._idle()
            self._probe()
            self._await_contenders()
            self.exit_status = self.subject.exit(EXIT_WITHIN)

    def _start_processes(self, stack):
        def start(role, concurrency, call, urls, environment):
            environment = {"REDBOLT_ENGINE": self.case.engine, **environment}
            process = Process(
                self.python, [concurrency, call.__name__, *urls], environment, self.folder / role
            )
            return stack.enter_context(process)

        self.watcher = start("watcher", "threads", self.contender, self.deployment.watcher_urls, {})
        self.subject = start(
            "subject", self.case.concurrency, self.call, self.deployment.urls, self.deployment.environment
        )
        # The subject goes first, so its user creates the SQL table.
        for process in (self.subject, self.watcher):
            attempts = (process.run(next(self._names)) for _ in range(5))
            if not any(use.has_succeeded for use in attempts):
                raise TimingFailure(f"each call has failed before the fault: {process.uses[-1]}")
        self.subject.on_end = self._check_release

    # Actions for the functions in `moments.py`

    def begin_fault(self):
        self.fault_beginning = time.monotonic()
        self.fault.begin()
        self.fault_began = time.monotonic()
        if self.fault.keeps_connections and all(route.working for route in self.deployment.routes):
            self.reachable = self.fault_began
        else:
            self._end_fault_after(2 if self.fault.keeps_connections else self.fault.seconds)

    def await_reachable(self):
        if self.reachable is None:
            self._fault_end.result()

    def await_normal(self):
        self._fault_end.result()
        time.sleep(max(0, self.normal_from - time.monotonic()))

    def hold(self, name, **options):
        use = self.subject.hold(name, **options)
        self._watch(name)
        return use

    def release(self, use):
        self.released = use
        self.subject.leave(use)
        self.subject.finish(use)
        if self._fault_end is None:  # the lock must become free while new connections are still kept out
            self.watcher.wait_for(lambda: self.contender_uses[use.name].entered, FREE_WITHIN + self.slack)

    def burst(self, callers, leaders=0):
        """Make concurrent calls. The leaders get a head start of one round trip."""
        latencies = {route: route.latency for route in self.deployment.routes}
        if not self.is_database:  # SQL callers share one connection
            for route in latencies:
                route.latency = 0.05  # so that the requests overlap on any machine
        uses = [self._start_uncontended_call() for _ in range(leaders)]
        if uses:
            self.subject.wait_for(lambda: any(use.entered or use.ended for use in uses))
        uses += [self._start_uncontended_call() for _ in range(callers - leaders)]
        for use in uses:
            self.subject.finish(use)
        for route, latency in latencies.items():
            route.latency = latency

    # Steps that follow every fault injection

    def _end_fault_after(self, seconds):
        def end():
            time.sleep(seconds)
            self.fault.end()
            self.fault_ended = time.monotonic()
            self.reachable = self.reachable or self.fault_ended

        self._fault_end = self._background.submit(end)

    def _start_uncontended_call(self):
        wait = BLOCKING_TIMEOUT if self.case.acquire == "blocking" else 0
        self.uncontended_calls.append(
            self.subject.start(next(self._names), wait=wait, forks=self.calls_in_children)
        )
        return self.uncontended_calls[-1]

    def _watch(self, name):
        if name not in self.contender_uses:
            self.contender_uses[name] = self.watcher.start(name, retries_acquire=True)

    def _check_release(self, use):
        """Have the watcher check that the lock becomes free. Successful calls of a burst are skipped, to
        limit the watcher's load.
        """
        if use.entered and (use.error or use not in self.uncontended_calls or use in self.probes):
            self._watch(use.name)

    def _count_connections(self):
        def attempts(route):
            return sum(connection.opened > self.fault_beginning for connection in route.connections)

        if full := [route for route in self.deployment.routes if attempts(route) > self.fault.free_slots]:
            time.sleep(SPARE_WITHIN + self.slack)
            own = self.subject.own_connections()
            self.connections_kept = [len(route.working) - own for route in full]

    def _idle(self):
        """Wait without making calls, since a call could do the work that redbolt must do in the
        background.
        """
        self._fault_end.result()
        self._await_contenders()
        self.await_normal()

    def _probe(self):
        """Make calls until three of them have begun after the recovery deadline."""
        while True:
            self.probes.append(self._start_uncontended_call())
            self.subject.finish(self.probes[-1])
            if self._fault_end.done():
                self._fault_end.result()
                if sum(use.began > self.normal_from for use in self.probes) >= 3:
                    return
            time.sleep(0.2)

    def _await_contenders(self):
        for use in self.subject.uses:
            if self.must_be_free(use):
                contender = self.contender_uses[use.name]
                self.watcher.wait_for(lambda: contender.entered, self.free_by(use) + 2 - time.monotonic())  # noqa: B023

    # Queries for the rules

    def must_be_free(self, use):
        is_released = use.entered and not self.call.window and (self.call.finishes_release or not use.error)
        return bool(is_released) and use.name in self.contender_uses

    @property
    def retries_at_hung_primary(self):
        return self.case.fault == "cluster_failover_silent" and self.case.moment == "repeats_release"

    @property
    def free_within(self):
        return FREE_AFTER_HUNG_PRIMARY if self.retries_at_hung_primary else FREE_WITHIN

    def confirmed_from(self, use):
        """The time after which a retry of this use's release must succeed."""
        if use is self.released and self.retries_at_hung_primary:
            return max(self.normal_from, use.leaving + FREE_AFTER_HUNG_PRIMARY + self.slack)
        return self.normal_from

    def free_by(self, use):
        reachable = self.reachable if use is self.released else self.fault_ended
        return max(use.ended, reachable) + self.free_within + self.slack

    @property
    def first_timeout(self):
        """When the subject could first know of a silent loss, by a call or in the background; else None."""
        limit = self.call.max_release_time(self.deployment.node_timeout)
        routes = [*self.deployment.routes, *self.fault.old_routes]
        unanswered = [route.unanswered_connect for route in routes if route.unanswered_connect]
        for connection in (connection for route in routes for connection in route.connections):
            # What a client sends just before it closes a connection needs no answer.
            if (
                connection.unanswered
                and (connection.closed or time.monotonic()) > connection.unanswered + 0.1
            ):
                unanswered.append(connection.unanswered)
        failed = [use.ended for use in self.subject.uses if use.error and use.ended > self.fault_beginning]
        return min([*failed, *(time + limit for time in unanswered)], default=None)

    @property
    def normal_from(self):
        """The time after which every new call must succeed."""
        if self.fault.is_harmless:
            return self.fault_began
        first_timeout = self.first_timeout if self.fault.is_silent else None
        return max(self.fault_ended, first_timeout or 0) + NORMAL_WITHIN + self.slack
