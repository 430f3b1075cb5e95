"""Unit tests of the checkers that `make history` runs on lock claims, transactions and stock logs."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.long.history import stock_log
from tests.long.history.claims import (
    Claim,
    CriticalSection,
    Event,
    Removal,
    claims,
    non_increasing_fences,
    overlaps,
    unexplained_losses,
)
from tests.long.history.limiter_mutants import LIMITER_MUTANTS
from tests.long.history.mutants import HISTORY_MUTANTS
from tests.long.history.stock_calls import DONE, HOT_ARTICLES, LONG_TTL, MARKER_QUANTITY, Call
from tests.long.history.stock_linearizability import non_linearizable_orders
from tests.long.history.stock_log import Change, Replay, inconsistent_reads
from tests.long.history.stock_sums import count_mismatches
from tests.long.history.transaction_checks import Entry, ReportedOutcome, inconsistencies


def test_consecutive_claims_do_not_overlap() -> None:
    claims = [
        Claim("one", 3, 5, "b"),
        Claim("one", 1, 3, "a"),
        Claim("two", 1, 9, "c"),
        Claim("one", 5, 5, "d"),
    ]
    assert overlaps(claims) == []


def test_overlapping_claims_are_detected() -> None:
    """A long claim is also compared with those that begin after shorter ones have ended."""
    a, b, c, d = (
        Claim("one", start, end, who)
        for start, end, who in ((1, 10, "a"), (2, 3, "b"), (9, 12, "c"), (13, 14, "d"))
    )
    assert overlaps([d, c, b, a]) == [(a, b), (a, c)]


def test_an_empty_claim_overlaps_with_nothing() -> None:
    """A claim is empty if a paused process learns of its acquire only after the lease has expired."""
    assert overlaps([Claim("one", 1, 10, "a"), Claim("one", 5, 0, "b")]) == []


def test_claim_ends_at_release_loss_or_end_of_validity() -> None:
    """A claim lasts until the end of validity, or until the release or loss if that comes first."""
    log = [
        Event(1, "acquired", "one", "a", until=9),
        Event(3, "renewed", "one", "a", until=12),
        Event(5, "released", "one", "a"),
        Event(6, "acquired", "one", "b", until=9),
        Event(20, "lost", "one", "b"),
        Event(21, "released", "one", "b"),
        Event(22, "acquired", "one", "c", until=30),
    ]
    assert claims(log) == [Claim("one", 1, 5, "a"), Claim("one", 6, 9, "b"), Claim("one", 22, 30, "c")]


def test_transaction_outcomes_that_match_the_data_are_accepted() -> None:
    """A transaction that is unconfirmed, or whose caller was killed, may or may not have committed."""
    reports = [
        ReportedOutcome("a", "written", 1),
        ReportedOutcome("b", "begun"),
        ReportedOutcome("c", "unconfirmed"),
        ReportedOutcome("d", "refused"),
        ReportedOutcome("e", "written", 3),
        ReportedOutcome("f", "begun"),
    ]
    assert inconsistencies(reports, 3, {1: Entry("a", ""), 2: Entry("c", "a"), 3: Entry("e", "c")}) == []


@pytest.mark.parametrize(
    ("reports", "entries", "message"),
    [
        ({"a": "written"}, {}, "a was told that it has written 1, and None is there"),
        ({"a": "refused"}, {1: ("a", "")}, "a was told that nothing was written, and 1 is there"),
        ({"a": "begun"}, {1: ("a", ""), 2: ("a", "a")}, "a has written 1 and 2"),
        ({"a": "written", "b": "begun"}, {1: ("a", ""), 2: ("b", "")}, "b has written 2 after '', and 'a'"),
        ({"a": "raised"}, {}, "a has raised after '' wrote 1, which was never committed"),
        ({"a": "overtaken"}, {}, "another sale was written while a held the lock"),
        ({"a": "contradicted"}, {}, "was_written() contradicts what a was told"),
        ({}, {1: ("a", "")}, "nobody has begun a"),
    ],
)
def test_transaction_outcomes_that_contradict_the_data_are_reported(
    reports: dict[str, str], entries: dict[int, tuple[str, str]], message: str
) -> None:
    stored = {number: Entry(*entry) for number, entry in entries.items()}
    (violation,) = inconsistencies(
        [ReportedOutcome(name, outcome, 1) for name, outcome in reports.items()], len(entries), stored
    )
    assert message in violation


def test_missing_transaction_entry_is_reported() -> None:
    assert inconsistencies([ReportedOutcome("a", "begun")], 2, {1: Entry("a", "")}) == [
        "the last number is 2, and there are 1 entries"
    ]


def test_repeated_fence_of_the_same_lock_is_detected():
    first, second = Claim("a", 1, 2, "x", 7), Claim("a", 3, 4, "y", 8)
    repeated = Claim("a", 5, 6, "z", 8)
    assert non_increasing_fences([second, repeated, first, Claim("b", 7, 8, "w", 1)]) == [(second, repeated)]


def test_key_removal_explains_only_one_concurrent_loss_of_that_lock():
    first, second = CriticalSection("a", 10, 11, 14, 15, False), CriticalSection("a", 10, 16, 17, 18, False)
    removals = [Removal("a", 1, 2), Removal("a", 12, 13), Removal("b", 12, 13), Removal("a", 19, 20)]
    assert unexplained_losses([second, first], removals) == [second]


ONE_CHAIR = {"chair": 1}
ADD, TAKE = Change("add", "", {"chair": 9}), Change("take", "a", ONE_CHAIR)
RESERVE, CONFIRM = Change("reserve", "a", ONE_CHAIR, until=5), Change("confirm", "a", ONE_CHAIR)
EXPIRE, CANCEL = Change("expire", "", ONE_CHAIR, until=5), Change("cancel", "a", ONE_CHAIR)


def test_replay_computes_available_reserved_and_sold_quantities():
    """Reservation "b" is extended, so it is still open after reservation "a" has expired."""
    held = [Change("reserve", "b", {"chair": 2}, until=4), Change("extend", "b", {"chair": 2}, until=8)]
    replay = Replay([ADD, RESERVE, *held, EXPIRE, Change("take", "", {"chair": 3})])
    assert replay.violations == []
    assert (replay.available["chair"], replay.reserved("chair"), replay.sold["chair"]) == (4, 2, 3)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ([TAKE, TAKE], "has take after take"),
        ([TAKE, CANCEL, CANCEL], "has cancel after cancel"),
        ([RESERVE, EXPIRE, CONFIRM], "has confirm after expire"),
        ([RESERVE, CONFIRM, EXPIRE], "1 of chair came back at 5, and 0 had expired"),
        ([Change("take", "", {"chair": 10})], "leaves -1 of chair"),
        ([Change("reserve", id, {"chair": 3}, "limited 1", 5) for id in "ab"], "gives its customer 6"),
        ([TAKE, Change("release", "a", ONE_CHAIR)], "has release after take"),
        ([TAKE, Change("change", "a", ONE_CHAIR)], "has change after take"),
        ([RESERVE, Change("refund", "a", ONE_CHAIR)], "has refund after reserve"),
        ([TAKE, Change("refund", "a", {"chair": 2})], "is of an order that holds {'chair': 1}"),
        ([RESERVE, Change("change", "a", {"chair": 10})], "leaves -1 of chair"),
        ([RESERVE, Change("set", "", {"chair": 4}, difference={"chair": -4})], "by {'chair': -5}"),
    ],
)
def test_replay_reports_invalid_stock_changes(changes, message):
    (violation,) = Replay([ADD, *changes]).violations
    assert message in violation


@pytest.mark.parametrize(
    ("outcome", "allowed"),
    [
        (DONE, [1]),
        ("OutOfStock", [0]),
        ("NodesUnavailable", [0]),
        ("OutcomeUnknown", [0, 1]),
        ("cancelled", [0, 1]),
        ("killed", [0, 1]),
    ],
)
def test_outcome_of_a_call_bounds_its_number_of_log_entries(outcome, allowed):
    calls = [Call("add", "", ONE_CHAIR, outcome=outcome, result=ONE_CHAIR)]
    replays = [Replay([Change("add", "", ONE_CHAIR)] * times) for times in range(3)]
    assert [
        index for index in range(3) if not list(stock_log.inconsistencies(calls, replays[index]))
    ] == allowed


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (Call("reserve", "a", ONE_CHAIR, outcome=DONE, result={"chair": 7}), "other counts than the log"),
        (Call("confirm", "a", outcome="OrderEnded", result="expired"), "was told that it has expired"),
        (Call("cancel", "a", outcome=DONE, result=True), "is in the log 0 times"),
        (Call("extend", "a", outcome=DONE, end_index=1), "is in the log 0 times"),
    ],
)
def test_results_that_contradict_the_stock_log_are_reported(call, message):
    killed = [Call("add", "", ADD.cart), Call("reserve", "a", ONE_CHAIR), Call("confirm", "a", start_index=2)]
    (violation,) = stock_log.inconsistencies([*killed, call], Replay([ADD, RESERVE, CONFIRM]))
    assert message in violation


def test_replayed_reset_limits_clears_purchases_but_not_reservations():
    """Refunding a purchase from before the reset does not lower the customer's limit usage."""
    bought = Change("take", "a", {"chair": 3}, "limited 1")
    held = Change("reserve", "b", {"chair": 2}, "limited 1", 5)
    replay = Replay(
        [ADD, bought, held, Change("reset_limits", "", {}), Change("refund", "a", ONE_CHAIR, "limited 1")]
    )
    assert (replay.violations, replay.limit_usage("limited 1", "chair")) == ([], 2)


