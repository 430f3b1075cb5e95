"""``python -m bench instructions`` without valgrind: what it makes of given counts."""

import json
import re

import pytest

from bench.instructions import callgrind, command, shares
from bench.instructions.callgrind import Batch
from bench.instructions.rows import ROWS

LOCK = "client: Lock"
HOT = "client: hot Lock"
TAKE = "server: take"
CHECKED = [name for name, row in ROWS.items() if row.peer]
DUMP = """events: Ir
summary: 1000

fn=enter
0 300
cfn=pack
calls=10 0
0 700
fn=pack
0 700

totals: 1000
"""


class Meter:
    """The command, with counts in place of valgrind: a peer takes 1,000 instructions, and another row 500."""

    def __init__(self):
        self.runs = []
        self._given = []

    def __call__(self, *argv, counts=({},)):
        """Run the command. ``counts`` has the rows that differ, for each time that it counts."""
        self._given = list(counts)
        return command.main(argv)

    def instructions_of(self, rows):
        self.runs.append([row.name for row in rows])
        given = self._given.pop(0)
        return {row.name: given.get(row.name, 500 if row.peer else 1000) for row in rows}


@pytest.fixture
def meter(monkeypatch, tmp_path):
    meter = Meter()
    monkeypatch.setattr(command, "instructions_of", meter.instructions_of)
    monkeypatch.setattr(callgrind, "require", lambda: None)
    monkeypatch.setattr(shares, "ACCEPTED", tmp_path / "accepted.json")
    shares.write(dict.fromkeys(CHECKED, 0.5))
    return meter


def changed():
    return {name: share for name, share in shares.read().items() if share != 0.5}


def test_each_row_of_redbolt_has_an_accepted_share():
    assert list(shares.read()) == CHECKED


def test_without_valgrind_it_says_what_to_install(monkeypatch, tmp_path, capsys):
    monkeypatch.setenv("PATH", str(tmp_path))

    assert command.main(["--check"]) == 1
    assert "apt-get install valgrind" in capsys.readouterr().err


@pytest.mark.parametrize("name", [LOCK, TAKE])
def test_the_check_allows_a_tenth_and_counts_only_once(meter, capsys, name):
    assert meter("--check", counts=[{name: 545}]) == 0
    assert meter("--check", counts=[{name: 555}]) == 1

    assert f"{name} is 11% above its accepted share" in capsys.readouterr().err
    assert len(meter.runs) == 2
    assert changed() == {}


@pytest.mark.gate
def test_another_interpreter_is_only_reported_until_it_has_its_own_shares(meter, monkeypatch, capsys):
    recorded_with = shares.interpreter()
    monkeypatch.setattr(shares.platform, "python_version", lambda: "3.99.0")

    assert meter("--check", counts=[{LOCK: 600}]) == 0
    errors = capsys.readouterr().err
    assert f"{LOCK} is 20% above" in errors
    assert f"not enforced: they were recorded with {recorded_with}" in errors

    meter("--lower", counts=[{LOCK: 400}])
    assert meter("--check") == 1
    assert shares.read(recorded_with)[LOCK] == 0.5


@pytest.mark.gate
def test_ci_builds_the_interpreter_of_the_accepted_shares():
    root = shares.ACCEPTED.parents[2]
    version = re.search(r"^version=(.+)", (root / ".ci/python").read_text(), re.MULTILINE)[1]

    assert list(shares.read(f"CPython {version} on x86_64")) == CHECKED
    assert ".ci/python" in (root / ".github/workflows/ci.yml").read_text()


def test_a_build_that_is_slower_for_the_peer_too_passes(meter):
    assert meter("--check", "--rows", LOCK, counts=[{LOCK: 1000, "client: redis-py lock": 2000}]) == 0


def test_a_contended_row_is_allowed_a_quarter(meter):
    assert meter("--check", counts=[{HOT: 620}]) == 0
    assert meter("--check", counts=[{HOT: 630}] * 3) == 1


def test_a_contended_row_that_fails_is_counted_again_with_its_peer(meter):
    assert meter("--check", counts=[{HOT: 900}, {HOT: 510}]) == 0
    assert meter.runs[1:] == [["client: redis-py lock", HOT]]


def test_counting_again_excuses_no_other_row(meter):
    assert meter("--check", counts=[{HOT: 900, LOCK: 600}, {}]) == 1


def test_the_check_needs_no_download(meter):
    meter("--check")

    assert [name for name in meter.runs[0] if ROWS[name].package] == []


def test_a_new_row_fails_the_check_until_it_is_recorded(meter, capsys):
    shares.write({name: 0.5 for name in CHECKED if name != LOCK})

    assert meter("--check") == 1
    assert f"{LOCK} has no accepted share" in capsys.readouterr().err

    meter("--lower")
    assert meter("--check") == 0


def test_lowering_records_gains_but_neither_losses_nor_noise(meter):
    assert meter("--lower", counts=[{LOCK: 400, TAKE: 700, HOT: 470, "client: take": 495}]) == 0
    assert changed() == {LOCK: 0.4}


def test_lowering_some_rows_keeps_the_others(meter):
    meter("--lower", "--rows", TAKE, counts=[{TAKE: 300}])

    assert changed() == {TAKE: 0.3}
    assert list(shares.read()) == CHECKED


def test_only_the_named_rows_are_raised(meter):
    meter("--raise", "--rows", LOCK, counts=[{LOCK: 600, "client: Lock, fence": 600}])

    assert changed() == {LOCK: 0.6}


@pytest.mark.parametrize(
    ("argv", "message"),
    [
        (["--raise"], "--raise needs --rows"),
        (["--check", "--rows", "no such row"], "no row matches"),
        (["--rows", "("], "not a regular expression"),
        (["--profile", "take"], "matches several rows"),
    ],
)
def test_wrong_arguments(meter, capsys, argv, message):
    with pytest.raises(SystemExit):
        meter(*argv)

    assert message in capsys.readouterr().err


def test_json_has_the_rows_and_their_peers(meter, capsys):
    meter("--rows", TAKE, "--json", counts=[{TAKE: 4000}])

    rows = json.loads(capsys.readouterr().out)["rows"]
    assert list(rows) == ["server: script", TAKE]
    assert rows[TAKE] == {
        "instructions": 4000,
        "peer": "server: script",
        "share": 4,
        "accepted": 0.5,
        "contended": False,
    }


def test_the_cheapest_batch_counts_and_under_contention_the_median(tmp_path):
    dump = tmp_path / "dump"
    dump.write_text(DUMP)
    batches = [Batch(5, dump), Batch(10, dump), Batch(1, dump)]

    assert callgrind.per_call(batches, contended=False) == 100
    assert callgrind.per_call(batches, contended=True) == 200


def test_a_profile_tells_a_function_from_what_it_calls(tmp_path):
    dump = tmp_path / "dump"
    dump.write_text(DUMP)

    own, called = callgrind.by_function([Batch(10, dump)])

    assert own == {"enter": 300, "pack": 700}
    assert called == {"enter": 700}
