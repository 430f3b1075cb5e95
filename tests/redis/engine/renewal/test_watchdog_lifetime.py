"""The background thread ends when it has nothing left to do, and starts again when it is needed."""

from __future__ import annotations

import json
import threading
import time

import pytest

import redbolt
from redbolt.local import LocalNode, LocalNodes
from tests.support.clients import SLACK, eventually, raw, watchdog_thread_ids
from tests.support.processes import needs_proc
from tests.support.programs import finish, program
from tests.support.timing_checks import timing_check


@pytest.fixture(autouse=True)
def _no_running_watchdog(engine_kind: str) -> None:
    """Wait until the background threads of earlier tests have ended."""
    redbolt.close()
    eventually(lambda: not watchdog_thread_ids(engine_kind), 20)


@pytest.mark.every_case
@pytest.mark.slow
@needs_proc
def test_watchdog_exits_soon_after_the_last_lease_is_released(engine_kind: str, valkey: LocalNode) -> None:
    for _ in range(2):
        with redbolt.Lock(valkey.url, "name", engine=engine_kind):
            eventually(lambda: len(watchdog_thread_ids(engine_kind)) == 1)
            time.sleep(1.2)  # the watchdog keeps running while there is a lease to renew
            assert len(watchdog_thread_ids(engine_kind)) == 1
        eventually(lambda: not watchdog_thread_ids(engine_kind), 3, "the watchdog ends")


@pytest.mark.slow
@needs_proc
def test_heartbeats_end_with_the_last_lease(engine_kind: str, valkeys: LocalNodes) -> None:
    with redbolt.RedLock(
        [node.url for node in valkeys], "name", 3600, renew=True, engine=engine_kind
    ) as lock:
        eventually(lambda: lock.lease.renewal.renewed, what="a heartbeat")
    eventually(lambda: not watchdog_thread_ids(engine_kind), what="the watchdog ends")


@pytest.mark.slow
@needs_proc
def test_watchdog_is_not_restarted_for_each_lock(engine_kind: str, valkey: LocalNode) -> None:
    seen: set[int] = set()
    end = time.monotonic() + 1.5
    while time.monotonic() < end:
        with redbolt.Lock(valkey.url, "name", engine=engine_kind):
            seen |= watchdog_thread_ids(engine_kind)
    assert 1 <= len(seen) <= 2


@pytest.mark.timing
@needs_proc
def test_close_stops_renewals_and_then_the_watchdog_thread(engine_kind: str, valkey: LocalNode) -> None:
    loss_reported = threading.Event()
    lock = redbolt.Lock(
        valkey.url, "name", 5 * SLACK, renew=True, engine=engine_kind, on_lost=lambda *_: loss_reported.set()
    )
    assert lock.acquire()
    eventually(lambda: watchdog_thread_ids(engine_kind))
    redbolt.close()
    with timing_check():
        assert loss_reported.wait(2 * SLACK)
    assert not lock.held
    assert lock.lease is None or lock.lease._lost_reason
    eventually(lambda: not watchdog_thread_ids(engine_kind), 0.9, "the watchdog ends at once")
    assert raw(valkey, "PTTL", "name") > 0  # close() leaves the key to expire
    with redbolt.Lock(valkey.url, "another", engine=engine_kind) as again:
        assert again.held


@pytest.mark.timing
@needs_proc
def test_the_watchdog_sends_pending_undos_before_it_ends(engine_kind: str, valkey: LocalNode) -> None:
    """The release was not answered in time. The delete is still sent, although all engines were closed."""
    lock = redbolt.Lock(valkey.url, "name", engine=engine_kind, node_timeout=0.1)
    assert lock.acquire()
    valkey.pause()
    try:
        with pytest.raises(redbolt.ReleaseUnconfirmed):
            lock.release()
        redbolt.close()
    finally:
        valkey.resume()
    eventually(lambda: raw(valkey, "EXISTS", "name") == 0)
    eventually(lambda: not watchdog_thread_ids(engine_kind), 20, "the watchdog ends")


@needs_proc
@pytest.mark.heavy
def test_a_fork_after_the_last_lease_causes_no_warning_about_threads(
    engine_kind: str, valkey: LocalNode
) -> None:
    """Python warns if a process with several threads forks."""
    with program("daemons", "forks", url=valkey.url, engine_kind=engine_kind) as process:
        assert json.loads(finish(process)) == []