@pytest.mark.parametrize(("start_index", "allowed"), [(2, [0, 9]), (4, [9])])
def test_read_must_reflect_every_change_that_completed_before_it(start_index, allowed):
    cart = {HOT_ARTICLES[0]: 9}
    add = Call("add", "a", cart, outcome=DONE, start_index=1, end_index=3)
    replay = Replay([Change("add", "a", cart)])
    reads = [
        Call("available", cart=cart, outcome=DONE, result=n, start_index=start_index, end_index=5)
        for n in range(12)
    ]
    assert [read.result for read in reads if not list(inconsistent_reads([add, read], replay))] == allowed


def order_call(event, outcome=DONE, result=None, **arguments):
    return Call(event, "a", outcome=outcome, result=result, **arguments)


def sequential(*calls):
    return [replace(call, start_index=2 * index, end_index=2 * index + 1) for index, call in enumerate(calls)]


SOLD = order_call("take", cart={"chair": 2})
HELD = order_call("reserve", cart=ONE_CHAIR, ttl=LONG_TTL)
REFUNDED = order_call("refund", cart=ONE_CHAIR, refund="r")
EXPIRED = order_call("confirm", "OrderEnded", "expired")


@pytest.mark.parametrize(
    ("calls", "is_possible"),
    [
        ([SOLD, order_call("release", result=False), order_call("cancel", result=True)], True),
        ([SOLD, order_call("release", result=True)], False),
        ([SOLD, REFUNDED, REFUNDED, order_call("order", result=["a", "sold", ONE_CHAIR])], True),
        ([SOLD, REFUNDED, REFUNDED, order_call("order", result=["a", "cancelled", {}])], False),
        ([HELD, REFUNDED], False),
        ([HELD, EXPIRED], False),
        ([HELD, order_call("extend", "OutcomeUnknown", ttl=0.2), EXPIRED], True),
        ([HELD, order_call("extend", "NodesUnavailable", ttl=0.2), EXPIRED], False),
        (
            [
                HELD,
                order_call("change", "OutOfStock", cart=SOLD.cart),
                order_call("order", result=["a", "reserved", ONE_CHAIR]),
            ],
            True,
        ),
        (
            [
                HELD,
                order_call("change", cart=SOLD.cart),
                order_call("order", result=["a", "reserved", ONE_CHAIR]),
            ],
            False,
        ),
        (
            [
                order_call("take", "OutOfStock", cart=ONE_CHAIR),
                order_call("order", result=["a", "sold", ONE_CHAIR]),
            ],
            False,
        ),
        ([order_call("release", result=False), HELD], False),
        ([SOLD, replace(SOLD, result=ONE_CHAIR)], False),
    ],
)
def test_order_model_accepts_only_linearizable_results(calls, is_possible):
    assert len(list(non_linearizable_orders(sequential(*calls)))) == (0 if is_possible else 1)


