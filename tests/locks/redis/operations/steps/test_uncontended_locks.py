"""The acquire and release steps of an uncontended lock, in Python and in Cython."""

import asyncio
import contextvars
import copy
import json
import os
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from unittest import mock

import pytest

import redbolt
from redbolt import LockLost, LockNotOwned, ReleaseUnconfirmed
from tests.locks.redis.types.test_interrupts import Interrupt, run_with_interrupt
from tests.support.clients import eventually, raw
from tests.support.deployments import release_with_retry
from tests.support.programs import finish, program
from tests.support.proxy import FaultProxy
from tests.support.requests import InBackground


@pytest.fixture
def name(request):
    """Return a lock name unique to this test, so that no queue state remains from earlier tests."""
    return request.node.name


def expect_no_keys(node, name):
    eventually(lambda: not [key for key in raw(node, "KEYS", "*") if key.startswith(name.encode())])


def test_held_and_left_reflect_the_lease_only_inside_the_block(caller, lock_type, valkey, name):
    lock = getattr(caller.api, lock_type)(valkey.url, name)
    held, left = caller.run_in_block(lock, lambda: (lock.held, lock.left()))
    assert held
    assert 15 < left < 30
    assert (lock.held, lock.left()) == (False, 0)
    expect_no_keys(valkey, name)


def test_other_thread_does_not_hold_the_lock_even_with_a_copied_context(caller, valkey, name):
    lock = caller.api.Lock(valkey.url, name)

    def elsewhere():
        return InBackground(partial(contextvars.copy_context().run, lambda: lock.held)).result()

    assert caller.run_in_block(lock, lambda: (elsewhere(), lock.held)) == (False, True)


def test_other_context_in_the_same_thread_does_not_hold_the_lock(valkey, name):
    with redbolt.Lock(valkey.url, name) as lock:
        assert not contextvars.Context().run(lambda: lock.held)


def test_uncontended_lease_is_renewed(caller, lock_type, valkey, name, clock):
    lock = getattr(caller.api, lock_type)(valkey.url, name)

    def body():
        raw(valkey, "PEXPIRE", name, 15_000)
        clock(11)
        eventually(lambda: raw(valkey, "PTTL", name) > 15_000)

    caller.run_in_block(lock, body)
    expect_no_keys(valkey, name)


def test_replaced_key_raises_lock_lost_and_is_not_deleted(caller, valkey, name):
    with pytest.raises(LockLost):
        caller.run_in_block(caller.api.Lock(valkey.url, name), lambda: raw(valkey, "SET", name, "theirs"))
    assert raw(valkey, "GET", name) == b"theirs"


@pytest.mark.every_case
@pytest.mark.parametrize("timeout", [None, 30])
def test_an_expired_lease_is_reported_although_the_key_is_there(caller, valkey, name, clock, timeout):
    with pytest.raises(LockLost):
        caller.run_in_block(caller.api.Lock(valkey.url, name, timeout), lambda: clock(31))
    expect_no_keys(valkey, name)


@pytest.mark.parametrize("timeout", [None, 30])
def test_an_expired_lease_is_not_held(caller, valkey, name, clock, timeout):
    lock = caller.api.Lock(valkey.url, name, timeout, raise_on_release_error=False)
    assert caller.run_in_block(lock, lambda: (clock(31), lock.held))[1] is False


def test_release_with_a_lost_reply_can_be_retried(lock_type, valkey, name):
    with FaultProxy(valkey) as proxy:
        with pytest.raises(ReleaseUnconfirmed), getattr(redbolt, lock_type)(proxy.url, name) as lock:
            proxy.drop_reply(then="reset")
            proxy.refuse()  # otherwise the release itself would try again, and succeed
        assert not lock.held
        proxy.accept()
        release_with_retry(lock)
        expect_no_keys(valkey, name)


@pytest.mark.timing
def test_an_unanswered_release_is_reported(caller, lock_type, valkey, name):
    with FaultProxy(valkey) as proxy:
        with pytest.raises(ReleaseUnconfirmed):
            caller.run_in_block(getattr(caller.api, lock_type)(proxy.url, name, node_timeout=0.2), proxy.hold)
        proxy.clear_faults()
        caller.wait(expect_no_keys, valkey, name)


@pytest.mark.parametrize("shared", [False, True], ids=["own objects", "one object"])
@pytest.mark.heavy
def test_mutual_exclusion_holds_when_callers_race_with_block_entry_and_exit(
    caller, lock_type, valkey, name, shared
):
    locks = [
        getattr(caller.api, lock_type)(valkey.url, f"{name}:{i}", blocking_timeout=20) for i in range(100)
    ]
    start, occupied = threading.Barrier(3, timeout=25), threading.Lock()

    def body():
        assert occupied.acquire(blocking=False)
        time.sleep(0)
        occupied.release()

    def compete(caller):
        for lock in locks:
            if not shared or type(lock) is not getattr(caller.api, lock_type):
                lock = getattr(caller.api, lock_type)(valkey.url, lock.name, blocking_timeout=20)
            start.wait()
            caller.run_in_block(lock, body)

    def read_lease():
        for lock in locks:
            start.wait()
            time.sleep(0)
            assert lock.lease is None

    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        with ThreadPoolExecutor(2) as pool:
            others = pool.submit(compete, type(caller)(None)), pool.submit(read_lease)
            compete(caller)
            for other in others:
                other.result()
    finally:
        sys.setswitchinterval(interval)
    expect_no_keys(valkey, name)


