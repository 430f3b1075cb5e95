"""How ``python -m bench instructions`` evaluates instruction counts. Fake counts replace valgrind."""

import json
import re

import pytest

from bench.instructions import callgrind, command, shares
from bench.instructions.callgrind import Batch
from bench.instructions.rows import ROWS

LOCK = "client: Lock"
HOT_LOCK = "client: hot Lock"
TAKE = "server: take"
CHECKED_ROWS = [name for name, row in ROWS.items() if row.peer]
CALLGRIND_DUMP = """events: Ir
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


class FakeCountsCommand:
    """Runs the command with fake counts: a peer takes 1,000 instructions, and any other row 500."""

    def __init__(self):
        self.runs = []
        self._pending_counts = []

    def __call__(self, *argv, counts=({},)):
        """Run the command. ``counts`` has the overridden rows for each successive measurement."""
        self._pending_counts = list(counts)
        return command.main(argv)

    def count_instructions(self, rows):
        self.runs.append([row.name for row in rows])
        overrides = self._pending_counts.pop(0)
        return {row.name: overrides.get(row.name, 500 if row.peer else 1000) for row in rows}


@pytest.fixture
def run_command(monkeypatch, tmp_path):
    run_command = FakeCountsCommand()
    monkeypatch.setattr(command, "count_instructions", run_command.count_instructions)
    monkeypatch.setattr(callgrind, "require_valgrind", lambda: None)
    monkeypatch.setattr(shares, "ACCEPTED_FILE", tmp_path / "accepted.json")
    shares.write(dict.fromkeys(CHECKED_ROWS, 0.5))
    return run_command


def changed_shares():
    return {name: share for name, share in shares.read().items() if share != 0.5}


def test_every_redbolt_row_has_an_instruction_count_baseline():
    assert list(shares.read()) == CHECKED_ROWS


def test_missing_valgrind_is_reported_with_the_install_command(monkeypatch, tmp_path, capsys):
    monkeypatch.setenv("PATH", str(tmp_path))

    assert command.main(["--check"]) == 1
    assert "apt-get install valgrind" in capsys.readouterr().err


@pytest.mark.parametrize("name", [LOCK, TAKE])
def test_check_tolerates_a_10_percent_rise_and_measures_only_once(run_command, capsys, name):
    assert run_command("--check", counts=[{name: 545}]) == 0
    assert run_command("--check", counts=[{name: 555}]) == 1

    assert f"{name} is 11% above its accepted share" in capsys.readouterr().err
    assert len(run_command.runs) == 2
    assert changed_shares() == {}


@pytest.mark.gate
def test_check_only_warns_on_an_interpreter_without_a_baseline(run_command, monkeypatch, capsys):
    recorded_with = shares.interpreter()
    monkeypatch.setattr(shares.platform, "python_version", lambda: "3.99.0")

    assert run_command("--check", counts=[{LOCK: 600}]) == 0
    errors = capsys.readouterr().err
    assert f"{LOCK} is 20% above" in errors
    assert f"not enforced: they were recorded with {recorded_with}" in errors

    run_command("--lower", counts=[{LOCK: 400}])
    assert run_command("--check") == 1
    assert shares.read(recorded_with)[LOCK] == 0.5


@pytest.mark.gate
def test_ci_installs_the_python_version_that_the_baseline_was_recorded_with():
    root = shares.ACCEPTED_FILE.parents[2]
    version = re.search(r"^python=(.+)", (root / ".ci/toolchain").read_text(), re.MULTILINE)[1]

    assert list(shares.read(f"CPython {version} on x86_64 (PGO)")) == CHECKED_ROWS
    assert ".ci/toolchain" in (root / ".github/workflows/ci.yml").read_text()


def test_check_passes_if_the_peer_slows_down_equally(run_command):
    assert run_command("--check", "--rows", LOCK, counts=[{LOCK: 1000, "client: redis-py lock": 2000}]) == 0


def test_check_tolerates_a_25_percent_rise_in_a_contended_row(run_command):
    assert run_command("--check", counts=[{HOT_LOCK: 620}]) == 0
    assert run_command("--check", counts=[{HOT_LOCK: 630}] * 3) == 1


def test_failing_contended_row_is_remeasured_with_its_peer(run_command):
    assert run_command("--check", counts=[{HOT_LOCK: 900}, {HOT_LOCK: 510}]) == 0
    assert run_command.runs[1:] == [["client: redis-py lock", HOT_LOCK]]


def test_remeasuring_a_contended_row_does_not_hide_other_failures(run_command):
    assert run_command("--check", counts=[{HOT_LOCK: 900, LOCK: 600}, {}]) == 1


def test_check_skips_rows_that_need_a_downloaded_package(run_command):
    run_command("--check")

    assert [name for name in run_command.runs[0] if ROWS[name].package] == []


def test_a_new_row_fails_the_check_until_it_is_recorded(run_command, capsys):
    shares.write({name: 0.5 for name in CHECKED_ROWS if name != LOCK})

    assert run_command("--check") == 1
    assert f"{LOCK} has no accepted share" in capsys.readouterr().err

    run_command("--lower")
    assert run_command("--check") == 0


def test_lower_option_records_improvements_but_not_regressions_or_noise(run_command):
    assert run_command("--lower", counts=[{LOCK: 400, TAKE: 700, HOT_LOCK: 470, "client: take": 495}]) == 0
    assert changed_shares() == {LOCK: 0.4}


def test_lower_option_keeps_the_baselines_of_unselected_rows(run_command):
    run_command("--lower", "--rows", TAKE, counts=[{TAKE: 300}])

    assert changed_shares() == {TAKE: 0.3}
    assert list(shares.read()) == CHECKED_ROWS


def test_raise_option_changes_only_the_selected_rows(run_command):
    run_command("--raise", "--rows", LOCK, counts=[{LOCK: 600, "client: Lock, fence": 600}])

    assert changed_shares() == {LOCK: 0.6}


@pytest.mark.parametrize(
    ("argv", "message"),
    [
        (["--raise"], "--raise needs --rows"),
        (["--check", "--rows", "no such row"], "no row matches"),
        (["--rows", "("], "not a regular expression"),
        (["--profile", "take"], "matches several rows"),
    ],
)
def test_invalid_arguments_exit_with_a_usage_error(run_command, capsys, argv, message):
    with pytest.raises(SystemExit):
        run_command(*argv)

    assert message in capsys.readouterr().err


def test_json_has_the_rows_and_their_peers(run_command, capsys):
    run_command("--rows", TAKE, "--json", counts=[{TAKE: 4000}])

    rows = json.loads(capsys.readouterr().out)["rows"]
    assert list(rows) == ["server: script", TAKE]
    assert rows[TAKE] == {
        "instructions": 4000,
        "peer": "server: script",
        "share": 4,
        "accepted": 0.5,
        "contended": False,
    }


def test_cost_per_call_is_the_minimum_batch_or_the_median_under_contention(tmp_path):
    dump = tmp_path / "dump"
    dump.write_text(CALLGRIND_DUMP)
    batches = [Batch(5, dump), Batch(10, dump), Batch(1, dump)]

    assert callgrind.instructions_per_call(batches, contended=False) == 100
    assert callgrind.instructions_per_call(batches, contended=True) == 200


def test_profile_separates_self_cost_from_callee_cost(tmp_path):
    dump = tmp_path / "dump"
    dump.write_text(CALLGRIND_DUMP)

    own, called = callgrind.instructions_by_function([Batch(10, dump)])

    assert own == {"enter": 300, "pack": 700}
    assert called == {"enter": 700}
