"""A pytest plugin for other libraries' test suites. Records each outcome, and provides the setup
they expect.

The runner loads it by name and reads the report from the file that ``REDBOLT_PEER_REPORT`` names.
"""

from __future__ import annotations

import json
import os
from collections import Counter
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest
import sitecustomize  # type: ignore[import-not-found]

from redbolt._redis.engine import choose
from redbolt.compat import redis_py

outcomes: Counter[str] = Counter()
errors: dict[str, str] = {}


@pytest.fixture
def url() -> str:
    """The URL of the server that this test run uses."""
    return os.environ["REDBOLT_PEER_URL"]


@pytest.fixture(autouse=True)
def _share_fake_clock(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """If a test replaces the clock of redis-py's lock, give redbolt's lock the same fake clock."""
    if "fake_lock_time" in request.fixturenames and sitecustomize.replacements:
        fake = request.getfixturevalue("fake_lock_time")
        if hasattr(fake, "get_running_loop"):
            monkeypatch.setattr(redis_py._async_lock, "asyncio", fake)
        else:
            monkeypatch.setattr(redis_py._lock, "mod_time", fake)


@pytest.fixture(autouse=True)
def _pool_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    """In a pooled run, keep redis-py's fixtures from reducing each client to a single connection."""
    if os.environ["REDBOLT_PEER_CLIENTS"] == "pooled":
        monkeypatch.setattr("redis.Redis.client", lambda client: client)


def pytest_collection_finish() -> None:
    """Replace the lock classes that the tests and their library have imported since Python started."""
    sitecustomize.substitute()


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Give each of django-redis' tests the settings that it names, on the server of this run.

    Django reads its settings once in a process, and the suite expects to find a server on port 6379.
    """
    chosen = getattr(item, "callspec", None) and item.callspec.params.get("cache_settings")  # type: ignore[attr-defined]
    if not chosen:
        return
    from django.conf import settings  # type: ignore[import-not-found]
    from django.test.signals import clear_cache_handlers  # type: ignore[import-not-found]

    os.environ["DJANGO_SETTINGS_MODULE"] = f"settings.{chosen}"
    settings._setup()
    caches = json.dumps(settings.CACHES)
    caches = caches.replace("redis://127.0.0.1:6379", os.environ["REDBOLT_PEER_URL"])
    caches = caches.replace("unix:///tmp/redis.sock", os.environ["REDBOLT_PEER_UNIX_URL"])
    settings.CACHES = json.loads(caches)
    clear_cache_handlers(setting="CACHES")


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Count each test's outcome, and any setup or teardown that did not pass. Record failure messages."""
    if report.when == "call" or report.outcome != "passed":
        outcomes[report.outcome if report.when == "call" else f"{report.outcome} at {report.when}"] += 1
    if report.outcome == "failed":
        crash: Any = getattr(report.longrepr, "reprcrash", None)
        errors[report.nodeid.partition("::")[2]] = crash.message if crash else str(report.longrepr)


def pytest_sessionfinish() -> None:
    """Write the report for the runner."""
    library = import_module(os.environ["REDBOLT_PEER_LIBRARY"])
    report = {
        "outcomes": outcomes,
        "errors": errors,
        "engine": choose().name,
        "path": library.__file__ or next(iter(library.__path__)),
    }
    Path(os.environ["REDBOLT_PEER_REPORT"]).write_text(json.dumps(report))
