"""What only the native engine guarantees: its watchdog is a C thread that needs neither the GIL nor
Python.
"""

from __future__ import annotations

import ctypes
import gc
import importlib
import json
import os
import random
import select
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

import pytest

import redbolt
from redbolt._base import clock as _clock
from redbolt._redis.engine import Engine, Settings, engine_for
from redbolt._redis.engine.contract import RAN_OUT
from redbolt._redis.protocol.commands import (
    EXTEND,
    HAND_OFF,
    REENTRANT_HAND_OFF,
    REENTRANT_SET_COUNT,
    RELEASE,
)
from redbolt.local import LocalNode, LocalNodes
from tests.support.clients import SLACK, eventually, raw
from tests.support.leases import LEASE, NEVER, RENEWAL_DUE, RenewedLease, acquire_and_renew, stored_tokens
from tests.support.monitor import Monitor
from tests.support.processes import needs_proc, no_asan
from tests.support.requests import KEY, TOKEN, Grant, InBackground, by_command, send_request
from tests.support.resp import OK
from tests.support.scripted_node import Received, ScriptedNode
from tests.support.steps import Argv, handshake

_core: Any = importlib.import_module("redbolt._core")
Clock = Callable[[float], None]
SECOND_NS = 1_000_000_000


def engine_of(*targets: Any) -> Engine:
    return engine_for(tuple(redbolt.Node.from_url(target.url) for target in targets), "native")


@contextmanager
def python_process(text: str, *arguments: object) -> Iterator[subprocess.Popen[str]]:
    """Run a Python program that gets ``arguments`` in its variable ``given``, and kill it on exit."""
    head = "import json, sys\ngiven = json.loads(sys.argv[1])\n"
    command = [sys.executable, "-c", head + text, json.dumps(arguments)]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as process:
        try:
            yield process
        finally:
            process.kill()


def json_output(process: subprocess.Popen[str]) -> Any:
    """Wait until the process ends without errors, and return its output, parsed as JSON."""
    output, errors = process.communicate(timeout=60 * SLACK)
    assert (process.returncode, errors) == (0, ""), errors
    return json.loads(output)


# ---- without the GIL ----

GIL_HOLDER_PROGRAM = """
import ctypes, time
import redbolt
from redbolt._redis.engine import engine_for
from tests.support.leases import acquire_and_renew

urls, lease, seconds = given
kept = acquire_and_renew(engine_for(tuple(map(redbolt.Node.from_url, urls)), "native"), lease=lease)
sys.stdout.write("holding\\n")
sys.stdout.flush()
sleep = ctypes.PyDLL(None).poll  # PyDLL keeps the GIL while it calls
started = time.monotonic()
sleep(None, 0, int(seconds * 1000))
over = time.monotonic() - started
renewal = kept.renewal
print(json.dumps([over, renewal.lost, renewal.renewed, kept.left() > 0]))
"""


@pytest.mark.gate
@pytest.mark.slow
def test_a_program_that_holds_the_gil_keeps_its_lock(valkeys: LocalNodes) -> None:
    lease, seconds = 0.8 * SLACK, 2.8 * SLACK
    contender = engine_of(*valkeys)
    votes = contender.votes()
    with python_process(GIL_HOLDER_PROGRAM, [node.url for node in valkeys], lease, seconds) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "holding\n"
        tries = 0
        while not select.select([process.stdout], [], [], 0.01)[0]:
            assert not contender.attempt(votes, KEY, None, Settings(1000, 3, 0, int(2 * SLACK * SECOND_NS)))
            tries += 1
        elapsed, lost, renewed, is_valid = json_output(process)
    assert tries > 20
    assert elapsed >= 3 * lease
    assert (lost, is_valid) == (0, True)
    assert renewed >= 6


