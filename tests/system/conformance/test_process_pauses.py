"""A holder whose process is stopped for a second keeps its lock.

The servers use the real clock, so the pause takes real time. All lock types run concurrently.
"""

import ctypes
import mmap
import multiprocessing
import os
import signal
import time
from contextlib import ExitStack, closing
from itertools import count

import pytest

from tests.support.clients import eventually
from tests.system.conformance.cases import variants_on
from tests.system.conformance.entry_styles import WITH_STATEMENT
from tests.system.conformance.lock_types import BY_NAME, TYPES
from tests.system.conformance.scenario import Hold, Scenario
from tests.system.conformance.servers import DEPLOYMENTS

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:.*use of fork.. may lead to deadlocks:DeprecationWarning"),
]
PAUSE = 1.0  # seconds
WORK_SECONDS = 0.003  # seconds inside a block
WAITS = 4  # contended acquires until all processes use the server-side queue
TIMEOUT = 30


def types_on(deployment):
    """Return the lock types that this deployment supports."""
    return [one for one in TYPES if one.needs in deployment.capabilities]


CASES = [
    pytest.param(
        engine,
        (deployment, types_on(deployment), callers),
        id=f"{deployment.fixture}-{callers}-{engine}",
        marks=[getattr(pytest.mark, marker) for marker in deployment.markers],
    )
    for number, deployment in enumerate(DEPLOYMENTS)
    for engine, callers in variants_on(deployment, number)
]


class SharedState(ctypes.Structure):
    """The state that the processes of a contest share. The holder has index 0 in ``inside``."""

    _fields_ = [
        ("inside", ctypes.c_bool * 8),
        ("hold_count", ctypes.c_int),  # how often the holder has asked for the lock
        ("is_paused", ctypes.c_bool),
        ("is_over", ctypes.c_bool),
        ("overlaps", ctypes.c_int),
    ]


class WorkingHold(Hold):
    """A hold that calls ``work`` in its block."""

    def __init__(self, scenario, name, work):
        super().__init__(scenario, WITH_STATEMENT, False, name)
        self.work = work

    def body(self, lock):
        with self._critical_section(lock):
            self.work()

    async def async_body(self, lock):
        self.body(lock)


class Contest:
    """Processes that contend for one lock. One of them, the holder, stops itself with SIGSTOP inside a block.

    Args:
        waits: how many times the holder must find the lock taken before it pauses. With 0, it pauses in its
            first block, before any other process has used the lock.
    """

    def __init__(self, lock_type, servers, callers, waits):
        self.type, self.contender_type = lock_type, BY_NAME[lock_type.contender_type or lock_type.name]
        self.servers, self.callers, self.waits = servers, callers, waits
        self.name = f"paused:{lock_type.name}:{waits}:"
        self.state = SharedState.from_buffer(mmap.mmap(-1, ctypes.sizeof(SharedState)))
        self.processes, self.resume_at = [], None

    def start(self):
        self._fork(self.type, self._holder_work)
        for _ in range(self.contender_type.holders + 1):
            self._fork(self.contender_type, self._contender_work)

    def _fork(self, lock_type, work_items):
        index = len(self.processes)

        def holds(scenario):
            for work in work_items(index):
                yield (hold := WorkingHold(scenario, self.name, work))
                if error := hold.ended.result():
                    raise error
                assert all(hold.held)

        def run():
            with closing(Scenario(lock_type, self.servers, {"locks"}, self.callers)) as scenario:
                scenario.run(holds(scenario))

        process = multiprocessing.get_context("fork").Process(target=run, name=self.name)
        process.start()
        self.processes.append(process)

    def _work(self, index, pauses=False):
        state = self.state
        state.inside[index] = True
        state.overlaps += sum(state.inside) > self.contender_type.holders
        if pauses:
            state.is_paused = True
            signal.raise_signal(signal.SIGSTOP)
            state.is_over = True
        time.sleep(WORK_SECONDS)
        state.inside[index] = False

    def _holder_work(self, index):
        waits = 0
        while waits < self.waits:
            self.state.hold_count += 1
            deadline = time.monotonic() + 10 * WORK_SECONDS
            while (
                not (is_taken := sum(self.state.inside) >= self.contender_type.holders)
                and time.monotonic() < deadline
            ):
                time.sleep(WORK_SECONDS / 10)
            waits += is_taken
            if waits < self.waits:
                yield lambda: self._work(index)
        yield lambda: self._work(index, pauses=True)

    def _contender_work(self, index):
        """Contenders get at most two holds for each of the holder's, since not every lock type is fair."""
        state = self.state
        for hold_count in count():
            while hold_count >= 2 * state.hold_count and not state.is_paused:
                time.sleep(WORK_SECONDS / 10)
            yield lambda: self._work(index)
            if state.is_over:
                return

    def resume_if_due(self):
        if self.resume_at is None and self.state.is_paused:
            os.waitpid(self.processes[0].pid, os.WUNTRACED)
            self.resume_at = time.monotonic() + PAUSE
        elif self.resume_at is not None and time.monotonic() >= self.resume_at and not self.state.is_over:
            os.kill(self.processes[0].pid, signal.SIGCONT)

    def exit_codes(self):
        return [process.exitcode for process in self.processes]

    def close(self):
        for process in self.processes:
            process.kill()
            process.join()
            process.close()


def check_pauses(lock_types, servers, callers, waits):
    contests = []

    def wait_until(condition):
        def is_met():
            for contest in contests:
                contest.resume_if_due()
            return condition()

        try:
            eventually(is_met, TIMEOUT)
        except AssertionError as error:
            error.add_note(f"exit codes: { {one.type.name: one.exit_codes() for one in contests} }")
            raise

    with ExitStack() as stack:
        for lock_type in lock_types:
            contests.append(stack.enter_context(closing(Contest(lock_type, servers, callers, waits))))
            contests[-1].start()
            wait_until(lambda: contests[-1].state.is_paused or any(contests[-1].exit_codes()))
        wait_until(lambda: all(None not in one.exit_codes() or any(one.exit_codes()) for one in contests))
        assert [contest.type.name for contest in contests if contest.state.overlaps] == []
        assert [contest.type.name for contest in contests if any(contest.exit_codes())] == []


@pytest.mark.parametrize(("engine_kind", "case"), CASES)
def test_holder_keeps_its_lock_through_a_one_second_process_pause(servers, case):
    _, lock_types, callers = case
    check_pauses(lock_types, servers, callers, waits=0)


@pytest.mark.parametrize(("engine_kind", "case"), CASES)
def test_holder_keeps_a_contended_lock_through_a_one_second_process_pause(servers, case):
    _, lock_types, callers = case
    check_pauses(lock_types, servers, callers, WAITS)
