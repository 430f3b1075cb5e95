"""A pytest plugin: ``--part=1/2`` and ``--part=2/2`` divide the test files between two runs."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

_OTHER_PARTS = pytest.StashKey[set[Path]]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--part", metavar="K/N", help="run only the Kth of N parts of the test files")


def pytest_configure(config: pytest.Config) -> None:
    if config.option.part is None:
        return

    match = re.fullmatch(r"(\d+)/(\d+)", config.option.part)
    if match is None or not 1 <= int(match[1]) <= int(match[2]):
        raise pytest.UsageError(f"--part takes a value from 1/N to N/N, not {config.option.part}")

    files = sorted((config.rootpath / "tests").rglob("test_*.py"))
    own_files = files[int(match[1]) - 1 :: int(match[2])]
    config.stash[_OTHER_PARTS] = set(files) - set(own_files)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    return True if collection_path in config.stash.get(_OTHER_PARTS, ()) else None