THREAD_COUNT_PROGRAM = """
import redbolt
from redbolt._base import clock
from tests.support.clients import eventually
with redbolt.Lock(given[0], "name", engine="native", node_timeout=5) as lock:
    clock.set_offset_ns(11 * 10**9)
    eventually(lambda: lock.lease.renewal.renewed, 30)
    print(len(sys._current_frames()))
"""


@pytest.mark.slow
def test_renewal_needs_no_python_thread(valkey: LocalNode) -> None:
    """This runs in a subprocess, because leftovers of an earlier test may start the pure engine's watchdog in
    the test process.
    """
    with python_process(THREAD_COUNT_PROGRAM, valkey.url) as process:
        assert process.communicate(timeout=60) == ("1\n", "")


# ---- when the watchdog wakes ----


def non_python_threads() -> list[str]:
    """Return the IDs of this process's threads that the `threading` module does not know."""
    known = {str(thread.native_id) for thread in threading.enumerate()}
    return [thread for thread in os.listdir("/proc/self/task") if thread not in known]


def voluntary_switches(thread: str) -> int:
    """How often a thread has gone to sleep."""
    with open(f"/proc/self/task/{thread}/status") as status:
        return next(int(line.split()[1]) for line in status if line.startswith("voluntary"))


@needs_proc
def test_watchdog_is_woken_only_if_a_renewal_becomes_the_earliest_due(valkeys: LocalNodes) -> None:
    engine = engine_of(*valkeys)
    first = acquire_and_renew(engine)
    last = acquire_and_renew(engine, b"another")
    threads = non_python_threads()  # includes the native watchdog thread
    started = sum(map(voluntary_switches, threads))
    now, arguments = _clock.now_ns(), (b"key", b"token", Settings(30_000, 3, 0, SECOND_NS))
    for _ in range(30_000):
        engine.renew(*arguments, Grant(31, now, now + 30 * SECOND_NS), NEVER).stop()
        last.renewal.pause()
        last.renewal.resume()
    # Fewer than one wake-up per 100 iterations. The watchdog has other work too, more on a slow machine.
    assert sum(map(voluntary_switches, threads)) - started < 300
    overdue = engine.renew(*arguments, Grant(31, now - 29 * SECOND_NS, now + SECOND_NS), NEVER)
    eventually(lambda: overdue.failed or overdue.lost, what="the overdue renewal has been attempted")
    assert (first.renewal.lost, last.renewal.lost) == (0, 0)


@needs_proc
def test_watchdog_blocks_all_signals_except_faults(valkeys: LocalNodes) -> None:
    """A blocked fault would end the process without a report from `faulthandler`."""
    renewed = acquire_and_renew(engine_of(*valkeys))
    faults = {signal.SIGSEGV, signal.SIGBUS, signal.SIGFPE, signal.SIGILL}
    others = {signal.SIGINT, signal.SIGTERM, signal.SIGALRM}

    def blocked_signals() -> Iterator[set[signal.Signals]]:
        for thread in non_python_threads():
            with suppress(OSError), open(f"/proc/self/task/{thread}/status") as status:
                mask = next(int(line.split()[1], 16) for line in status if line.startswith("SigBlk"))
                yield {number for number in faults | others if mask >> (number - 1) & 1}

    eventually(lambda: others in blocked_signals(), what="the watchdog blocks only the other signals")
    renewed.renewal.stop()


def armed_timers() -> dict[int, int]:
    """Map each armed timerfd of this process to its clock ID."""
    found = {}
    for fd in os.listdir("/proc/self/fdinfo"):
        with suppress(FileNotFoundError), open(f"/proc/self/fdinfo/{fd}") as info:
            fields = dict(line.strip().split(": ", 1) for line in info if ": " in line)
            if fields.get("it_value", "(0, 0)") != "(0, 0)":
                found[int(fd)] = int(fields["clockid"])
    return found


