"""Threads and interpreters in parallel: none gets another one's reply or lock, and none hangs."""

from __future__ import annotations

import json
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import redbolt
from redbolt.local import LocalNodes, LocalSentinels
from tests.support.clients import assert_servers_empty, eventually, raw
from tests.support.programs import finish, program
from tests.support.programs.lock_factories import lock_on

# ---- concurrent threads ----


def test_threads_on_separate_keys_do_not_interfere(engine_kind: str, urls: list[str]) -> None:
    """The threads do not delay each other, and no thread gets the reply to another one's command."""

    def work(number: int) -> int:
        lock = lock_on(urls, engine_kind, f"name {number}")
        for _ in range(30):
            assert lock.acquire(blocking=False) is True
            assert lock.owned()
            assert lock.extend(1)
            assert lock.locked()
            lock.release()
            assert not lock.held
        return number

    with ThreadPoolExecutor(8) as pool:
        assert list(pool.map(work, range(8))) == list(range(8))
    assert_servers_empty(urls)


@pytest.mark.parametrize("objects", ["one each", "one for all", "one for all, with one lease"])
def test_threads_on_one_key_lose_no_update(engine_kind: str, urls: list[str], objects: str) -> None:
    """A counter that only the lock protects loses no update."""
    number = 0
    shared = lock_on(urls, engine_kind, timeout=3, sleep=0.001, thread_local="one lease" not in objects)

    def work(_: int) -> None:
        nonlocal number
        lock = lock_on(urls, engine_kind, timeout=3, sleep=0.001) if objects == "one each" else shared
        for _ in range(15):
            with lock:
                before = number
                time.sleep(0)  # let the other threads run
                number = before + 1

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(work, range(8)))
    assert number == 8 * 15


# ---- several interpreters in one process ----


@pytest.mark.slow
@pytest.mark.parametrize("isolated", [True, False], ids=["isolated", "not isolated"])
@pytest.mark.parametrize("first", ["main", "another"])
def test_sub_interpreter_uses_the_pure_engine_and_refuses_renewal(
    valkeys: LocalNodes, first: str, isolated: bool
) -> None:
    """A sub-interpreter has the pure engine without a watchdog. The main interpreter has the native engine,
    whether it imports redbolt first or last.
    """
    urls = [node.url for node in valkeys]
    with program("interpreters", "several", urls=urls, first=first, isolated=isolated) as process:
        *_, last = finish(process).splitlines()
    reports = json.loads(last)
    assert reports.pop(0 if first == "main" else -1) == {"main": "native"}
    assert len(reports) == 2
    for report in reports:
        name, reason = report.pop("engine")
        assert name == "pure"
        assert "main interpreter" in reason
        assert "main interpreter" in report.pop("native")
        assert report.pop("lost") == "it ran out"
        for option in ("no timeout", "renew", "on_lost"):
            assert "cannot be renewed or watched in a sub-interpreter" in report.pop(option)
        assert set(report) == {"Lock", "by name", "RedLock", "ReentrantLock"}
    eventually(lambda: [raw(url, "EXISTS", "name", "hash") for url in urls] == [0] * 5, 1)


@pytest.mark.slow
def test_isolated_sub_interpreter_refuses_sentinel_only_when_a_lock_is_used() -> None:
    with (
        LocalSentinels(1, 1, down_after=20) as group,
        redbolt.Lock(group.url, "taken", node_timeout=20),
        program("interpreters", "behind_sentinel", url=group.url) as process,
    ):
        assert "Sentinel needs daemon threads" in finish(process)
