"""Reconnects to an unavailable node are rate-limited, and the node is used again soon after it recovers."""

from __future__ import annotations

import contextlib
import itertools
import json
import random
import threading
import time
from collections import Counter
from typing import Any

import pytest

import redbolt
from redbolt import NodesUnavailable
from redbolt.local import LocalNodes
from tests.support.actors import Actors
from tests.support.clients import SLACK, eventually, raw
from tests.support.deployments import command_calls
from tests.support.programs import expect, finish, program, send_line
from tests.support.proxy import FaultProxy
from tests.support.timing_checks import TimingFailure, timing_check

THREADS = 8
CONNECT_INTERVAL = 0.1  # seconds between two connects of a process to an unavailable node


class LoadGenerator:
    """Threads that each acquire and release a lock of their own, until the end of the block."""

    def __init__(self, urls: list[str], engine_kind: str, api: str) -> None:
        self._actors = Actors(api, engine_kind)
        self.cycles = [0] * THREADS
        self.faults: Counter[str] = Counter()
        """How often each cause was reported."""
        self._stop = threading.Event()
        self._in_cycle = [threading.Lock() for _ in range(THREADS)]
        locks = [
            self._actors.lock_on(urls, f"name {number}", 10, blocking=False, node_timeout=1.0 * SLACK)
            for number in range(THREADS)
        ]
        self._threads = [
            threading.Thread(target=self._work, args=(number, lock)) for number, lock in enumerate(locks)
        ]

    def _work(self, number: int, lock: Any) -> None:
        while not self._stop.is_set():
            try:
                with self._in_cycle[number]:
                    lock.acquire()
                    lock.release()
                self.cycles[number] += 1
            except redbolt.LockError as error:
                self.faults[str(error.causes) or str(error)] += 1
            time.sleep(random.uniform(0, 0.004))

    def __enter__(self) -> LoadGenerator:
        for thread in self._threads:
            thread.start()
        self.wait_for_progress()
        return self

    def __exit__(self, *error: object) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join()
        self._actors.close()

    @contextlib.contextmanager
    def paused(self):
        """Pause all threads between cycles, so that no request is in flight during the block."""
        with contextlib.ExitStack() as stack:
            for mutex in self._in_cycle:
                stack.enter_context(mutex)
            yield

    def wait_for_progress(self) -> None:
        """Wait until each thread has done some more cycles."""
        before = list(self.cycles)
        eventually(lambda: all(now > then + 2 for now, then in zip(self.cycles, before, strict=True)))


@pytest.mark.timing
@pytest.mark.slow
@pytest.mark.parametrize("api", ["threads", "tasks"])
@pytest.mark.parametrize("count", [1, 5], ids=["Lock", "RedLock"])
def test_an_unreachable_node_gets_at_most_ten_connects_per_second(
    engine_kind: str, api: str, valkeys: LocalNodes, count: int
) -> None:
    """The limit covers all threads together, and applies even if each connect is accepted and then reset."""
    urls = [server.url for server in valkeys][:count]
    with FaultProxy(valkeys[0]) as proxy, LoadGenerator([proxy.url, *urls[1:]], engine_kind, api) as load:
        valkeys[0].kill()  # from here on the proxy accepts connections, and resets them
        before = len(proxy.accepted)
        time.sleep(1.2)
        accepted = proxy.accepted[before:]
        with timing_check():
            assert accepted
            took = time.monotonic() - accepted[0]
            assert 3 <= len(accepted) <= took / CONNECT_INTERVAL + 2, [
                round(at - accepted[0], 3) for at in accepted
            ]
            intervals = [later - at for at, later in itertools.pairwise(accepted[1:])]
            assert max(intervals) - min(intervals) > 0.001, "the intervals between connects have no jitter"
            assert load.faults or count > 1
        valkeys[0].start(empty=True)
        started = time.monotonic()
        eventually(lambda: proxy.open_connections > 0, 1, "the engine reconnects to the restarted node")
        load.wait_for_progress()
        with timing_check():
            assert time.monotonic() - started < 1.5 * SLACK


@pytest.mark.timing
@pytest.mark.slow
@pytest.mark.parametrize("kinds", [["native"], ["pure"], ["native", "pure"]], ids=["native", "pure", "both"])
def test_all_locks_of_a_process_share_one_reconnect_rate_limit(valkeys: LocalNodes, kinds: list[str]) -> None:
    """The limit is shared by single-node and quorum locks, by different databases, and by both engines."""
    urls = [server.url for server in valkeys]
    with FaultProxy(valkeys[0]) as proxy, contextlib.ExitStack() as stack:
        for engine_kind in kinds:
            stack.enter_context(LoadGenerator([proxy.url], engine_kind, "threads"))
            stack.enter_context(LoadGenerator([f"{proxy.url}/1"], engine_kind, "threads"))
            stack.enter_context(LoadGenerator([proxy.url, *urls[1:]], engine_kind, "threads"))
        valkeys[0].kill()
        # At first, late replies mark the node as available, and the busy proxy accepts old connects late. So
        # only one of three periods has to meet the limit.
        for _ in range(3):
            before = len(proxy.accepted)
            time.sleep(1.2)
            accepted = proxy.accepted[before:]
            took = time.monotonic() - accepted[0]
            if 3 <= len(accepted) <= took / CONNECT_INTERVAL + 2:
                break
        else:
            raise TimingFailure(f"too many connects: {[round(at - accepted[0], 2) for at in accepted]}")
        valkeys[0].start(empty=True)


