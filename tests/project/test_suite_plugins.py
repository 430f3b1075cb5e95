"""The suite's own pytest plugins: which cases run, and how often."""

import json
import os
import re
import subprocess
import sys
from itertools import combinations
from pathlib import Path

import pytest

from tests.system.conformance.lock_types import TYPES

pytestmark = pytest.mark.slow
ROOT = Path(__file__).parents[2]

TIER_TESTS = """
engines = pytest.mark.parametrize("engine_kind", ["native", "pure"])
numbers = pytest.mark.parametrize("number", range(3))
@engines
@numbers
def test_sampled(engine_kind, number): pass
@numbers
def test_table(number): pass
@engines
@pytest.mark.heavy
def test_costly(engine_kind): pass
@engines
@numbers
@pytest.mark.slow
@pytest.mark.every_case
def test_whole(engine_kind, number): pass
@pytest.mark.timing
@pytest.mark.gate
def test_timed(): pass
@engines
@numbers
@pytest.mark.parametrize("release", "abc")
@pytest.mark.slow
@pytest.mark.gate
def test_gated(engine_kind, number, release): pass
"""

INPUT_TESTS = """
pytestmark = pytest.mark.parametrize("engine_kind", ["native", "pure"])
table = pytest.mark.parametrize("a, b", [(a, b) for a in range(3) for b in range(3)])
@table
def test_table(engine_kind, a, b): pass
@table
@pytest.mark.optional
def test_optional(engine_kind, a, b): pass
@pytest.fixture(params="wxyz")
def letter(): pass
def test_fixture(engine_kind, letter): pass
@table
@pytest.mark.slow
def test_slow(engine_kind, a, b): pass
@table
@pytest.mark.slow
@pytest.mark.gate(whole=True)
def test_whole(engine_kind, a, b): pass
"""

OPTIONAL_PROGRAM_TESTS = """
servers = pytest.mark.parametrize("server", ["redis", "valkey"])
@servers
@pytest.mark.parametrize("number", range(20))
def test_sampled(server, number): pass
@servers
@pytest.mark.every_case
def test_whole(server): pass
@pytest.mark.optional
def test_marked(): pass
"""

PAIRWISE_TESTS = """
def table(test):
    for name, values in {"engine_kind": ["native", "pure"], "b": [[1], [2], [3]], "c": "xyz"}.items():
        test = pytest.mark.parametrize(name, values, ids=lambda value: value[0])(test)
    return test
@table
def test_thinned(engine_kind, b, c): pass
@table
@pytest.mark.every_combination
def test_whole(engine_kind, b, c): pass
def test_plain(): pass
"""

SKIPPED_TESTS = """
def test_first(): pytest.skip("java is not installed")
def test_second(): pytest.skip("java is not installed")
def test_third(): pytest.skip("only on Linux")
"""

FAILING_TESTS = """
import redbolt
from tests.support.clients import eventually
from tests.support.timing_checks import timing_check
pytestmark = pytest.mark.slow
def late():
    with timing_check():
        assert 2 < 1
def deadline():
    eventually(lambda: False, 0)
def unavailable():
    raise redbolt.NodesUnavailable("no answer")
def lost():
    raise redbolt.LockLost("gone")
def lost_as_foreseen():
    with timing_check(redbolt.LockLost):
        lost()
def unsafe():
    assert ["one", "another"] == ["one"]
def not_raised():
    with timing_check(), pytest.raises(redbolt.LockLost):
        pass
def after(first, second):
    try:
        first()
    finally:
        second()
def unsafe_then_late():
    after(unsafe, late)
def unsafe_then_unavailable():
    after(unsafe, unavailable)
def late_then_unsafe():
    after(late, unsafe)
def late_then_lost():
    after(late, lost)
def group():
    raise ExceptionGroup("of tasks", [TimeoutError(), AssertionError("two holders")])
failures = pytest.mark.parametrize("fail", [
    late, deadline, unavailable, lost, lost_as_foreseen, unsafe, not_raised, unsafe_then_late,
    unsafe_then_unavailable, late_then_unsafe, late_then_lost, group,
])
@pytest.fixture
def is_first(request, seen=set()):
    yield request.node.name not in seen
    seen.add(request.node.name)
def set_clock(seconds):
    time.time = lambda real=time.time: real() + seconds
@failures
def test_plain(is_first, fail):
    is_first and fail()
@failures
@pytest.mark.timing
def test_timed(is_first, fail):
    is_first and fail()
@failures
def test_forward(is_first, fail):
    set_clock(60)
    is_first and fail()
@failures
def test_back(is_first, fail):
    set_clock(-60)
    is_first and fail()
@pytest.mark.timing
def test_always_late():
    late()
@pytest.mark.timing
def test_unsafe_teardown(is_first, request):
    if is_first:
        request.addfinalizer(unsafe)
        late()
"""

