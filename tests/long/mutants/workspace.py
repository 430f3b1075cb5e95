"""Copies of the repository: one that is built, and a duplicate of it for each mutant."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from tests.long.mutants.catalogue import MUTANTS, Change, Mutant

ROOT = Path(__file__).parents[3]
COPIED_PATHS = ("src", "_core", "tests", "setup.py", "pyproject.toml", "README.md", "LICENSE")
SWITCH_VARIABLE = "MUTANT_INDEX"  # environment variable: which of the compiled mutants is on
READ_SWITCH = f'import os\ncdef int mutant_index = int(os.environ.get("{SWITCH_VARIABLE}", -1))\n'
FIRST_INCLUDE = 'include "quorum.pxi"\n'
BUILD_CHANGES = (
    Change("_core/core.pyx", FIRST_INCLUDE, READ_SWITCH + FIRST_INCLUDE),
    Change("setup.py", '"-O3"', '"-O0"'),  # compiles several times faster
)


def copy_repository(to: Path) -> None:
    """Copy everything that building and testing needs, without build results."""
    ignore = shutil.ignore_patterns("__pycache__", "*.egg-info", "*.so")
    for name in COPIED_PATHS:
        source = ROOT / name
        if source.is_dir():
            shutil.copytree(source, to / name, ignore=ignore)
        else:
            shutil.copy2(source, to / name)


def build(copy: Path) -> None:
    """Compile the copy's native engine with all native mutants. `SWITCH_VARIABLE` enables one at run time."""
    switched = [
        change._replace(new=change.new.replace("MUTATED", f"(mutant_index == {index})"))
        for index, mutant in enumerate(MUTANTS)
        for change in mutant.native
        if change.compiled
    ]
    env = {**os.environ, "REDBOLT_REQUIRE_CORE": "1"}
    command = [sys.executable, "setup.py", "--quiet", "build_ext", "--inplace"]
    _apply(copy, [*BUILD_CHANGES, *switched])
    result = subprocess.run(command, cwd=copy, env=env, capture_output=True, text=True)
    if result.returncode:
        raise SystemExit(f"the copy does not compile:\n{result.stdout}{result.stderr}")


@contextmanager
def mutated(built_copy: Path, mutant: Mutant) -> Iterator[Path]:
    """A temporary duplicate of the built copy, with the mutant's changes to Python files."""
    with tempfile.TemporaryDirectory(prefix="redbolt-mutant-") as folder:
        copy = Path(folder)
        shutil.copytree(built_copy, copy, dirs_exist_ok=True, ignore=shutil.ignore_patterns("build", "_core"))
        _apply(copy, [change for change in dict.fromkeys(mutant.native + mutant.pure) if not change.compiled])
        yield copy


def _apply(copy: Path, changes: Sequence[Change]) -> None:
    for file, old, new in changes:
        path = copy / file
        text = path.read_text()
        if text.count(old) != 1:
            raise SystemExit(f"{file} has this {text.count(old)} times, instead of once:\n{old}")
        path.write_text(text.replace(old, new))
