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
def _reset_warnings() -> None:
    warn_once.cache_clear()


def make_multi_lock(actors: Actors, *locks: Any, **options: Any) -> Any:
    module: Any = redbolt if actors.api == "threads" else redbolt.asyncio
    return module.MultiLock(*locks, **options)


def make_two_locks(actors: Actors, lock_type: str = "Lock", **options: Any) -> list[Any]:
    return [actors.lock(lock_type, name=name, **options) for name in "ab"]


def run_with_block(actors: Actors, manager: Any, body: Any = lambda: None) -> None:
    """Run a ``with`` statement in a new thread or task."""

    def in_thread() -> None:
        with manager:
            body()

    async def in_task() -> None:
        async with manager:
            body()

    actors.new().do(in_thread if actors.api == "threads" else in_task)


@pytest.mark.parametrize("lock_type", ["Lock", "ReentrantLock"])
def test_multi_lock_does_not_wait_for_non_blocking_members(actors: Actors, lock_type: str) -> None:
    holder, held_lock = actors.new(), actors.lock(lock_type, name="b")
    holder.do(held_lock.acquire)
    multi_lock = make_multi_lock(actors, *make_two_locks(actors, lock_type, blocking=False))

    for lock in multi_lock, copy.copy(multi_lock):
        assert lock.blocking is False
        assert actors.new().start(lock.acquire).result(SLACK) is False
    for manager in multi_lock, multi_lock.transaction("data"):
        with pytest.raises(LockTimeout, match=r"lock b?'b', held by somebody else") as caught:
            run_with_block(actors, manager)
        assert caught.value.lock_name == "b"
        assert lock_type != "Lock" or str(os.getpid()) in str(caught.value)
    holder.do(held_lock.release)
    actors.free()


@pytest.mark.parametrize("mode", ["blocking", "blocking_timeout", "assigned", "call", "member"])
def test_multi_lock_waits_if_blocking_is_set_on_itself_or_the_contended_member(
    actors: Actors, mode: str
) -> None:
    holder, waiter, held_lock = actors.new(), actors.new(), actors.lock("Lock", name="b")
    holder.do(held_lock.acquire)
    options = {"blocking": {"blocking": True}, "blocking_timeout": {"blocking_timeout": 60}}.get(mode, {})
    multi_lock = make_multi_lock(actors, *make_two_locks(actors, blocking=False), **options)
    if mode == "assigned":
        multi_lock.blocking = True
    if mode == "member":
        multi_lock.locks[1].blocking = True

    waiting = waiter.start(lambda: multi_lock.acquire(blocking=True if mode == "call" else None))
    eventually(lambda: "not waited" not in multi_lock.locks[1].waiting.reason)
    holder.do(held_lock.release)
    assert waiting.result(5 * SLACK)
    waiter.do(multi_lock.release)


@pytest.mark.parametrize("lock_type", ["Lock", "ReentrantLock"])
def test_release_error_is_logged_only_if_all_members_disable_raising(
    actors: Actors, lock_type: str, caplog: pytest.LogCaptureFixture
) -> None:
    multi_lock = make_multi_lock(actors, *make_two_locks(actors, lock_type, raise_on_release_error=False))
    run_with_block(actors, multi_lock, lambda: actors.ask("DEL", "b"))
    assert "the locks 'a', 'b' were not released cleanly" in caplog.text

    multi_lock.locks[1].raise_on_release_error = True
    with pytest.raises(LockLost):
        run_with_block(actors, multi_lock, lambda: actors.ask("DEL", "b"))
    assert "raise_on_release_error=False has no effect" in caplog.text


@pytest.mark.parametrize("name", ["a", "b"])
def test_confirm_release_applies_per_member(actors: Actors, name: str) -> None:
    reasons: list[str] = []
    options = {"confirm_release": False, "on_lost": lambda lease, reason: reasons.append(reason)}
    multi_lock = make_multi_lock(
        actors, *(actors.lock("Lock", name=one, **options if one == name else {}) for one in "ab")
    )
    run_with_block(actors, multi_lock, lambda: actors.ask("DEL", name))
    eventually(lambda: reasons)
    actors.free()


def test_transaction_warns_if_members_differ_in_node_timeout(
    actors: Actors, caplog: pytest.LogCaptureFixture
) -> None:
    first, second = make_two_locks(actors)
    make_multi_lock(actors, first, second).transaction("data")
    assert "node_timeout" not in caplog.text

    make_multi_lock(actors, first, type(second)(actors.server.url, "b", node_timeout=9)).transaction("data")
    assert "differ in node_timeout" in caplog.text
