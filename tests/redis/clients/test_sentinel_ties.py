"""Which primary a process uses while its sentinels name different ones in the same epoch."""

import logging
from itertools import permutations

import pytest

import redbolt
from redbolt._redis.clients.sentinel_state import Answer, PrimaryState
from tests.support.clients import eventually, raw
from tests.support.scripted_sentinels import scripted_service  # noqa: F401

pytestmark = pytest.mark.usefixtures("patient_lookups")

NO_CONTACT = {
    "down": {"flags": "s_down,master"},
    "disconnected": {"flags": "master,disconnected"},
    "never reached": {"run_id": ""},
}
X, Y, Z = ((host, 6379) for host in "xyz")


def test_new_process_follows_the_first_sentinel(service):
    first = service.sentinels[0]
    first.name_primary(service.new, 1)
    first.delay = 0.05
    assert service.lock().locked()


@pytest.mark.parametrize("sign", NO_CONTACT)
def test_new_process_passes_over_a_primary_that_its_sentinel_does_not_reach(service, sign):
    first, *others = service.sentinels
    vars(first).update(NO_CONTACT[sign])
    for sentinel in others:
        sentinel.name_primary(service.new, 1)
        sentinel.delay = 0.05
    assert service.lock().locked()


def test_process_that_found_only_an_unreached_primary_leaves_it_for_a_live_one(service, clock):
    first, other, _ = service.sentinels
    first.run_id = other.run_id = ""
    lock = service.lock_on_old(first, other)
    other.run_id = None
    other.fail_over(service.new, epoch=1)
    eventually(lambda: other.announce() or lock.locked())


def test_process_that_started_before_the_sentinels_reached_its_primary_is_running_afterwards(service, clock):
    first, _, last = service.sentinels
    for sentinel in service.sentinels:
        sentinel.run_id = ""
    lock = service.lock_on_old()
    for sentinel in service.sentinels:
        sentinel.wait_until_heard()
    last.run_id = None
    for _ in range(2):
        last.wait_until_heard()

    first.run_id = None
    first.fail_over(service.new, epoch=1)
    first.wait_until_heard(lambda: (last.announce(), first.announce(), clock(0.05)))
    assert not lock.locked()


@pytest.mark.parametrize("flags", ["master", "s_down,master"])
def test_running_process_keeps_its_address_against_the_first_sentinel(service, clock, flags):
    first, second, last = service.sentinels
    first.errors = second.errors = {"MASTERS": "ERR not ready"}
    lock = service.lock_on_old()
    last.flags = flags
    for sentinel in first, second:
        sentinel.name_primary(service.new, 1)
        sentinel.errors = {}
        sentinel.wait_until_heard(lambda: (last.announce(), first.announce(), clock(0.05)))
    assert not lock.locked()

    clock(0.6)  # so that the reconnect asks again
    raw(service.old, "CLIENT", "KILL", "TYPE", "normal")
    assert not lock.locked()


def test_process_keeps_its_address_after_a_pause_whichever_answer_comes_first(service, clock):
    """The answers of a forked worker have expired in the same way when it takes its first lock."""
    first, *others = service.sentinels
    lock = service.lock_on_old()
    redbolt.close()
    clock(60)
    first.name_primary(service.new, 1)
    for sentinel in others:
        sentinel.delay = 0.05
    assert not lock.locked()


def test_second_engine_of_a_new_process_waits_for_the_first_sentinel(service, caplog, background):
    """The address changes during the first lookup, when the second sentinel answers after the third."""
    caplog.set_level(logging.INFO, "redbolt")
    first, second, last = service.sentinels
    first.name_primary(service.new, 1)
    second.name_primary(service.old, 1)
    last.name_primary(service.spare, 1)
    first.may_reply.clear()
    second.delay = 0.1
    calls = [background.submit(service.lock().locked)]
    eventually(lambda: "has changed" in caplog.text)

    calls.append(background.submit(service.lock(database=1).locked))
    eventually(lambda: calls[1].done() or first.questions.count("MASTERS") > 1)
    first.may_reply.set()
    assert [call.result(30) for call in calls] == [True, True]


def hear(state, answers, asked_s):
    """Report (position, epoch, address, has contact) in this order, and return the lookup's result."""
    for position, epoch, address, has_contact in answers:
        state.report(Answer(epoch, address), has_contact, position, asked_s * 10**9)
    return state.use()


@pytest.mark.parametrize(
    ("before", "seconds", "answers", "expected"),
    [
        (None, 1, [(0, X, True), (0, Y, True), (0, Z, True)], X),
        (None, 1, [(0, X, False), (0, Y, True), (0, Z, True)], Y),
        (None, 1, [(0, X, False), (0, Y, True), (0, X, True)], Y),
        (None, 1, [(0, X, False), (0, Y, False), (0, Z, False)], X),
        (None, 1, [(0, X, True), (0, X, True), (1, Z, False)], Z),
        ((0, Z), 1, [(0, X, True), (0, X, True), (0, Z, False)], Z),
        ((0, Z), 60, [(0, X, True), (0, Y, True), (0, Z, True)], Z),
        ((0, Z), 60, [(0, X, False), (0, Y, True), (0, X, False)], Y),
        ((3, Z), 60, [(0, X, True), (0, Y, True), (0, Z, True)], Z),
        ((0, Z), 60, [(1, Z, False), (1, X, True), (1, Y, True)], X),
    ],
)
def test_choice_does_not_depend_on_the_order_of_the_answers(before, seconds, answers, expected):
    for order in permutations((position, *answer) for position, answer in enumerate(answers)):
        state = PrimaryState("main")
        if before:
            hear(state, [(2, *before, True)], 100)
        assert hear(state, order, 100 + seconds) == expected, order


def test_stuck_sentinel_does_not_undo_a_failover_that_was_heard_first():
    state = PrimaryState("main")
    hear(state, [(0, 0, X, True)], 100)
    state.report(Answer(1, Y), False, 2, 101 * 10**9)
    assert hear(state, [(0, 1, X, True), (1, 1, X, True)], 102) == Y