# Breaks mutual exclusion by erasing the holder's key, but only in a case's first run. Retrying the case would
# hide the failure.
RARE_FAULT_PLUGIN = """
import pytest
seen = set()
def pytest_itemcollected(item):
    item.add_marker("timing")
@pytest.fixture(autouse=True)
def _forgetful_servers(request, _isolate_test, scenario):
    enter = scenario.enter
    def enter_and_forget(*entry):
        hold = enter(*entry)
        scenario.servers.erase()
        return hold
    if request.node.name not in seen:
        scenario.enter = enter_and_forget
    seen.add(request.node.name)
"""

INTERFERING_TESTS = """
from pathlib import Path
from tests.support.clients import eventually
from tests.support.timing_checks import timing_check
pytestmark = pytest.mark.timing
busy, failed = (Path(__file__).with_name(name) for name in ("busy", "failed"))
def test_noisy():
    busy.touch()
    eventually(failed.exists, 30)
    time.sleep(1)  # enough for a second attempt that does not wait
    busy.unlink()
def test_sensitive():
    eventually(lambda: busy.exists() or failed.exists(), 30)
    disturbed = busy.exists()
    failed.touch()
    with timing_check():
        assert not disturbed
"""


STALLED_TEST = """
from redbolt.local import LocalNodes
from tests.support.clients import Client
def seconds(call, *arguments):
    began = time.monotonic()
    call(*arguments)
    return time.monotonic() - began
def test_stalled():
    with LocalNodes(2) as (running, paused), Client(running) as client, Client(paused) as other:
        paused.pause()
        other.socket.sendall(b"PING\\r\\n")
        end = time.monotonic() + 120
        for call, argument in ((time.sleep, 0.01), (client.ask, "PING")):
            while seconds(call, argument) < 0.3:
                assert time.monotonic() < end
        assert other.is_silent()
"""


def run(folder, source, *options, case=""):
    path = folder / "test_it.py"
    path.write_text(f"import time, pytest\n{source}")
    plugins = ["-p", "tests.support.selection", "-p", "tests.support.timing_retries"]
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-rA",
        f"--rootdir={folder}",
        *plugins,
        *options,
        f"{path}{case}",
    ]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True).stdout


def cases(outcome, output):
    return sorted(re.findall(rf"^{outcome} \S*::test_(\S+)", output, re.MULTILINE))


def test_the_tiers_run_each_case_once(tmp_path):
    quick, gate, long = (
        cases("PASSED", run(tmp_path, TIER_TESTS, tier)) for tier in ("--quick", "--gate", "--long")
    )
    assert sorted(quick + gate + long) == cases("PASSED", run(tmp_path, TIER_TESTS))
    assert [case.partition("[")[0] for case in quick] == ["sampled"] + 3 * ["table"] + 6 * ["whole"]
    assert {"pure" in case for case in quick + gate if case.startswith("sampled")} == {True, False}
    assert {"costly[native]", "costly[pure]"} <= set(gate)
    assert sorted(re.sub(r"-\d", "", case) for case in gate if case.startswith("gated")) == [
        f"gated[{release}-{engine}]" for release in "ac" for engine in ("native", "pure")
    ]


def test_a_case_that_the_command_line_names_runs_in_any_tier(tmp_path):
    named = run(tmp_path, TIER_TESTS, "--quick", case="::test_costly[pure]")
    assert cases("PASSED", named) == ["costly[pure]"]


def test_ci_runs_each_input_of_a_fast_test_but_samples_the_engines(tmp_path):
    ran = cases("PASSED", run(tmp_path, INPUT_TESTS, "--quick", "--gate"))
    everything = cases("PASSED", run(tmp_path, INPUT_TESTS))

    def inputs(names):
        return {re.sub("native|pure", "", name) for name in names}

    assert inputs(ran) == inputs(name for name in everything if not name.startswith("slow"))
    assert sum(name.startswith("table") for name in ran) <= 10


@pytest.mark.gate
def test_equal_tuples_of_unhashable_items_count_as_one_input(tmp_path):
    source = """
items = [[], [], []]
rows = [(engine, (item,)) for item in items for engine in ("native", "pure")]
@pytest.mark.parametrize("engine_kind, row", rows)
def test_it(engine_kind, row): pass
"""
    assert len(cases("PASSED", run(tmp_path, source, "--quick", "--gate"))) <= 4


def test_a_pairwise_run_has_each_pair_of_values(tmp_path):
    def pairs(names):
        return {pair for name in names for pair in combinations(re.findall(r"\w+", name)[1:], 2)}

    everything = cases("PASSED", run(tmp_path, PAIRWISE_TESTS))
    ran = cases("PASSED", run(tmp_path, PAIRWISE_TESTS, "--quick", "--gate"))
    ran += cases("PASSED", run(tmp_path, PAIRWISE_TESTS, "--long", "--pairwise"))
    assert len(set(ran)) == len(ran)

    thinned = [name for name in ran if name.startswith("thinned")]
    assert len(thinned) < 12
    assert pairs(thinned) == pairs(everything)
    assert set(ran) - set(thinned) == {name for name in everything if not name.startswith("thinned")}


