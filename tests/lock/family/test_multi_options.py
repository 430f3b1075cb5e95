"""A MultiLock follows the options of its locks."""

from __future__ import annotations

import copy
import os
from typing import Any

import pytest

import redbolt
import redbolt.asyncio
from redbolt import LockLost, LockTimeout
from redbolt._base.log import warn_once
from tests.support.actors import Actors, actors_on_valkey
from tests.support.clients import SLACK, eventually

actors = actors_on_valkey


@pytest.fixture(autouse=True)
def _warns_again() -> None:
    warn_once.cache_clear()


def multi(actors: Actors, *locks: Any, **options: Any) -> Any:
    module: Any = redbolt if actors.api == "threads" else redbolt.asyncio
    return module.MultiLock(*locks, **options)


def pair(actors: Actors, lock_type: str = "Lock", **options: Any) -> list[Any]:
    return [actors.lock(lock_type, name=name, **options) for name in "ab"]


def block(actors: Actors, manager: Any, body: Any = lambda: None) -> None:
    """Run a ``with`` statement in a new thread or task."""

    def in_thread() -> None:
        with manager:
            body()

    async def in_task() -> None:
        async with manager:
            body()

    actors.new().do(in_thread if actors.api == "threads" else in_task)


@pytest.mark.parametrize("lock_type", ["Lock", "ReentrantLock"])
def test_it_does_not_wait_for_locks_that_do_not_block(actors: Actors, lock_type: str) -> None:
    holder, taken = actors.new(), actors.lock(lock_type, name="b")
    holder.do(taken.acquire)
    both = multi(actors, *pair(actors, lock_type, blocking=False))

    for lock in both, copy.copy(both):
        assert lock.blocking is False
        assert actors.new().start(lock.acquire).result(SLACK) is False
    for manager in both, both.transaction("data"):
        with pytest.raises(LockTimeout, match=r"lock b?'b', held by somebody else") as caught:
            block(actors, manager)
        assert caught.value.lock_name == "b"
        assert lock_type != "Lock" or str(os.getpid()) in str(caught.value)
    holder.do(taken.release)
    actors.free()


@pytest.mark.parametrize("way", ["blocking", "blocking_timeout", "assigned", "call", "member"])
def test_it_waits_if_it_or_the_taken_lock_says_so(actors: Actors, way: str) -> None:
    holder, waiter, taken = actors.new(), actors.new(), actors.lock("Lock", name="b")
    holder.do(taken.acquire)
    own = {"blocking": {"blocking": True}, "blocking_timeout": {"blocking_timeout": 60}}.get(way, {})
    both = multi(actors, *pair(actors, blocking=False), **own)
    if way == "assigned":
        both.blocking = True
    if way == "member":
        both.locks[1].blocking = True

    waiting = waiter.start(lambda: both.acquire(blocking=True if way == "call" else None))
    eventually(lambda: "not waited" not in both.locks[1].waiting.reason)
    holder.do(taken.release)
    assert waiting.result(5 * SLACK)
    waiter.do(both.release)


@pytest.mark.parametrize("lock_type", ["Lock", "ReentrantLock"])
def test_a_failed_release_is_logged_if_all_locks_ask_for_that(
    actors: Actors, lock_type: str, caplog: pytest.LogCaptureFixture
) -> None:
    both = multi(actors, *pair(actors, lock_type, raise_on_release_error=False))
    block(actors, both, lambda: actors.ask("DEL", "b"))
    assert "the locks 'a', 'b' were not released cleanly" in caplog.text

    both.locks[1].raise_on_release_error = True
    with pytest.raises(LockLost):
        block(actors, both, lambda: actors.ask("DEL", "b"))
    assert "raise_on_release_error=False has no effect" in caplog.text


@pytest.mark.parametrize("name", ["a", "b"])
def test_each_lock_decides_whether_its_release_is_confirmed(actors: Actors, name: str) -> None:
    reasons: list[str] = []
    options = {"confirm_release": False, "on_lost": lambda lease, reason: reasons.append(reason)}
    both = multi(actors, *(actors.lock("Lock", name=one, **options if one == name else {}) for one in "ab"))
    block(actors, both, lambda: actors.ask("DEL", name))
    eventually(lambda: reasons)
    actors.free()


def test_a_transaction_warns_of_a_node_timeout_that_it_does_not_use(
    actors: Actors, caplog: pytest.LogCaptureFixture
) -> None:
    first, second = pair(actors)
    multi(actors, first, second).transaction("data")
    assert "node_timeout" not in caplog.text

    multi(actors, first, type(second)(actors.server.url, "b", node_timeout=9)).transaction("data")
    assert "differ in node_timeout" in caplog.text
