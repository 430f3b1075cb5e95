"""A process without recent answers waits for most sentinels, since the fastest one may be outdated."""

import os
from functools import partial
from queue import Empty
from unittest.mock import Mock

import pytest
import redis

import redbolt
import redbolt.compat.redis_py
from redbolt._redis.clients.sentinel import SentinelPrimary
from redbolt._redis.clients.sentinel_state import Answer, PrimaryState
from tests.support.requests import InBackground
from tests.support.scripted_sentinels import scripted_service  # noqa: F401


@pytest.fixture
def endless_wait(monkeypatch):
    """Let the wait for a majority outlast the test, however slow the machine is."""
    monkeypatch.setattr("redbolt._redis.clients.sentinel._MAJORITY_WAIT", 600)


@pytest.fixture
def patient_lock(service, make):
    """Creates a lock whose timeouts and lease do not limit that wait."""
    return lambda **url_options: make(service.url(timeout=600, **url_options), node_timeout=600, timeout=600)


def fail_over_unseen_by_the_fastest(service):
    """Two sentinels name the new primary, where the lock is taken. They answer after the third."""
    for sentinel in service.sentinels[1:]:
        sentinel.name_primary(service.new, 2)
        sentinel.delay = 0.05


@pytest.mark.usefixtures("endless_wait")
def test_new_process_gets_no_lock_from_the_old_primary(service):
    fail_over_unseen_by_the_fastest(service)
    assert not service.lock().acquire(blocking=False)


@pytest.mark.usefixtures("endless_wait")
def test_process_that_has_missed_a_failover_gets_no_lock_from_the_old_primary(service, clock):
    lock = service.lock_on_old()
    redbolt.close()
    clock(60)
    fail_over_unseen_by_the_fastest(service)
    assert not lock.acquire(blocking=False)


@pytest.mark.usefixtures("endless_wait")
def test_child_gets_no_lock_from_the_old_primary(service, engine_kind, clock):
    lock = redbolt.Lock(service.url(), "name", engine=engine_kind, node_timeout=30)
    assert not lock.locked()
    redbolt.close()  # or the parent would hear of the failover for the child
    clock(1)
    fail_over_unseen_by_the_fastest(service)

    if (pid := os.fork()) == 0:
        code = 2
        try:
            code = int(lock.acquire(blocking=False))
        finally:
            os._exit(code)
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0


@pytest.mark.usefixtures("endless_wait")
@pytest.mark.parametrize("trouble", ["one is silent", "two fail"])
def test_first_lookup_ends_with_a_majority_or_with_the_last_reply(service, patient_lock, trouble):
    if trouble == "one is silent":
        service.sentinels[0].may_reply.clear()
    else:
        for sentinel in service.sentinels[:2]:
            sentinel.errors = {"MASTERS": "ERR try again"}
    assert InBackground(patient_lock().locked).result() is False


def test_first_lookup_gives_up_on_a_silent_majority_and_later_ones_do_not_wait(
    service, patient_lock, clock, request
):
    for sentinel in service.sentinels[:2]:
        sentinel.may_reply.clear()
    assert InBackground(patient_lock().locked).result() is False

    request.getfixturevalue("endless_wait")
    clock(0.6)  # so that a new connection needs a lookup
    asked = service.sentinels[2].questions.count("MASTERS")
    assert InBackground(patient_lock(database=1).locked).result() is False
    assert service.sentinels[2].questions.count("MASTERS") > asked


def use_compat_lock(service, **client_options):
    addresses = [(each.host, each.port) for each in service.sentinels]
    sentinels = redis.Sentinel(addresses, sentinel_kwargs={"socket_timeout": 600})
    client = sentinels.master_for(service.name, **client_options)
    return redbolt.compat.redis_py.Lock(client, "name", timeout=600).acquire(blocking=False)


def use_lock(service, **options):
    return redbolt.Lock(service.url(), "name", **options).acquire(blocking=False)


def use_locker(service):
    return redbolt.Locker(service.url(), node_timeout=2).acquire("name", 600, blocking_timeout=0)


CALLS_WITH_A_LIMIT = {
    "node_timeout": partial(use_lock, timeout=600, node_timeout=2),
    "lease": partial(use_lock, timeout=2, node_timeout=600),
    "Locker": use_locker,
    "socket_timeout": partial(use_compat_lock, socket_timeout=2, socket_connect_timeout=600),
    "socket_connect_timeout": partial(use_compat_lock, socket_timeout=600, socket_connect_timeout=2),
}


@pytest.mark.usefixtures("endless_wait", "forced_engine")
@pytest.mark.parametrize("limit", CALLS_WITH_A_LIMIT)
def test_wait_for_a_silent_majority_leaves_the_call_enough_time(service, limit):
    for sentinel in service.sentinels[:2]:
        sentinel.may_reply.clear()
    assert InBackground(partial(CALLS_WITH_A_LIMIT[limit], service)).result()


@pytest.mark.parametrize(
    ("timeout", "gap_ms", "gaps_before", "gaps_after"),
    [
        (3, 20, 0, 12),
        (3, 20, 20, 12),
        (0.6, 20, 0, 7),
        (0.6, 20, 4, 3),
        (0.6, 20, 20, 1),
        (0.15, 20, 0, 1),
        (2, 200, 0, 3),
        (2, 200, 2, 1),
        (60, 200, 0, 12),
    ],
)
def test_wait_ends_after_twelve_gaps_or_a_quarter_of_the_timeout(
    monkeypatch, timeout, gap_ms, gaps_before, gaps_after
):
    """Counts the gaps before and after the only answer. Each takes 20 ms, or longer in a busy process."""
    primary = SentinelPrimary("shop", (("127.0.0.1", 1), ("127.0.0.1", 2)))
    state = PrimaryState(primary.label)
    state.note_timeout(timeout)
    state.report(Answer(1, ("127.0.0.1", 3)), has_contact=True, position=0, asked_ns=1)
    results = Mock(get=Mock(side_effect=[*[Empty] * gaps_before, None, *[Empty] * 20]))

    def now_ns():
        gaps = results.get.call_count - (results.get.call_count > gaps_before)
        return gaps * gap_ms * 1_000_000

    monkeypatch.setattr("redbolt._redis.clients.sentinel.now_ns", now_ns)
    monkeypatch.setattr("redbolt._redis.clients.sentinel.helper_queue", lambda: results)
    monkeypatch.setattr("redbolt._redis.clients.sentinel.start_helper_thread", Mock())  # so nobody is asked

    assert primary._ask_all(state, cutoff_ns=0) == []
    assert results.get.call_count == gaps_before + 1 + gaps_after


def test_creating_a_lock_needs_no_mutex_that_a_signal_handler_may_find_taken(service):
    first = redbolt.Lock(service.url(), "name")
    with redbolt.Node.from_url(service.url()).discovery.state._mutex:
        assert InBackground(lambda: redbolt.Locker(service.url(), node_timeout=2)).result()
    assert not first.locked()
