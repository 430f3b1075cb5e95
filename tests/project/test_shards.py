"""With ``--shards`` or ``--part``, each test file runs exactly once, and any failure fails the run."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
pytestmark = [pytest.mark.slow, pytest.mark.gate(whole=True)]


def run_sharded(folder, files, sharing=("--dist=each", "--shards")):
    (folder / "pytest.ini").touch()
    for name, text in files.items():
        path = folder / "tests" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)

    plugins = ["-p", "xdist.plugin", "-p", "tests.support.shards", "-p", "tests.support.parts"]
    options = ["--import-mode=importlib", "--numprocesses=2", *sharing, "-rp"]
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", *plugins, *options]
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=60)


@pytest.mark.parametrize("names", [["test_a.py"], ["test_a.py", "test_b.py", "folder/test_c.py"]], ids=len)
def test_each_file_runs_once(tmp_path, names):
    done = run_sharded(tmp_path, dict.fromkeys(names, "def test(): pass"))
    assert done.returncode == 0, done.stdout + done.stderr
    passed = [line for line in done.stdout.splitlines() if line.startswith("PASSED")]
    assert sorted(passed) == sorted(f"PASSED tests/{name}::test" for name in names)
    assert "[100%]" in done.stdout


@pytest.mark.parametrize(
    "text",
    ["def test(): assert False", "import missing", "import os\ndef test(): os._exit(0)\ndef test_2(): pass"],
    ids=["failure", "import error", "crash"],
)
def test_a_fault_in_one_worker_fails_the_run(tmp_path, text):
    done = run_sharded(tmp_path, {"test_a.py": "def test(): pass", "test_b.py": text})
    assert done.returncode == pytest.ExitCode.TESTS_FAILED, done.stdout + done.stderr
    assert "test_b.py" in done.stdout


def test_parts_together_run_each_file_once(tmp_path):
    names = ["test_a.py", "test_b.py", "folder/test_c.py"]
    passed = []
    for part in ("1/2", "2/2"):
        done = run_sharded(tmp_path, dict.fromkeys(names, "def test(): pass"), [f"--part={part}"])
        assert done.returncode == 0, done.stdout + done.stderr
        passed += [line for line in done.stdout.splitlines() if line.startswith("PASSED")]
    assert sorted(passed) == sorted(f"PASSED tests/{name}::test" for name in names)


@pytest.mark.parametrize("part", ["0/2", "3/2", "1"])
def test_part_that_does_not_exist_is_refused(tmp_path, part):
    done = run_sharded(tmp_path, {"test_a.py": "def test(): pass"}, [f"--part={part}"])
    assert done.returncode == pytest.ExitCode.USAGE_ERROR
    assert "from 1/N to N/N" in done.stderr
