"""What CI keeps of the conformance rules and the upgrade tests, and that the nightly tests run the rest."""

import json
import os
import re
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

import pytest

from tests.system.conformance import cases
from tests.upgrade import samples

pytestmark = [pytest.mark.slow, pytest.mark.gate(whole=True)]
ROOT = Path(__file__).parents[2]
BLOCK_RULES = "async_gen|block_exits|destroyed_tasks|exit_methods|_streams|interrupted_blocks|frame_address"
SESSIONS = {"zookeepers", "postgresql", "mariadb"}

# Records each case with its tier, instead of creating it.
RECORDER = """
import json
from tests.support import selection
select, records = selection._selected_cases, []

def record(test, cases):
    def chosen(**options):
        vars(test.config.option).update(quick=False, gate=False, long=False, pairwise=False)
        vars(test.config.option).update(options)
        return select(test, cases)

    in_ci, nightly = chosen(quick=True, gate=True), chosen(long=True, pairwise=True)
    for case in cases:
        row = {"test": test.definition.nodeid, "ci": case in in_ci, "nightly": case in nightly}
        row |= {"gate": "gate" in case.markers and "timing" not in case.markers}
        row |= {"engine": case.parameters.get("engine_kind"), "release": case.parameters.get("release")}
        if hasattr(rule := case.parameters.get("case"), "inputs"):
            row |= {"backend": rule.deployment.fixture, "type": rule.lock_type.name, "callers": rule.callers}
        records.append(row)
    return set()

selection._selected_cases = record
def pytest_unconfigure():
    print(json.dumps(records))
"""


@pytest.fixture(scope="module")
def tests(tmp_path_factory):
    """The cases of each test function, as the nightly tests collect them."""
    (folder := tmp_path_factory.mktemp("recorder")).joinpath("recorder.py").write_text(RECORDER)
    paths = os.pathsep.join([str(folder), *filter(None, [os.environ.get("PYTHONPATH")])])
    environment = {**os.environ, "PYTHONPATH": paths, "REDBOLT_EVERY_VARIANT": "1"}
    options = ["-p", "recorder", "-W", "ignore", "--collect-only", "--long"]
    command = [sys.executable, "-m", "pytest", *options, "tests/system/conformance", "tests/upgrade"]
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True)
    assert done.returncode == pytest.ExitCode.NO_TESTS_COLLECTED, done.stdout + done.stderr
    by_test = defaultdict(list)
    for row in json.loads(done.stdout.splitlines()[-1]):
        by_test[row["test"]].append(row)
    return by_test


def values(rows, field):
    return {row[field] for row in rows}


def check_rule(test, rows):
    assert all(row["ci"] != row["nightly"] for row in rows), test
    in_ci = [row for row in rows if row["ci"]]
    if not in_ci:  # a slow rule, or one of timing
        return
    rows = [row for row in rows if row["backend"] in {"valkeys", *SESSIONS}]
    for field in "type", "engine":
        assert values(in_ci, field) == values(rows, field), (test, field)
    if len(values(rows, "type")) > 1:
        assert values(in_ci, "callers") == values(rows, "callers"), test

    if re.search(BLOCK_RULES, test):
        assert values(in_ci, "backend") & SESSIONS or not values(rows, "backend") & SESSIONS, test
    else:
        assert values(in_ci, "backend") == values(rows, "backend"), test


def check_upgrade_test(test, rows):
    assert all(row["ci"] != row["nightly"] for row in rows), test
    releases = sorted(values(rows, "release"), key=list(samples.COMMITS).index)
    assert values([row for row in rows if row["ci"]], "release") >= {releases[0], releases[-1]}, test


def test_ci_keeps_each_kind_of_case_and_the_nightly_tests_run_all_others(tests):
    """One test, because each worker would otherwise collect the cases again."""
    rules = {test: rows for test, rows in tests.items() if "backend" in rows[0]}
    upgrades = {test: rows for test, rows in tests.items() if rows[0]["release"] and rows[0]["gate"]}
    assert len(rules) > 50
    assert len(upgrades) > 20
    for test, rows in rules.items():
        check_rule(test, rows)
    for test, rows in upgrades.items():
        check_upgrade_test(test, rows)


@pytest.mark.parametrize("on_each_backend", [True, False])
def test_variants_that_only_the_nightly_tests_have_are_never_left_to_ci(monkeypatch, on_each_backend):
    def fast_cases(every_variant):
        monkeypatch.setenv("REDBOLT_EVERY_VARIANT", every_variant)
        rows = cases.cases("name", "locks", lambda _: True, (), (), cases.CALLERS, on_each_backend)
        return [(row.id, row.marks) for row in rows if pytest.mark.slow not in row.marks]

    assert fast_cases("") == fast_cases("1")