def test_unresponsive_node_is_probed_by_one_connect_at_a_time(engine_kind: str, valkeys: LocalNodes) -> None:
    """After all connections are reset and new ones hang, the threads must not each open their own."""
    with FaultProxy(valkeys[0]) as proxy, LoadGenerator([proxy.url], engine_kind, "threads") as load:
        with load.paused():  # a reply that is read after the reset would mark the node as available
            before = len(proxy.accepted)
            proxy.blackhole()
            proxy.reset_connections()
            started = time.monotonic()
        eventually(lambda: len(proxy.accepted) >= before + 4)
        accepted = proxy.accepted[before:]
        took = accepted[-1] - started
        assert len(accepted) <= took / CONNECT_INTERVAL + 2, [round(at - accepted[0], 3) for at in accepted]
        proxy.clear_faults()
        load.wait_for_progress()


@pytest.mark.parametrize("api", ["threads", "tasks"])
@pytest.mark.heavy
def test_killed_connections_fail_only_the_requests_in_flight(
    engine_kind: str, api: str, valkeys: LocalNodes
) -> None:
    """A successful reconnect keeps the server marked as available. A few rounds may fail, because killing a
    new connection before its first use does mark the server as unavailable.
    """
    clean_rounds = 0
    with LoadGenerator([valkeys[0].url], engine_kind, api) as load:
        for _ in range(10):
            before = load.faults.total()
            raw(valkeys[0], "CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes")
            load.wait_for_progress()
            clean_rounds += load.faults.total() <= before + 2 * THREADS
    assert clean_rounds >= 7, load.faults


@pytest.mark.slow
def test_fifty_processes_do_not_flood_a_restarting_node(engine_kind: str, valkeys: LocalNodes) -> None:
    """No acquire fails, since four of five nodes are available. The fifth is not flooded when it is back."""
    count = 50 if SLACK == 1 else 12  # a sanitizer needs more memory for each process
    with FaultProxy(valkeys[0]) as proxy:
        urls = [proxy.url, *[server.url for server in valkeys][1:]]
        with program(
            "many_processes", "many_processes", urls=urls, engine_kind=engine_kind, processes=count
        ) as process:
            expect(process, "running")
            eventually(lambda: proxy.open_connections >= count, 90)
            valkeys[0].kill()
            before, killed = len(proxy.accepted), time.monotonic()
            time.sleep(1)
            outage_connects = len(proxy.accepted) - before
            assert outage_connects <= count * ((time.monotonic() - killed) / CONNECT_INTERVAL + 2)
            valkeys[0].start(empty=True)
            try:
                eventually(lambda: proxy.open_connections >= count, 90)
                assert len(proxy.accepted) - before - outage_connects <= 3 * count
            finally:  # if the wait fails because a process crashed, `finish` shows its error
                send_line(process)
                results = json.loads(finish(process, 60))
    assert min(cycles for cycles, _ in results) > 3
    for server in valkeys:
        eventually(lambda server=server: raw(server, "DBSIZE") == 0, 11)  # type: ignore[misc]


def test_a_node_that_returns_after_an_hour_is_used_at_once_without_stale_undos(
    engine_kind: str, valkeys: LocalNodes, clock
) -> None:
    """The node gets no undos for keys that expired long ago."""
    urls = [server.url for server in valkeys]
    lock = redbolt.RedLock(urls, "name", 10, engine=engine_kind, node_timeout=1.0 * SLACK)
    single_lock = redbolt.Lock(urls[0], "alone", 10, engine=engine_kind, blocking=False)
    with lock, single_lock:
        pass
    valkeys[0].kill()
    for _ in range(20):
        with lock:
            pass
    with pytest.raises(NodesUnavailable):
        single_lock.acquire()
    clock(3600)
    for _ in range(3):
        with lock:
            pass
        with pytest.raises(NodesUnavailable):
            single_lock.acquire()
    valkeys[0].start(empty=True)
    raw(valkeys[0], "CONFIG", "RESETSTAT")
    started = time.monotonic()
    assert single_lock.acquire(blocking=True, blocking_timeout=5 * SLACK)
    assert time.monotonic() - started < 3 * SLACK
    single_lock.release()
    before = command_calls(valkeys[0], "SET")

    def is_node_used() -> bool:
        with lock:
            pass
        return command_calls(valkeys[0], "SET") > before

    eventually(is_node_used)
    recent = 6  # undos allowed for attempts after the clock jump; the 20 earlier attempts get none
    assert command_calls(valkeys[0], "DELIFEQ", "EVAL") <= command_calls(valkeys[0], "SET") + recent


@pytest.mark.timing
@pytest.mark.slow
def test_descriptor_exhaustion_fails_only_new_connections(engine_kind: str, valkeys: LocalNodes) -> None:
    urls = [server.url for server in valkeys]
    for lock_urls in (urls[:1], urls):
        with program(
            "many_processes", "without_descriptors", urls=lock_urls, engine_kind=engine_kind
        ) as process:
            finish(process)


@pytest.mark.slow
@pytest.mark.parametrize("scenario", ["names", "ports"])
def test_dns_failure_or_port_exhaustion_does_not_affect_working_connections(
    engine_kind: str, scenario: str
) -> None:
    """In a network namespace, DNS lookups time out ("names") or local ports run out ("ports")."""
    with program("network_namespace", scenario, engine_kind=engine_kind) as process:
        output, errors = process.communicate(timeout=60 * SLACK)
        if process.returncode == 77:
            pytest.skip(f"cannot create a network namespace: {errors.strip()}")
        assert (process.returncode, errors) == (0, ""), output + errors