def test_a_reentrant_lock_is_entered_again_through_another_object(valkey, name):
    with redbolt.ReentrantLock(valkey.url, name):
        with redbolt.ReentrantLock(valkey.url, name, blocking=False):
            pass
        assert raw(valkey, "EXISTS", name)
    expect_no_keys(valkey, name)


def test_a_reentrant_hold_outlives_its_lock_object(valkey, name):
    redbolt.ReentrantLock(valkey.url, name).__enter__()
    redbolt.ReentrantLock(valkey.url, name).__exit__(None, None, None)
    expect_no_keys(valkey, name)


@pytest.mark.parametrize("step", ["enter", "exit"])
@pytest.mark.heavy
def test_block_entry_or_exit_interrupted_at_any_instruction_leaves_no_key(lock_type, valkey, name, step):
    def prepare(number):
        lock = getattr(redbolt, lock_type)(valkey.url, f"{name}:{number}")
        if step == "enter":
            return lock, lock.__enter__
        lock.__enter__()
        return lock, partial(lock.__exit__, None, None, None)

    for number in (-2, -1):  # the first run also fills caches and loads scripts
        lock, operation = prepare(number)
        with Interrupt() as dry_run:
            operation()
        if step != "exit":
            lock.__exit__(None, None, None)
    assert dry_run.seen
    for number, at in enumerate(dry_run.seen):
        lock, operation = prepare(number)
        was_interrupted = run_with_interrupt(at, operation)
        if step == "exit":
            with suppress(LockNotOwned):
                lock.release()
        elif not was_interrupted:
            assert lock.held, at
            lock.__exit__(None, None, None)
        assert lock.lease is None, at
    expect_no_keys(valkey, name)


@pytest.mark.parametrize("step", ["enter", "body", "exit"])
def test_task_cancelled_in_a_with_block_leaves_no_key(lock_type, valkey, name, step):
    async def work(key, at):
        def reach(phase):
            if phase == at:
                asyncio.current_task().cancel()

        reach("enter")
        async with getattr(redbolt.asyncio, lock_type)(valkey.url, key):
            reach("body")
            await asyncio.sleep(0)
            reach("exit")

    async def main():
        await work("first", None)
        with pytest.raises(asyncio.CancelledError):
            await asyncio.create_task(work(name, step))
        await work("last", None)  # this round trip also reads the cancelled request's replies
        await asyncio.to_thread(expect_no_keys, valkey, name)

    asyncio.run(main())


@pytest.mark.slow
@pytest.mark.parametrize("scenario", ["fork", "greenlets"])
def test_forked_child_or_other_greenlet_neither_holds_nor_releases_the_lock(
    lock_type, valkey, scenario, monkeypatch
):
    if scenario == "greenlets":
        monkeypatch.delenv("REDBOLT_ENGINE")  # monkey-patching makes new locks switch engines
    with program(
        "open_blocks", scenario, ["-Wignore::DeprecationWarning"], url=valkey.url, lock_type=lock_type
    ) as process:
        assert json.loads(finish(process)) == {
            "other holds": False,
            "owned": True,
        }
    expect_no_keys(valkey, "name")


@pytest.mark.parametrize("method", ["acquire", "release"])
@pytest.mark.parametrize("where", ["class", "object"])
def test_with_block_calls_acquire_or_release_patched_after_first_use(valkey, name, method, where):
    class Derived(redbolt.Lock):
        pass

    with Derived(valkey.url, name) as lock:
        assert lock.held
    target = Derived if where == "class" else lock
    with mock.patch.object(target, method, mock.Mock(wraps=getattr(lock, method))) as spy, lock:
        assert spy.called == (method == "acquire")
    spy.assert_called_once_with()


def test_holder_of_an_uncontended_lock_has_pid_call_site_and_caller(caller, valkey, name):
    holder = caller.run_in_block(caller.api.Lock(valkey.url, name), redbolt.Lock(valkey.url, name).holder)
    assert holder.pid == os.getpid()
    assert holder.place.startswith("conftest.py:")
    assert holder.caller.startswith("Task-" if caller.runner else "MainThread")


def test_copying_a_lock_inside_its_block_raises_type_error(caller, valkey, name):
    lock = caller.api.Lock(valkey.url, name)
    with pytest.raises(TypeError, match="is held"):
        caller.run_in_block(lock, lambda: copy.copy(lock))
    expect_no_keys(valkey, name)


@pytest.mark.heavy
def test_token_label_tracks_the_call_site_and_thread_name(valkey, engine_kind, monkeypatch):
    def label(lock):
        return lock.lease.token.split(b":")[-3:]

    # Use more call sites than the native engine caches.
    code = compile("with make() as lock: found.append(label(lock))\n" * 600, "shop.py", "exec")
    make = partial(redbolt.Lock, valkey.url, "labelled", engine=engine_kind)
    for name in ("before", "after"):
        monkeypatch.setattr(threading.current_thread(), "name", name)
        found = []
        exec(code, {"make": make, "found": found, "label": label})
        assert found == [[name.encode(), b"shop.py", b"%d" % line] for line in range(1, 601)]
