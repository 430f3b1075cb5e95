"""A pytest plugin for ``--dist=each --shards``, with which each xdist worker has its own share of the files.

In xdist's other modes, every worker imports and collects the whole suite, which takes a quarter of the quick
tests' CPU time. Shares cannot be balanced during the run, so they do not suit files that take minutes.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import pytest

OTHERS_FILES = pytest.StashKey[set[Path]]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--shards", action="store_true", help="with --dist=each, share out the test files")


def pytest_configure(config: pytest.Config) -> None:
    if not config.option.shards:
        return

    if worker := getattr(config, "workerinput", None):
        files = sorted((config.rootpath / "tests").rglob("test_*.py"))
        del files[int(worker["workerid"].removeprefix("gw")) :: worker["workercount"]]
        config.stash[OTHERS_FILES] = set(files)
    elif config.option.dist != "each" or config.args_source is config.ArgsSource.ARGS:
        raise pytest.UsageError("--shards needs --dist=each, and takes no paths")
    else:
        config.option.maxworkerrestart = 0  # a replacement would have another id, and so other files
        config.pluginmanager.register(Progress())


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    return True if collection_path in config.stash.get(OTHERS_FILES, ()) else None


class Progress:
    """Counts the cases of all workers. xdist assumes that they all have the same ones."""

    def __init__(self) -> None:
        self._cases: set[str] = set()

    def pytest_sessionstart(self, session: pytest.Session) -> None:
        self._session = session

    def pytest_xdist_node_collection_finished(self, ids: Sequence[str]) -> None:
        self._cases.update(ids)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_logstart(self) -> None:
        self._session.testscollected = len(self._cases)
