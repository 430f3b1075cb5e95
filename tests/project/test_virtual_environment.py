"""After a change of pyproject.toml, the Makefile never puts a second Python into an environment."""

import os
import subprocess
from pathlib import Path

import pytest

MAKEFILE = Path(__file__).parents[2] / "Makefile"
LOG_CALL = 'echo "$*" >>calls'
PYTHONS = {"working": "true", "without pip": f'{LOG_CALL}; [ "$2" != "import pip" ]', "broken": "false"}


def write_program(path, commands):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\n{commands}\n")
    path.chmod(0o755)


@pytest.mark.parametrize(
    ("state", "expected"),
    [
        ("working", []),
        ("without pip", ["-m ensurepip"]),
        ("broken", ["-m venv --clear .venv"]),
        ("missing", ["-m venv .venv"]),
    ],
)
def test_environment_keeps_its_python_or_is_made_anew(tmp_path, state, expected):
    (tmp_path / "pyproject.toml").touch()
    write_program(tmp_path / "new/python", "true")
    write_program(
        tmp_path / "python", f'{LOG_CALL}; [ "$2" != venv ] || {{ mkdir -p .venv/bin; cp new/* .venv/bin; }}'
    )
    if state != "missing":
        write_program(tmp_path / ".venv/bin/python", PYTHONS[state])
        (tmp_path / ".venv/pyvenv.cfg").touch()

    command = ["make", "-f", MAKEFILE, ".venv/.bench", "PYTHON=./python", "INSTALL=true"]
    subprocess.run(command, cwd=tmp_path, env={"PATH": os.environ["PATH"]}, check=True, capture_output=True)

    calls = (tmp_path / "calls").read_text().splitlines()
    assert [call for call in calls if call.startswith("-m ")] == expected


def test_environment_whose_creation_fails_does_not_count_as_working(tmp_path):
    (tmp_path / "pyproject.toml").touch()
    write_program(tmp_path / "new/python", "true")
    write_program(
        tmp_path / "python", '[ "$2" != venv ] || { mkdir -p .venv/bin; cp new/* .venv/bin; false; }'
    )

    command = ["make", "-f", MAKEFILE, ".venv/.bench", "PYTHON=./python", "INSTALL=true"]
    run = subprocess.run(command, cwd=tmp_path, env={"PATH": os.environ["PATH"]}, capture_output=True)

    assert run.returncode
    assert not (tmp_path / ".venv/bin/python").exists()
