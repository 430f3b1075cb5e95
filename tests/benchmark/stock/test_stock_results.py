"""The stock benchmark: its options, results and targets."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from bench.harness.contenders import LIBRARIES
from bench.harness.environments import Unavailable
from bench.peers import CONTENDING, Contending
from bench.stock import command as stock
from bench.stock.command import arguments, judge, main
from bench.stock.run import Account, Entry, Missing, Place, run, split, unevenness
from bench.stock.targets import targets
from tests.benchmark.stock.helpers import LOCK, NO_LOCK, SELLER, account, program

PINS = Path(stock.__file__).parents[1] / "pins"


# ---- options ----


@pytest.mark.parametrize(
    "options",
    [
        ["--contenders", "0"],
        ["--processes", "0"],
        ["--work", "0"],
        ["--passes", "-1"],
        ["--limit", "0"],
        ["--limit", "nan"],
        ["--contenders", "2", "--processes", "3"],
        ["--nodes", "3"],
        ["--stop"],
        ["--stop", "--nodes", "5", "--peers"],
        ["--contenders", "many"],
        ["--fast"],
    ],
    ids=" ".join,
)
def test_bad_options_are_refused(options: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as end:
        main(options)
    assert end.value.code == 2
    assert "python -m bench stock: error:" in capsys.readouterr().err


def test_a_quick_stock_run_is_smaller_and_explicit_options_override_it() -> None:
    usual, quick, told = arguments([]), arguments(["--quick"]), arguments(["--quick", "--work", "7"])
    assert (usual.contenders, usual.processes, usual.nodes) == (100, 1, 1)
    assert quick.work < usual.work
    assert quick.passes < usual.passes
    assert (told.work, told.passes) == (7, quick.passes)


@pytest.mark.parametrize("nodes", [1, 5])
def test_the_rows_are_both_engines_a_peer_one_alone_and_no_lock(nodes: int) -> None:
    rows = stock.entries(nodes)
    options = [dict(row.options) for row in rows[1:5]]
    assert options == [
        {"engine": "native"},
        {"engine": "native", "renewed": True},
        {"engine": "native", "local_queue": False},
        {"engine": "pure"},
    ]
    transactions = [dict(row.options).get("transactions") for row in rows[5:-2]]
    assert transactions == {1: ["threads", "tasks"] * 2, 5: []}[nodes]
    assert [row.library for row in rows[-2:]] == [{1: "redis-py", 5: "redlock-py"}[nodes], "none"]
    assert [row.title for row in rows if row.alone] == [rows[0].title]
    assert [row.title for row in rows if not row.locked] == ["no lock"]
    assert {row.library for row in rows} <= {*LIBRARIES}
    assert len({row.title for row in rows}) == len(rows)


def test_when_a_node_stops_only_rows_of_redbolt_are_run() -> None:
    assert {row.library for row in stock.entries(5, stop=True)} == {"redbolt"}


def test_every_peer_has_a_library_and_its_pinned_environment() -> None:
    for peer in CONTENDING:
        assert peer.library in LIBRARIES or peer.library == "node-redlock"
        assert (PINS / f"{peer.packages[0]}.txt" if peer.packages else PINS / "node-redlock").exists()


def peers_are(monkeypatch: pytest.MonkeyPatch, *names: str) -> None:
    """Replace the peers of Lock; "missing" cannot be installed, the others make fixed sales."""

    class Peer(Contending):
        def program(self, what: str) -> tuple[list[str], dict[str, str]]:
            assert what == "stock_worker"
            if self.name == "missing":
                raise Unavailable("no network")
            return [*program(SELLER, "[[5]]")], {"NAME": self.name}

    peers = [Peer(name, name, (name,), many_nodes=False) for name in names]
    many = Peer("for many nodes", "missing", (), many_nodes=True)
    monkeypatch.setattr(stock, "CONTENDING", [*peers, many, Peer("no stock", "any", (), False, stock=False)])


def test_peers_run_in_their_environments_with_their_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    peers_are(monkeypatch, "one", "two")
    rows = stock.peers(1, required=True)
    assert [(row.title, row.library, row.env) for row in rows] == [
        (name, name, (("NAME", name),)) for name in ("one", "two")
    ]
    assert rows[0].command == program(SELLER, "[[5]]")


def test_an_unavailable_peer_ends_the_run_or_is_reported_in_its_row(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], place: Place
) -> None:
    peers_are(monkeypatch, "one", "missing")
    rows = stock.peers(1, required=False)
    assert [row.unfit for row in rows] == ["", "no network"]
    with pytest.raises(Missing, match="no network"):
        run(rows[1], place, "bench:unfit")
    assert main(["--peers"]) == 1
    assert capsys.readouterr().err == "bench: missing: no network\n"


# ---- the results of a run ----


def test_starved_median_and_most() -> None:
    row = judge(LOCK, [account([1100], [], [1200, 1300, 1400], [1500, 1600], [])], [])
    assert (row["starved"], row["median"], row["max"], row["uneven"]) == (2, 1, 3, 3.0)
    row = judge(LOCK, [account([1100], [1200, 1300])], [])
    assert (row["starved"], row["median"], row["max"]) == (0, 1.5, 2)
    row = judge(LOCK, [account([], [], [1100])], [])
    assert (row["starved"], row["median"], row["max"], row["uneven"]) == (2, 0, 1, float("inf"))


def test_unevenness_is_the_most_over_the_median() -> None:
    assert unevenness([2, 2, 2]) == 1.0
    assert unevenness([1, 2, 9, 2]) == 4.5
    assert unevenness([0, 0, 9]) == float("inf")


def test_half_way_is_when_half_of_all_sales_were_made_by_the_clock() -> None:
    done = account([1001, 1002, 1003], [1004, 1008], [1005, 1006, 1007])
    assert done.half_way == [3, 1, 0]
    assert done.counts == [3, 2, 3]
    assert account([1002], [1001], [1003]).half_way == [1, 1, 0]  # includes the middle sale
    assert judge(LOCK, [done], [])["uneven_half"] == 3.0


def test_the_rate_is_until_the_last_sale() -> None:
    assert account([1500, 2000], [1700], []).rate == pytest.approx(3 / 1000 * 1e9)
    assert account([], []).rate == 0.0


def test_oversold_is_what_the_stock_knows_nothing_of() -> None:
    assert account([1100, 1200], [1300]).oversold == 0
    assert account([1100, 1200], [1300], taken=1).oversold == 2
    oversold = judge(LOCK, [account([1100]), account([1100, 1200], taken=1)], [])
    assert oversold["oversold"] == 1
    assert oversold["failed"]
    assert oversold["notes"] == ["**sold what was not there**"]
    assert not judge(LOCK, [account([1100])], [])["failed"]


def test_a_run_of_several_contenders_without_a_lock_must_oversell() -> None:
    assert not judge(NO_LOCK, [account([1100, 1200], [1300], taken=1)], [])["failed"]
    never = judge(NO_LOCK, [account([1100, 1200], [1300])], [])
    assert never["failed"]
    assert "nothing oversold" in never["notes"][0]
    assert not judge(NO_LOCK, [account([1100, 1200])], [])["failed"]


def test_unsold_stock_timeouts_and_failed_releases_are_reported() -> None:
    row = judge(LOCK, [account([1100], work=4, gave_up=5, unreleased=6), account([1100], gave_up=1)], [])
    assert row["notes"] == ["time was over with 3 unsold", "6 releases failed"]
    assert row["gave_up"] == 6
    assert not row["failed"]


def test_over_the_passes_rates_and_shares_are_medians_and_the_rest_is_of_the_worst() -> None:
    even, odd, worst = account([1500], [2000]), account([1100], [1200, 1250]), account([], [1400] * 5)
    row = judge(LOCK, [odd, even, worst], [])
    assert row["rate"] == odd.rate == sorted(each.rate for each in (even, odd, worst))[1]
    assert (row["starved"], row["max"]) == (1, 5)
    assert (row["median"], row["uneven"]) == (1.5, unevenness([1, 2]))
    assert row["wait_p99_ms"] == 7 / 1e6


def test_the_wait_is_that_of_99_in_100() -> None:
    waits = [*range(1, 200), 9000]
    assert Account([[1100] * 200], [1], waits, 200, 200, 1000).wait_p99_ns == 198
    assert account([]).wait_p99_ns == 0


def test_alone_is_compared_pass_by_pass() -> None:
    fast, slow = account([1100]), account([1400])
    row = judge(LOCK, [slow, slow, fast], [fast, slow, fast])
    assert row["alone"]["per_pass"] == [0.25, 1.0, 1.0]
    assert "alone" not in judge(LOCK, [fast, slow], [fast])


def test_the_share_of_processes_is_per_contender() -> None:
    done = Account([[1100] * 4, [1100] * 2, [1100]], [2, 1], [], 7, 7, 1000)
    assert done.process_share == pytest.approx(1 / 3)
    assert judge(LOCK, [done], [])["process_share"] == done.process_share
    assert "process_share" not in judge(LOCK, [account([1100])], [])


@pytest.mark.parametrize(
    ("stopping_ns", "taken", "gap_ns"),
    [
        (1250, 6, 600),  # from the last sale before the stop to the first one after it
        (1300, 6, 600),  # a sale at the time of the stop counts as before it
        (1950, 6, 400),  # later gaps count, too
        (1050, 6, 600),  # without a sale before the stop, the gap starts at the stop
        (2300, 6, 0),
        (1950, 5, 700),  # stock was left at the time limit
        (2500, 5, 700),
    ],
)
def test_the_longest_gap_is_between_any_two_sales_from_the_last_before_the_stop(
    stopping_ns: int, taken: int, gap_ns: int
) -> None:
    sales = [[1100, 2300], [1300, 1900], [1200, 1900]]
    done = Account(sales, [3], [], taken, 6, 1000, stopping_ns=stopping_ns, end_ns=3000)
    assert done.gap_ns == gap_ns


def test_the_longest_gap_of_all_passes_and_a_late_node_stop_are_reported() -> None:
    stopped = [
        Account([[1100, 1200, 1200 + gap]], [1], [1] * 3, 3, 3, 1000, 0, 0, 0, 0, 1150, 1250, 3000)
        for gap in (100, 900, 300)
    ]
    row = judge(LOCK, stopped, [])
    assert row["gap_ms"] == 900 / 1e6
    assert row["notes"] == []
    assert "gap_ms" not in judge(LOCK, [account([1100])], [])
    late = replace(stopped[0], stopped_ns=1300)
    assert "nothing was sold after" in judge(LOCK, [stopped[0], late], [])["notes"][0]
    assert "nothing was sold after" in judge(LOCK, [replace(late, stopped_ns=0)], [])["notes"][0]


def test_tries_per_grant_are_shown_where_the_library_counts_them() -> None:
    done = [account([1100], tries=tries, grants=2) for tries in (3, 2, 8)]
    assert judge(LOCK, done, [])["tries_per_grant"] == 1.5
    assert "tries_per_grant" not in judge(LOCK, [account([1100])], [])


def test_a_repeated_note_is_reported_once() -> None:
    done = replace(account([1100]), notes=("beware",))
    assert judge(LOCK, [done, done], [])["notes"] == ["beware"]


# ---- the targets ----


NATIVE = Entry("", "redbolt", (("engine", "native"),))
RENEWED = replace(NATIVE, options=(("engine", "native"), ("renewed", True)))


def ran(rate: float, **more: Any) -> Account:
    """``rate`` sales in a second, divided evenly between two contenders."""
    each = int(rate) // 2
    times = [1000 + (number + 1) * 10**9 // each for number in range(each)]
    return Account([times, times], [1, 1], [7], 2 * each, 2 * each, 1000, **more)


def verdicts(
    entry: Entry, shape: tuple[int, int, int], *done: Account, stopped: bool = False, **others: Account
) -> dict[str, Any]:
    rows = {name.replace("_", "-"): [other] * len(done) for name, other in others.items()}
    found = targets(entry, shape, stopped, done, rows)
    return {one["target"]: (pytest.approx(one["measured"], rel=0.01), one["met"]) for one in found}


@pytest.mark.parametrize(("shape", "bound"), [((100, 1, 1), 0.85), ((100, 1, 5), 0.95), ((100, 4, 5), 0.75)])
def test_targets_beside_one_alone(shape: tuple[int, int, int], bound: float) -> None:
    for entry in (RENEWED, NATIVE):
        for share, met in ((1.02, True), (0.98, False)):
            found = verdicts(entry, shape, ran(2000 * bound * share), redbolt=ran(2000))
            assert found[f"x alone >= {bound:g}"] == (bound * share, met)


def test_targets_of_one_process_are_also_about_how_even_half_way_was() -> None:
    even, uneven = account([1001, 1003], [1002, 1004]), account([1001, 1002], [1003, 1004])
    for nodes in (1, 5):
        assert verdicts(NATIVE, (100, 1, nodes), even)["at half-way <= 1.1"] == (1.0, True)
        assert verdicts(NATIVE, (100, 1, nodes), uneven)["at half-way <= 1.1"] == (2.0, False)


def test_targets_of_processes_on_five_nodes() -> None:
    good = ran(100)
    assert verdicts(NATIVE, (100, 4, 5), good) == {
        "p99 wait ms <= 120": (7 / 1e6, True),
        "processes min/max >= 0.6": (1.0, True),
        "starved <= 0": (0, True),
    }
    bad = replace(good, sales=[good.sales[0], []], waits=[121_000_000])
    assert verdicts(NATIVE, (100, 4, 5), bad) == {
        "p99 wait ms <= 120": (121.0, False),
        "processes min/max >= 0.6": (0.0, False),
        "starved <= 0": (1, False),
    }
    assert verdicts(NATIVE, (100, 4, 5), good, good, bad)["p99 wait ms <= 120"] == (7 / 1e6, True)
    assert verdicts(NATIVE, (100, 4, 5), good, good, bad)["starved <= 0"] == (1, False)


def test_the_target_of_ten_processes_is_beside_python_redis_lock() -> None:
    assert verdicts(NATIVE, (100, 10, 1), ran(400)) == {"starved <= 0": (0, True)}
    for times, met in ((3.1, True), (2.9, False)):
        found = verdicts(NATIVE, (100, 10, 1), ran(400 * times), python_redis_lock=ran(400))
        assert found["x python-redis-lock >= 3"] == (times, met)


def test_with_a_stopped_node_the_target_is_the_gap() -> None:
    for gap_ns, met in ((150_000_000, True), (151_000_000, False)):
        done = Account([[1000, 1000 + gap_ns]], [1], [], 2, 2, 900, stopping_ns=1000)
        found = verdicts(NATIVE, (100, 4, 5), done, stopped=True, redbolt=ran(20))
        assert found == {"longest gap ms <= 150": (gap_ns / 1e6, met)}


@pytest.mark.parametrize(
    "entry",
    [
        Entry("", "redis-py"),
        Entry("", "redbolt", alone=True),
        Entry("", "redbolt", (("engine", "pure"),)),
        Entry("", "redbolt", (("engine", "native"), ("local_queue", False))),
    ],
    ids=["peer", "alone", "pure", "no queue"],
)
def test_other_rows_and_other_shapes_have_no_targets(entry: Entry) -> None:
    assert verdicts(entry, (100, 1, 1), ran(20), redbolt=ran(20)) == {}
    assert verdicts(NATIVE, (99, 2, 1), ran(20), redbolt=ran(20)) == {}
    assert verdicts(NATIVE, (100, 1, 1)) == {}


def test_contenders_are_spread_evenly() -> None:
    assert split(100, 4) == [25, 25, 25, 25]
    assert split(5, 3) == [2, 2, 1]