def test_calls_that_overlap_may_take_effect_in_either_sequence():
    unknown = order_call("order", start_index=2, end_index=3)
    assert list(non_linearizable_orders([replace(SOLD, end_index=4), unknown])) == []
    assert list(non_linearizable_orders([replace(SOLD, end_index=1), unknown])) != []


@pytest.mark.parametrize(
    ("outcome", "allowed"), [(DONE, [1]), ("OutOfStock", [0]), ("OutcomeUnknown", [0, 1])]
)
def test_marker_item_count_must_match_the_outcome_of_a_sale(outcome, allowed):
    calls = [
        Call("add", "a", {HOT_ARTICLES[0]: 9, "ticket a": MARKER_QUANTITY}, outcome=DONE),
        Call("take", "", {HOT_ARTICLES[0]: 2, "ticket a": 1}, outcome=outcome),
    ]
    shelves = [{HOT_ARTICLES[0]: 9 - 2 * times, "ticket a": MARKER_QUANTITY - times} for times in range(3)]
    assert [index for index in range(3) if not list(count_mismatches(calls, shelves[index], {}))] == allowed
    assert list(count_mismatches(calls, shelves[allowed[0]], {HOT_ARTICLES[0]: 1})) != []


ALL_MUTANTS = {**HISTORY_MUTANTS, **LIMITER_MUTANTS}


@pytest.mark.parametrize("name", ALL_MUTANTS)
def test_each_mutant_still_applies_to_its_script(name):
    """A mutant asserts that the text which it replaces exists."""
    assert list(ALL_MUTANTS[name]())
