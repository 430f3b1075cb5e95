"""`make test-long` runs and summarises all stages, and the GitHub workflows call the project's own
scripts.
"""

import json
import os
import re
import subprocess
from pathlib import Path

import pytest
import yaml

from tests.long.__main__ import main
from tests.long.stages import STAGES, Stage
from tests.upgrade.surface import project

ROOT = Path(__file__).parents[2]
CASE = "tests/test_it.py::test_it[a b-$c-'d']"
MAKEFILE = """
passes:
\t@echo all is well
crashes:
\t@exit 1
fails:
\t@cat listed >>$(FAILURES); exit 1
repeats:
\t@printf '%s' $(ARGS)
"""


@pytest.fixture
def stages(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("Makefile").write_text(MAKEFILE)
    failures = [(CASE, "safety", "two holders"), ("other", "time", "too late")]
    lines = [json.dumps(dict(zip(("case", "kind", "message"), each, strict=True))) for each in failures]
    Path("listed").write_text("\n".join(lines) + "\n")
    return [
        Stage("first", "crashes"),
        Stage("second", "fails", "repeats ARGS={}"),
        Stage("third", "crashes", needs="no such program"),
        Stage("last", "passes"),
    ]


def test_all_stages_run_and_the_summary_separates_safety_and_timing_failures(stages, capfd):
    assert main([], stages) == 1
    progress, summary = capfd.readouterr().out.split("==== summary ====")
    assert "stage 4 of 4: last (2 failed so far) ====\nall is well" in progress
    assert re.findall(r"min  (\w+)", summary) == ["FAILED", "FAILED", "skipped", "passed"]

    safety, time = summary.split("Failures of time")
    assert "make crashes" in safety
    assert "too late" in time
    command = re.search(r"two holders\n +(.*)", safety)[1]
    assert subprocess.check_output(command, shell=True, text=True, env={"PATH": os.environ["PATH"]}) == CASE


def test_stage_can_be_selected_by_name(stages, capfd):
    assert main(["last"], stages) == 0
    with pytest.raises(SystemExit):
        main(["lats"], stages)
    assert "choose from first, second, third, last" in capfd.readouterr().err


@pytest.mark.parametrize(("variables", "retries"), [(["FAILURES=file"], True), ([], False)])
def test_make_test_retries_timeouts_only_as_a_nightly_stage(variables, retries):
    command = ["make", "--dry-run", "--assume-old=setup", "test", *variables]
    printed = subprocess.check_output(command, cwd=ROOT, text=True, env={"PATH": os.environ["PATH"]})
    assert ("--retry-timeouts" in printed) == retries


def test_make_bench_does_not_install_the_test_dependencies():
    command = ["make", "--dry-run", "--always-make", "bench"]
    printed = subprocess.check_output(command, cwd=ROOT, text=True, env={"PATH": os.environ["PATH"]})
    assert re.findall(r"--group (\w+)", printed) == ["build", "bench"]


def test_each_stage_is_a_make_target():
    assert {stage.arguments.split()[0] for stage in STAGES} <= set(
        project.makefile_interface(ROOT)["targets"]
    )


@pytest.mark.parametrize("workflow", ["ci", "long"])
def test_github_jobs_run_the_project_scripts_on_a_full_clone(workflow):
    jobs = yaml.safe_load((ROOT / f".github/workflows/{workflow}.yml").read_text())["jobs"]
    for job in jobs.values():
        assert job["steps"][0]["with"]["fetch-depth"] == 0
        assert re.search(
            r"^(\.ci/run|\.ci/bare make test|make test-long )|tests\.long", job["steps"][-1]["run"]
        )


def test_github_tests_each_supported_python():
    jobs = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_text())["jobs"]
    supported = re.findall(r"Python :: (3\.\d+)", (ROOT / "pyproject.toml").read_text())
    assert jobs["test"]["strategy"]["matrix"]["python"] == supported
