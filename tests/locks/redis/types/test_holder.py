"""`lock.holder()`: who holds a lock, also on another machine."""

from __future__ import annotations

import os
import socket
import time

import pytest

import redbolt
from redbolt import LockTimeout
from redbolt._base.tokens import new_token, read_label
from redbolt.local import LocalNode, LocalNodes
from tests.support.actors import Actors, actors_on_each_server
from tests.support.clients import SLACK, eventually, raw

actors = actors_on_each_server


def host() -> str:
    """Return the host name as a token's label stores it: the last 40 characters."""
    return socket.gethostname()[-40:]


def test_holder_reports_host_process_call_site_and_remaining_time(actors: Actors) -> None:
    lock, one, two = actors.lock("Lock"), actors.new(), actors.new()
    assert two.do(lock.holder) is None
    one.do(lock.acquire)
    for _ in range(2):  # after a direct acquire, and after a hand-off
        holder = two.do(lock.holder)
        assert (holder.host, holder.pid) == (host(), os.getpid())
        assert holder.caller
        assert holder.place.partition(":")[0].endswith(".py")
        assert abs(holder.since.timestamp() - time.time()) < 5 * SLACK
        assert 8 < holder.left <= 10
        assert holder.token == actors.ask("GET", "name")
        assert f"process {os.getpid()} on {host()}" in str(holder)
        waiting = two.start(lock.acquire)
        eventually(lambda: lock._wait_queue.waiters)
        one.do(lock.release)
        assert waiting.result(5 * SLACK)
        one, two = two, one
    one.do(lock.release)


@pytest.mark.parametrize("lock_type", ["ReentrantLock", "FairLock", "FencedLock"])
def test_holder_reports_host_and_pid_for_redisson_layouts(actors: Actors, lock_type: str) -> None:
    lock, one, two = actors.lock(lock_type), actors.new(), actors.new()
    one.do(lock.acquire)
    holder = two.do(lock.holder)
    assert (holder.host, holder.pid, holder.since) == (host(), os.getpid(), None)
    one.do(lock.release)
    assert two.do(lock.holder) is None


def test_holder_reports_both_readers_and_writers(engine_kind: str, valkey: LocalNode) -> None:
    lock = redbolt.ReadWriteLock(valkey.url, "name", 10, engine=engine_kind)
    for side in (lock.read, lock.write):
        with side:
            assert lock.read.holder().pid == os.getpid()  # type: ignore[union-attr]


def test_holder_reports_only_the_token_for_another_librarys_lock(actors: Actors) -> None:
    lock, actor = actors.lock("Lock"), actors.new()
    actors.ask("SET", "name", "somebody's\ntoken")
    holder = actor.do(lock.holder)
    assert (holder.token, holder.host, holder.left) == (b"somebody's\ntoken", None, None)
    assert str(holder) == '"somebody\'s\\ntoken", never expires'


@pytest.mark.parametrize(("mine", "other"), [("Lock", "ReentrantLock"), ("ReentrantLock", "Lock")])
def test_holder_reports_a_key_held_by_another_lock_type(actors: Actors, mine: str, other: str) -> None:
    lock, other_lock, one, two = actors.lock(mine), actors.lock(other), actors.new(), actors.new()
    one.do(other_lock.acquire)
    holder = two.do(lock.holder)
    assert (holder.token, holder.host, holder.place) == (b"", None, None)
    assert 8 < holder.left <= 10
    assert "another type" in str(holder)
    one.do(other_lock.release)
    assert two.do(lock.holder) is None


def test_holder_ignores_a_stale_token_on_a_minority(engine_kind: str, valkeys: LocalNodes) -> None:
    urls = [node.url for node in valkeys]
    lock = redbolt.RedLock(urls, "name", 10, engine=engine_kind, node_timeout=2)
    with lock:
        raw(valkeys[0], "SET", "name", "left behind")
        assert lock.holder().pid == os.getpid()  # type: ignore[union-attr]


def test_a_timeout_names_the_holder(actors: Actors) -> None:
    lock, one, two = actors.lock("Lock", blocking_timeout=0.01), actors.new(), actors.new()
    one.do(lock.acquire)

    async def in_task() -> None:
        async with lock:
            pass

    def in_thread() -> None:
        with lock:
            pass

    with pytest.raises(LockTimeout, match=rf"held by somebody else: process {os.getpid()} on "):
        two.do(in_task if actors.api == "tasks" else in_thread)
    one.do(lock.release)


def test_holder_reports_the_childs_pid_after_a_fork(engine_kind: str, valkey: LocalNode) -> None:
    lock = redbolt.Lock(valkey.url, "name", 10, engine=engine_kind)
    with lock:
        pass
    child = os.fork()
    if child == 0:
        try:
            lock.acquire()
        finally:
            os._exit(0)
    os.waitpid(child, 0)
    assert lock.holder().pid == child  # type: ignore[union-attr]


def test_semaphore_holder_raises_type_error(engine_kind: str, valkey: LocalNode) -> None:
    with pytest.raises(TypeError, match="do not record who holds"):
        redbolt.Semaphore(valkey.url, "name", 3, engine=engine_kind).holder()


def test_token_label_parses_into_caller_and_call_site() -> None:
    """The label can be parsed whatever the thread or the file is called."""
    assert read_label(new_token(b":a:b.py:5"))[3:] == ("a", "b.py:5")  # type: ignore[index]
    assert read_label(b"x" * 32) is None


def test_each_token_has_the_second_in_which_it_was_created(monkeypatch: pytest.MonkeyPatch) -> None:
    for now in (1000.1, 1000.9, 1001.0, 999.5):
        with monkeypatch.context() as patch:
            patch.setattr(time, "time", lambda now=now: now)
            label = read_label(new_token(b":a:b.py:5"))
        assert label is not None
        assert label.since == int(now)