@needs_proc
def test_watchdog_wakes_immediately_after_a_system_suspend(valkey: LocalNode) -> None:
    """A timerfd counts suspended time, unlike a poll timeout. The test forces the timer to expire, and checks
    that the watchdog wakes up and rearms it.
    """
    lease = acquire_and_renew(engine_of(valkey))
    [(timer, clock_id)] = eventually(armed_timers).items()
    assert clock_id == time.CLOCK_BOOTTIME
    in_a_nanosecond = (ctypes.c_long * 4)(0, 0, 0, 1)

    def expire_repeatedly() -> None:
        for _ in range(100):  # without the timer, each iteration would take a second
            assert ctypes.CDLL(None).timerfd_settime(timer, 0, in_a_nanosecond, None) == 0
            eventually(armed_timers)

    InBackground(expire_repeatedly).result()

    lease.renewal.stop()
    redbolt.close()
    eventually(lambda: not armed_timers(), what="the watchdog has ended, and its timer with it")


# ---- forks ----

FORK_PROGRAM = """
import os, subprocess
import redbolt
from redbolt._redis.engine import engine_for
from tests.support.clients import eventually
from tests.support.leases import acquire_and_renew

def descriptors():
    kinds = []
    for fd in os.listdir("/proc/self/fd"):
        try:
            kinds.append(os.readlink(f"/proc/self/fd/{fd}").partition(":[")[0])
        except FileNotFoundError:
            pass  # that of the listing
    return kinds.count("socket")

url, look = given
kept = acquire_and_renew(engine_for((redbolt.Node.from_url(url),), "native"), lease=1.0)
eventually(lambda: kept.renewal.renewed)
parents = descriptors()
reader, writer = os.pipe()
import warnings
warnings.filterwarnings("ignore", ".*is multi-threaded")  # the watchdog is renewing the lease
pid = os.fork()
if not pid:
    mine = descriptors()
    renewal = kept.renewal
    for _ in range(3):
        renewal.pause(), renewal.resume(), renewal.shorten(0), renewal.note_unanswered(0), renewal.bound(0)
        renewal.lose(1), renewal.note(1, 1, 1), renewal.stop()
    state = [renewal.valid_until_ns, renewal.busy, renewal.wait(1 << 62, bool), renewal.lost]
    del kept, renewal
    os.write(writer, json.dumps([mine, state]).encode())
    os._exit(0)
childs = json.loads(os.read(reader, 4096))
assert os.waitpid(pid, 0)[1] == 0
executed = subprocess.check_output([sys.executable, "-c", look], close_fds=False, text=True)
before = kept.renewal.renewed
eventually(lambda: kept.renewal.renewed > before)
print(json.dumps([parents, childs, executed, kept.renewal.failed]))
"""
LIST_FDS_PROGRAM = """
import os
fds = os.listdir("/proc/self/fd")
print(sum(os.path.exists(f"/proc/self/fd/{fd}") for fd in fds if int(fd) > 2))
print([os.readlink(f"/proc/self/fd/{fd}") for fd in fds if os.path.lexists(f"/proc/self/fd/{fd}")])
"""


@pytest.mark.slow
@needs_proc
@no_asan
def test_forked_child_inherits_no_connections_and_cannot_affect_renewals(valkey: LocalNode) -> None:
    with python_process(FORK_PROGRAM, valkey.url, LIST_FDS_PROGRAM) as process:
        parent_sockets, (child_sockets, state), fds_after_exec, failed = json_output(process)
    assert parent_sockets >= 2  # the connection of the holder, and that of the watchdog
    assert child_sockets == 0
    assert state == [0, False, False, 0]
    assert "socket" not in fds_after_exec
    assert "timerfd" not in fds_after_exec
    assert failed == 0


# ---- memory ----


