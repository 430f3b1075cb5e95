"""A holder whose process is stopped for a second keeps its lock.

Servers follow the real clock, so the pause is real, and all types go through it side by side.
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

from tests.conformance.cases import variants_on
from tests.conformance.lock_types import BY_NAME, TYPES
from tests.conformance.scene import Scene, Visit
from tests.conformance.servers import DEPLOYMENTS
from tests.conformance.ways import STATEMENT
from tests.support.clients import eventually

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:.*use of fork.. may lead to deadlocks:DeprecationWarning"),
]
PAUSE = 1.0  # seconds
WORK = 0.003  # seconds inside a block
WAITS = 4  # after so many waits, the processes have found one another in the queue on the server
LIMIT = 30


def types_on(deployment):
    """The types that these servers have."""
    return [one for one in TYPES if one.needs in deployment.offers]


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


class Board(ctypes.Structure):
    """What the processes of a contest share. The holder has the first place in ``inside``."""

    _fields_ = [
        ("inside", ctypes.c_bool * 8),
        ("turns", ctypes.c_int),  # of the holder
        ("is_paused", ctypes.c_bool),
        ("is_over", ctypes.c_bool),
        ("overlaps", ctypes.c_int),
    ]


class Turn(Visit):
    """A visit that calls ``work`` in its block."""

    def __init__(self, scene, name, work):
        super().__init__(scene, STATEMENT, False, name)
        self.work = work

    def body(self, lock):
        with self._inside(lock):
            self.work()

    async def async_body(self, lock):
        self.body(lock)


class Contest:
    """Processes that take turns with one lock, until the holder stops itself at the beginning of a block.

    Args:
        waits: how often the holder finds the lock taken before that. With 0, it is the first to use the lock.
    """

    def __init__(self, lock_type, servers, callers, waits):
        self.type, self.rival = lock_type, BY_NAME[lock_type.rival or lock_type.name]
        self.servers, self.callers, self.waits = servers, callers, waits
        self.name = f"paused:{lock_type.name}:{waits}:"
        self.board = Board.from_buffer(mmap.mmap(-1, ctypes.sizeof(Board)))
        self.processes, self.resume_at = [], None

    def start(self):
        self._fork(self.type, self._holder_turns)
        for _ in range(self.rival.holders + 1):
            self._fork(self.rival, self._rival_turns)

    def _fork(self, lock_type, turns):
        place = len(self.processes)

        def visits(scene):
            for work in turns(place):
                yield (turn := Turn(scene, self.name, work))
                if error := turn.ended.result():
                    raise error
                assert all(turn.held)

        def run():
            with closing(Scene(lock_type, self.servers, {"locks"}, self.callers)) as scene:
                scene.run(visits(scene))

        process = multiprocessing.get_context("fork").Process(target=run, name=self.name)
        process.start()
        self.processes.append(process)

    def _work(self, place, pauses=False):
        board = self.board
        board.inside[place] = True
        board.overlaps += sum(board.inside) > self.rival.holders
        if pauses:
            board.is_paused = True
            signal.raise_signal(signal.SIGSTOP)
            board.is_over = True
        time.sleep(WORK)
        board.inside[place] = False

    def _holder_turns(self, place):
        waits = 0
        while waits < self.waits:
            self.board.turns += 1
            deadline = time.monotonic() + 10 * WORK
            while (
                not (is_taken := sum(self.board.inside) >= self.rival.holders) and time.monotonic() < deadline
            ):
                time.sleep(WORK / 10)
            waits += is_taken
            if waits < self.waits:
                yield lambda: self._work(place)
        yield lambda: self._work(place, pauses=True)

    def _rival_turns(self, place):
        """Rivals stay at most two turns ahead of the holder, since not every type of lock is fair."""
        board = self.board
        for turns in count():
            while turns >= 2 * board.turns and not board.is_paused:
                time.sleep(WORK / 10)
            yield lambda: self._work(place)
            if board.is_over:
                return

    def resume_in_time(self):
        if self.resume_at is None and self.board.is_paused:
            os.waitpid(self.processes[0].pid, os.WUNTRACED)
            self.resume_at = time.monotonic() + PAUSE
        elif self.resume_at is not None and time.monotonic() >= self.resume_at and not self.board.is_over:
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
                contest.resume_in_time()
            return condition()

        try:
            eventually(is_met, LIMIT)
        except AssertionError as error:
            error.add_note(f"exit codes: { {one.type.name: one.exit_codes() for one in contests} }")
            raise

    with ExitStack() as stack:
        for lock_type in lock_types:
            contests.append(stack.enter_context(closing(Contest(lock_type, servers, callers, waits))))
            contests[-1].start()
            wait_until(lambda: contests[-1].board.is_paused or any(contests[-1].exit_codes()))
        wait_until(lambda: all(None not in one.exit_codes() or any(one.exit_codes()) for one in contests))
        assert [contest.type.name for contest in contests if contest.board.overlaps] == []
        assert [contest.type.name for contest in contests if any(contest.exit_codes())] == []


@pytest.mark.parametrize(("engine_kind", "case"), CASES)
def test_a_pause_of_a_second_loses_nothing(servers, case):
    _, lock_types, callers = case
    check_pauses(lock_types, servers, callers, waits=0)


@pytest.mark.parametrize(("engine_kind", "case"), CASES)
def test_a_pause_of_a_second_loses_nothing_after_a_wait_behind_other_processes(servers, case):
    _, lock_types, callers = case
    check_pauses(lock_types, servers, callers, WAITS)