def test_quick_tier_excludes_cases_that_need_an_optional_program(tmp_path):
    quick = cases("PASSED", run(tmp_path, OPTIONAL_PROGRAM_TESTS, "--quick"))
    rest = cases("PASSED", run(tmp_path, OPTIONAL_PROGRAM_TESTS, "--gate", "--long"))
    assert sorted(quick + rest) == cases("PASSED", run(tmp_path, OPTIONAL_PROGRAM_TESTS))
    assert [case.partition("[")[0] for case in quick] == ["sampled", "whole"]
    assert all("valkey" in case for case in quick)


def test_skips_are_counted_by_reason(tmp_path):
    output = run(tmp_path, SKIPPED_TESTS, "-n", "1")
    assert re.search(r"= skipped =+\n +2  java is not installed\n +1  only on Linux\n", output)


@pytest.mark.parametrize(("in_ci", "failed"), [("true", ["first", "second"]), ("", [])])
def test_missing_program_fails_a_quick_test_in_ci_instead_of_skipping(tmp_path, monkeypatch, in_ci, failed):
    monkeypatch.setenv("CI", in_ci)
    output = run(tmp_path, SKIPPED_TESTS, "--quick")
    assert cases("FAILED", output) == failed
    assert f"{3 - len(failed)} skipped" in output


@pytest.mark.parametrize(("workers", "option"), [("0", "--long"), ("1", "--retry-timeouts")])
def test_only_timing_failures_are_retried(tmp_path, workers, option):
    output = run(tmp_path, FAILING_TESTS, option, "-n", workers, f"--failures={tmp_path}/failures")
    timing_failures = ["late", "deadline", "unavailable", "lost_as_foreseen", "late_then_lost"]
    retried = [
        f"{test}[{failure}]" for test in ("plain", "timed", "forward", "back") for failure in timing_failures
    ]
    assert cases("PASSED", output) == sorted([*retried, "forward[lost]"])
    assert "skipped" not in output
    assert re.search(r"tried a second time =+\n(.*\n)*.*test_always_late - ", output)

    listed = map(json.loads, (tmp_path / "failures").read_text().splitlines())
    kinds = {failure["case"].partition("::test_")[2]: failure["kind"] for failure in listed}
    assert [kinds[name] for name in ("timed[late]", "always_late", "plain[late]")] == [
        "time, once",
        "time",
        "time, once",
    ]
    assert {kinds[name] for name in ("timed[unsafe]", "timed[late_then_unsafe]", "unsafe_teardown")} == {
        "safety"
    }


@pytest.mark.parametrize("tier", ["--quick", "--gate"])
def test_quick_and_gate_tiers_never_retry_a_failed_test(tmp_path, tier):
    marks = "[pytest.mark.slow, pytest.mark.gate, pytest.mark.every_case, pytest.mark.optional]"
    output = run(tmp_path, f"{FAILING_TESTS}\npytestmark = {marks if tier == '--gate' else []}", tier)
    assert "forward[late]" in cases("FAILED", output)
    assert cases("PASSED", output) == []


def test_stalls_option_pauses_the_test_process_and_its_servers(tmp_path):
    output = run(tmp_path, STALLED_TEST, "-p", "tests.support.stalls", "-n", "1", "--stalls=1")
    assert cases("PASSED", output) == ["stalled"], output


def test_mutual_exclusion_failure_is_not_retried_for_any_lock_type(tmp_path, monkeypatch):
    (tmp_path / "rare_fault.py").write_text(RARE_FAULT_PLUGIN)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    node_id = (
        "tests/system/conformance/test_conformance.py::test_lock_is_held_inside_a_block_and_free_afterwards"
    )
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-p",
        "rare_fault",
        "--retry-timeouts",
        "-k",
        "valkeys",
        "--tb=line",
        node_id,
    ]
    ran = subprocess.run([*command, "-m", "every_case"], cwd=ROOT, capture_output=True, text=True)

    failed = re.findall(r"^FAILED .*\[valkeys-(.*?)-(?:threads|tasks)-", ran.stdout, re.MULTILINE)
    assert sorted(failed) == sorted(lock_type.name for lock_type in TYPES), ran.stdout
    assert "tried a second time" not in ran.stdout
    assert ran.returncode == 1


def test_retried_test_runs_while_no_other_test_runs(tmp_path):
    output = run(tmp_path, INTERFERING_TESTS, "--long", "-n", "2")
    assert cases("PASSED", output) == ["noisy", "sensitive"]
    assert "tried a second time" in output