def resident_bytes() -> int:
    with open("/proc/self/statm") as statm:
        return int(statm.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")


@pytest.mark.slow
@needs_proc
def test_ten_thousand_leases_use_little_memory_and_leak_none(valkey: LocalNode) -> None:
    engine = engine_of(valkey)
    lease_count = 10_000

    def create_leases() -> list[object]:
        now = _clock.now_ns()
        order = list(range(lease_count))
        random.shuffle(order)  # so that the heap has to reorder its entries
        return [
            engine.renew(
                b"key:%d" % index,
                TOKEN,
                Settings(30_000, 1, 0, SECOND_NS),
                Grant(1, now + index * 1000, now + 30 * SECOND_NS),
                NEVER,
            )
            for index in order
        ]

    def create_and_drop() -> None:
        leases = create_leases()
        random.shuffle(leases)
        leases.clear()
        gc.collect()

    start = resident_bytes()
    leases = create_leases()
    assert (resident_bytes() - start) / lease_count < 1500 * SLACK
    leases.clear()
    gc.collect()
    create_and_drop()
    before = resident_bytes()
    for _ in range(10):
        create_and_drop()
    # Allow 100 bytes of growth per lease, a quarter of what a leaked lease would use.
    assert resident_bytes() - before < 10 * lease_count * 100


def test_the_wake_event_lives_as_long_as_the_renewal(valkey: LocalNode, clock: Clock) -> None:
    engine = engine_of(valkey)
    lease = acquire_and_renew(engine, command=None)
    renewal = lease.renewal
    del lease
    gc.collect()
    clock(LEASE)
    assert eventually(lambda: renewal.lost) == RAN_OUT


def test_engine_referenced_only_by_its_renewal_keeps_renewing(valkeys: LocalNodes, clock: Clock) -> None:
    """The leak check in `tests.conftest` also verifies that the freed engine closes its connections."""
    engine = _core.Engine(tuple(redbolt.Node.from_url(node.url) for node in valkeys))
    lease = acquire_and_renew(engine)
    renewal = lease.renewal
    del engine, lease
    gc.collect()
    clock(RENEWAL_DUE)
    eventually(lambda: renewal.renewed == 1 and not renewal.busy)
    assert stored_tokens(valkeys) == [TOKEN] * 5


def is_renewal(argv: Argv) -> bool:
    return argv[0] == b"SET" and b"IFEQ" in argv


def renewals(node: ScriptedNode) -> list[Received]:
    return [received for received in node.received("SET") if is_renewal(received.argv)]


@pytest.mark.parametrize("how", ["answers", "hangs up"])
def test_reply_for_a_freed_lease_is_not_counted_for_another_lease(clock: Clock, how: str) -> None:
    """The request is not freed before its reply, and the reply is not counted for another request."""
    silent = threading.Event()

    def reply_to_set(argv: Argv) -> bytes | None:
        return None if is_renewal(argv) and silent.is_set() else OK

    with ScriptedNode(answer=by_command(SET=reply_to_set), background=handshake) as node:
        engine = engine_of(node)
        leases = [
            acquire_and_renew(engine, b"key:%d" % index, b"token:%d" % index, limit=5.0)
            for index in range(50)
        ]
        clock(RENEWAL_DUE)
        for lease in leases:
            lease.renewed(1)
        silent.set()
        clock(RENEWAL_DUE)
        eventually(lambda: len(renewals(node)) == 100)
        number = renewals(node)[-1].connection
        survivor = leases[7]
        del leases, lease
        gc.collect()
        silent.clear()
        if how == "answers":
            node.peers[number].send(OK * 50)
            survivor.renewed(2)
        else:
            node.peers[number].hang_up()
            eventually(lambda: survivor.renewal.failed == 1)
            clock(1)
            survivor.renewed(2)
        assert survivor.renewal.lost == 0
        after = [received.argv[1] for received in renewals(node)[100:]]
        assert after == ([] if how == "answers" else [b"key:7"])


# ---- under load ----


@pytest.mark.slow
def test_stopped_renewals_never_write_after_the_release_under_load(valkeys: LocalNodes) -> None:
    """After a stop and a release, no write of the token reaches a server: neither a renewal nor a restore.
    There are many restores, because one server is flushed all the time.
    """
    nodes = [valkeys[0], valkeys[1], valkeys[2]]
    engine = engine_of(*nodes)
    leases = [acquire_and_renew(engine, b"key:%d" % index, None, lease=3.0 * SLACK) for index in range(1000)]
    random.shuffle(leases)
    quarters = [leases[index * 70 : index * 70 + 70] for index in range(4)]
    others = leases[280:]
    ends = time.monotonic() + 3 * SLACK

    def stop_some(batch: list[RenewedLease]) -> list[bytes]:
        for lease in batch:
            time.sleep(random.random() * max(0.0, ends - time.monotonic()) / 20)
            lease.renewal.stop()
            # The result is not checked: a release that is queued behind a renewal gets no vote.
            send_request(engine, RELEASE, lease.token, key=lease.key)
        return [lease.token for lease in batch]

    with Monitor(nodes[2]) as monitor:
        threads = [InBackground(partial(stop_some, batch)) for batch in quarters]
        seen = []
        while any(thread.is_alive() for thread in threads):
            raw(nodes[2], "FLUSHALL")
            seen += monitor.seen()
            time.sleep(0.02)
        stopped = {token.decode() for thread in threads for token in thread.result(60)}
        more = max(lease.renewal.renewed for lease in others) + 1
        eventually(lambda: max(lease.renewal.renewed for lease in others) >= more, 10)
        keys = [lease.key for batch in quarters for lease in batch]
        eventually(lambda: not any(any(raw(node, "MGET", *keys)) for node in nodes))
        seen += monitor.seen()
    dropped: set[str] = set()
    restores = renewals = 0
    for name, *arguments in seen:
        token = arguments[1] if len(arguments) > 1 else ""
        if name == "DELIFEQ":
            dropped.add(token)
        elif name == "EVAL":  # a delete that follows a renewal
            dropped.add(arguments[-1])
        elif name == "SET":
            assert token not in dropped, "a token was written after its release"
            restores += "NX" in arguments
            renewals += "IFEQ" in arguments
    assert dropped >= stopped
    assert restores > 1000 < renewals  # the first 1000 NX writes are attempts
    assert [lease.renewal.lost for lease in others] == [0] * len(others)
    for lease in others:
        lease.renewal.stop()


def test_renewals_beyond_the_backlog_limit_wait_instead_of_failing(valkeys: LocalNodes, clock: Clock) -> None:
    """Too many renewals are due at once for one connection: the rest waits, and does not fail."""
    engine = engine_of(valkeys[0], valkeys[1], valkeys[2])
    # The 250 keys of 4 kB add up to 1 MB of renewal commands.
    leases = [acquire_and_renew(engine, b"%04d" % index + bytes(4000), None) for index in range(250)]
    clock(RENEWAL_DUE)
    for lease in leases:
        lease.renewed(1)
    assert [lease.renewal.failed for lease in leases] == [0] * 250


@pytest.mark.slow
def test_renewal_methods_do_not_deadlock_when_called_from_many_threads(valkeys: LocalNodes) -> None:
    """Guards against a lock-order inversion between the GIL and the watchdog's mutexes."""
    engine = engine_of(*valkeys)
    leases = [acquire_and_renew(engine, b"key:%d" % index, None, lease=2.0 * SLACK) for index in range(200)]
    until_ns = _clock.now_ns() + int(1.5 * SLACK * SECOND_NS)

    def use() -> int:
        calls = 0
        while (now := _clock.now_ns()) < until_ns:
            renewal = random.choice(leases).renewal
            renewal.pause()
            renewal.bound(now + 1000 * SECOND_NS)
            renewal.note_unanswered(1000 * SECOND_NS)
            renewal.resume()
            time.sleep(0.0001)
            assert (renewal.lost, renewal.valid_until_ns > now) == (0, True)
            engine.renew(
                b"key", TOKEN, Settings(30_000, 3, 0, SECOND_NS), Grant(0, now, now + 30 * SECOND_NS), NEVER
            )
            calls += 1
        return calls

    threads = [InBackground(use) for _ in range(6)]
    assert min(thread.result(20) for thread in threads) > 10
    assert min(lease.renewal.renewed for lease in leases) >= 1


# ---- connections ----


def test_connection_closed_between_renewals_causes_no_failed_renewal(
    valkeys: LocalNodes, clock: Clock
) -> None:
    engine = engine_of(*valkeys)
    lease = acquire_and_renew(engine)
    for times in range(1, 4):
        clock(RENEWAL_DUE)
        lease.renewed(times)
        for node in valkeys:
            raw(node, "CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes")
    assert (lease.renewal.failed, lease.renewal.lost) == (0, 0)


def test_an_unresponsive_node_is_probed_while_a_lease_is_renewed(valkeys: LocalNodes, clock: Clock) -> None:
    """The node is probed even if there is no other connection and the engine has long been idle."""
    engine = engine_of(*valkeys)
    lease = acquire_and_renew(engine, limit=0.3, restore=None)  # so that it is not renewed early
    for node in valkeys:
        raw(node, "CLIENT", "KILL", "TYPE", "normal")
    valkeys[1].pause()
    clock(RENEWAL_DUE)
    lease.renewed(1)
    eventually(lambda: engine.unavailable() == 0b10, what="the paused node is marked as unavailable")
    clock(8)
    valkeys[1].resume()
    eventually(lambda: engine.unavailable() == 0, what="the resumed node is available again")
    assert lease.renewal.lost == 0


# ---- invalid arguments, and signals ----


@pytest.mark.parametrize(
    ("error_type", "arguments"),
    [
        (ValueError, {"key": b"x" * 65537}),
        (ValueError, {"token": b"x" * 65537}),
        (ValueError, {"renew": REENTRANT_SET_COUNT}),  # needs one more argument
        (ValueError, {"restore": REENTRANT_HAND_OFF}),
        (ValueError, {"restore": HAND_OFF}),
        (ValueError, {"restore": EXTEND}),  # not an acquire command, so it has no undo
        (TypeError, {"key": None}),
        (TypeError, {"token": "text"}),
        (TypeError, {"wake_event": object()}),
        (OverflowError, {"until_ns": 1 << 63}),
    ],
)
def test_renew_rejects_invalid_arguments(
    valkey: LocalNode, error_type: type[Exception], arguments: dict[str, Any]
) -> None:
    now = _clock.now_ns()
    given: dict[str, Any] = {
        "key": KEY, "token": TOKEN, "settings": Settings(30_000, 1, 0, SECOND_NS),
        "grant": Grant(1, now, now + 30 * SECOND_NS), "until_ns": NEVER,
    }  # fmt: skip
    engine = engine_of(valkey)
    engine.renew(**given).stop()
    if arguments.keys() <= set(Settings._fields):
        arguments = {"settings": given["settings"]._replace(**arguments)}
    with pytest.raises(error_type):
        engine.renew(**(given | arguments))


def test_a_signal_ends_the_wait_for_a_loss(valkey: LocalNode) -> None:
    class Alarm(Exception):
        pass

    def raise_alarm(*_: object) -> None:
        raise Alarm

    lease = acquire_and_renew(engine_of(valkey))
    before = signal.signal(signal.SIGALRM, raise_alarm)
    try:
        signal.setitimer(signal.ITIMER_REAL, 0.1)
        started = time.monotonic()
        with pytest.raises(Alarm):
            lease.wake_event.wait(_clock.now_ns() + 20 * SECOND_NS)
        assert time.monotonic() - started < 5 * SLACK
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)
    assert lease.renewal.lost == 0
