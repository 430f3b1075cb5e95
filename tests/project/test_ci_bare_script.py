"""`.ci/bare` hides optional programs from the tests, wherever they are installed."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
FIND = """
import sys
from tests.support import optional_programs

optional_programs.OUTSIDE_PATH[:] = sys.argv[1:]
print(optional_programs.find_program("some-server"))
"""


def output_of(*command):
    return subprocess.check_output(command, cwd=ROOT, text=True).strip()


@pytest.mark.parametrize("is_in_path", [True, False], ids=["in PATH", "outside PATH"])
@pytest.mark.heavy
def test_ci_bare_script_hides_installed_programs(is_in_path, tmp_path, monkeypatch):
    server = tmp_path / "some-server"
    server.touch(0o755)
    monkeypatch.setenv("PYTHON", sys.executable)
    monkeypatch.delenv("REDBOLT_TEST_BARE", raising=False)
    find = [sys.executable, "-c", FIND]
    if is_in_path:
        monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    else:
        find.append(tmp_path)

    assert output_of(*find) == str(server)
    assert output_of(".ci/bare", *find) == "None"
