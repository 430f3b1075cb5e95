"""The suite's own pytest plugins: which cases run, and how often."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow
ROOT = Path(__file__).parents[2]

CASES = """
engines = pytest.mark.parametrize("engine_kind", ["native", "pure"])
numbers = pytest.mark.parametrize("number", range(3))
@engines
@numbers
def test_sampled(engine_kind, number): pass
@numbers
def test_table(number): pass
@engines
@numbers
@pytest.mark.slow
@pytest.mark.every_case
def test_whole(engine_kind, number): pass
@pytest.mark.timing
def test_timed(): pass
"""

PROGRAMS = """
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

SKIPS = """
def test_first(): pytest.skip("java is not installed")
def test_second(): pytest.skip("java is not installed")
def test_third(): pytest.skip("only on Linux")
"""

FAILURES = """
attempts = []
def test_plain():
    attempts.append("plain")
    assert attempts.count("plain") == 2
@pytest.mark.timing
@pytest.mark.parametrize("needed", [2, 3])
def test_timed(needed):
    attempts.append(needed)
    assert attempts.count(needed) == needed
def test_clock():
    time.time = lambda real=time.time: real() + 60
    assert False
"""

NEIGHBOURS = """
from pathlib import Path
from tests.support.clients import eventually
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
    assert not disturbed
"""


def run(folder, source, *options):
    path = folder / "test_it.py"
    path.write_text(f"import time, pytest\n{source}")
    plugins = ["-p", "tests.support.selection", "-p", "tests.support.real_time"]
    command = [sys.executable, "-m", "pytest", "-rA", f"--rootdir={folder}", *plugins, *options, path]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True).stdout


def cases(outcome, output):
    return sorted(re.findall(rf"^{outcome} \S*::test_(\S+)", output, re.MULTILINE))


def test_quick_and_rest_run_each_case_once(tmp_path):
    quick, rest = (cases("PASSED", run(tmp_path, CASES, option)) for option in ("--quick", "--rest"))
    assert sorted(quick + rest) == cases("PASSED", run(tmp_path, CASES))
    assert [case.partition("[")[0] for case in quick] == 2 * ["sampled"] + 3 * ["table"] + 6 * ["whole"]
    assert {"pure" in case for case in quick[:2]} == {True, False}


def test_cases_that_need_an_optional_program_are_left_to_the_rest(tmp_path):
    quick, rest = (cases("PASSED", run(tmp_path, PROGRAMS, option)) for option in ("--quick", "--rest"))
    assert sorted(quick + rest) == cases("PASSED", run(tmp_path, PROGRAMS))
    assert [case.partition("[")[0] for case in quick] == ["sampled", "whole"]
    assert all("valkey" in case for case in quick)


def test_skips_are_counted_by_reason(tmp_path):
    output = run(tmp_path, SKIPS, "-n", "1")
    assert re.search(r"= skipped =+\n +2  java is not installed\n +1  only on Linux\n", output)


@pytest.mark.parametrize(("in_ci", "failed"), [("true", ["first", "second"]), ("", [])])
def test_a_quick_case_that_misses_a_program_fails_in_ci(tmp_path, monkeypatch, in_ci, failed):
    monkeypatch.setenv("CI", in_ci)
    output = run(tmp_path, SKIPS, "--quick")
    assert cases("FAILED", output) == failed
    assert f"{3 - len(failed)} skipped" in output


@pytest.mark.parametrize("workers", ["0", "1"])
def test_only_timing_tests_get_a_second_attempt(tmp_path, workers):
    output = run(tmp_path, FAILURES, "-n", workers)
    assert cases("PASSED", output) == ["timed[2]"]
    assert cases("FAILED", output) == ["plain", "timed[3]"]
    assert re.search(r"tried a second time =+\n.*test_timed\[2\].*\n.*test_timed\[3\]", output)
    assert "test_clock failed while the wall clock was set" in output


def test_a_second_attempt_runs_alone(tmp_path):
    output = run(tmp_path, NEIGHBOURS, "-n", "2")
    assert cases("PASSED", output) == ["noisy", "sensitive"]
    assert "tried a second time" in output
