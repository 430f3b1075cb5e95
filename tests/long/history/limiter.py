"""Processes overload two rate limiters, while their waiters are cancelled, stopped and killed.

They have threads or tasks, on both engines, and one runs the release 0.1.0-4. No window may exceed a limit.
Nine in ten permits must go to callers that are still there, and no process may starve. A busy machine can
fail these last two checks, so they are violations only if they fail in each of several tries.
"""

from __future__ import annotations

import itertools
import json
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from subprocess import PIPE, Popen

from redbolt.local import LocalNodes
from tests.long.history.found import Found
from tests.long.history.limiter_worker import CALLS, LIMITS, TOKENS, Call
from tests.support import old_release
from tests.support.proxy import FaultProxy

__all__ = ["play_limiter"]

SECONDS, TRIES = 8.0, 5
LEAST_USE = 0.9
LONGEST_HUNGER = 3.0  # seconds without a grant, including a stop
SCARCEST = {"messages": CALLS, "prompts": TOKENS}
"""What runs out first in each limiter."""
CLOCK_RATE, CLOCK_STEP = 1.001, 0.001  # how far the server's clock may run ahead of the log's
LEAST = {"granted": 200, "refused": 20, "cancelled": 100}

OLD = "0.1.0-4"
SURVIVORS = {
    "native threads": ("native", "threads"),
    "native tasks": ("native", "tasks"),
    "pure threads": ("pure", "threads"),
    "pure tasks": ("pure", "tasks"),
    OLD: ("pure", "old"),
}
VICTIMS = {"killed": ("native", "tasks"), "frozen": ("pure", "tasks")}
DISTANT, DISTANCE = ("native tasks", "pure threads", "killed"), 0.003  # seconds for a round trip
FAULTS = (
    (0.9, "native tasks", signal.SIGSTOP),
    (1.7, "native tasks", signal.SIGCONT),
    (2.3, "killed", signal.SIGKILL),
    (3.1, "frozen", signal.SIGSTOP),
    (4.2, "pure threads", signal.SIGSTOP),
    (5.0, "pure threads", signal.SIGCONT),
    (6.6, "frozen", signal.SIGCONT),
    (7.1, "frozen", signal.SIGKILL),
)
"""The second at which a process gets a signal."""


def start_process(stack: ExitStack, url: str, log: Path, process: str, mistake: str | None) -> Popen[str]:
    """Start a worker, which waits for a line of input. It is killed with the stack."""
    engine_kind, api = (SURVIVORS | VICTIMS)[process]
    settings = {
        "process": process, "url": url, "log": str(log), "api": api,
        "engine_kind": "pure" if mistake else engine_kind, "mistake": None if process == OLD else mistake,
    }  # fmt: skip
    argv = [sys.executable, "-m", "tests.long.history.limiter_worker", json.dumps(settings)]
    environment = old_release.environment(OLD) if process == OLD else None
    worker = stack.enter_context(
        Popen(argv, stdin=PIPE, stdout=PIPE, stderr=PIPE, text=True, env=environment)
    )
    stack.callback(worker.kill)
    return worker


def record(mistake: str | None) -> tuple[list[Call], float]:
    """Return the calls of one try, and the time at which it began."""
    with ExitStack() as stack:
        node = stack.enter_context(LocalNodes(1))[0]
        log = Path(stack.enter_context(tempfile.TemporaryDirectory()), "calls")
        log.touch()
        far = stack.enter_context(FaultProxy(node))
        far.delay(up=DISTANCE / 2, down=DISTANCE / 2)
        urls = {name: far.url if name in DISTANT else node.url for name in SURVIVORS | VICTIMS}
        workers = {name: start_process(stack, url, log, name, mistake) for name, url in urls.items()}
        for name, worker in workers.items():
            if not worker.stdout.readline():
                raise RuntimeError(f"the worker {name!r} did not start:\n{worker.stderr.read()[-3000:]}")

        began = time.monotonic()
        for worker in workers.values():
            print(file=worker.stdin, flush=True)
        for second, name, number in FAULTS:
            time.sleep(max(0, began + second - time.monotonic()))
            workers[name].send_signal(number)
        time.sleep(max(0, began + SECONDS - time.monotonic()))

        for worker in workers.values():
            worker.kill()
        for name, worker in workers.items():
            errors = worker.communicate()[1]
            if errors or worker.returncode != -signal.SIGKILL:
                raise RuntimeError(f"the worker {name!r} ended with {worker.returncode}:\n{errors[-3000:]}")

        whole_lines = log.read_text().split("\n")[:-1]
        return [Call(*json.loads(line)) for line in whole_lines], began


def excess(grants: list[Call], unit: str, count: int, period: float) -> str | None:
    """Describe a span of time in which more was granted than the limit permits, if there is one.

    A grant lies between the start and the return of its call. So a span certainly contains the grants of the
    calls that lie wholly in it, however slow the machine is. If n windows cover it, it may have n times the
    count.
    """
    by_end = sorted(grants, key=lambda call: call.end)
    for first in grants:
        total = 0
        for call in by_end:
            if call.start < first.start:
                continue
            total += call.amounts.get(unit, 0)
            span = call.end - first.start
            windows = int((span * CLOCK_RATE + CLOCK_STEP) / period) + 1
            if total > windows * count:
                return f"{total} {unit} in {span:.3f} s exceed the limit of {count} in {period} s"
    return None


def excesses(name: str, grants: list[Call]) -> Iterator[str]:
    for unit, limits in LIMITS[name].items():
        for count, period in limits:
            if found := excess(grants, unit, count, period):
                yield f"{name}: {found}"


def share_used(name: str, grants: list[Call]) -> float:
    """The share of the scarcest permits that callers have got."""
    unit = SCARCEST[name]
    rate = min(count / period for count, period in LIMITS[name][unit])
    return sum(call.amounts.get(unit, 0) for call in grants) / (rate * SECONDS)


def hungers(name: str, grants: list[Call], began: float) -> Iterator[str]:
    """Describe each process that got nothing for too long, although one of its callers always waits."""
    for process in SURVIVORS:
        times = sorted([began, began + SECONDS, *(call.end for call in grants if call.process == process)])
        longest = max(later - earlier for earlier, later in itertools.pairwise(times))
        if longest > LONGEST_HUNGER:
            yield f"{name}: the process {process!r} starves for {longest:.1f} s"


def play_limiter(mistake: str | None) -> Found:
    """Record and check a history. It is repeated only if a check of time fails, and no window is exceeded."""
    seen = Counter[str]()
    for _ in range(TRIES):
        calls, began = record(mistake)
        seen.update(call.outcome for call in calls)

        exceeded: list[str] = []
        late: list[str] = []
        for name in LIMITS:
            grants = [call for call in calls if call.limiter == name and call.outcome == "granted"]
            exceeded += excesses(name, grants)

            in_time = [call for call in grants if call.end <= began + SECONDS]
            late += hungers(name, in_time, began)
            share = share_used(name, in_time)
            print(f"{name}: callers have got {share:.0%} of the {SCARCEST[name]}")
            if share < LEAST_USE:
                late.append(f"{name}: only {share:.0%} of the {SCARCEST[name]} are used")

        if exceeded or not late:
            return Found("rate limits", exceeded, seen, LEAST)
        seen["late tries"] += 1
    return Found("rate limits", late, seen, LEAST)
