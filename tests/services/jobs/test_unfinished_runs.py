"""A run of an idempotent function that neither returns nor raises is not repeated."""

import asyncio
import os
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial

import pytest

import redbolt
import redbolt.asyncio
from redbolt import LockLost, LockTimeout, NodesUnavailable, ResultUnavailable
from redbolt._services.idempotent import notes
from tests.support import old_release
from tests.support.clients import eventually, raw
from tests.support.event_loops import run
from tests.support.requests import InBackground, fast_forward
from tests.support.script_editor import ScriptEditor

LOCK_KEY = "pay:17"
RECORD_KEY = "redbolt_result:{pay:17}"
NOTE_KEY = "redbolt_commit:{pay:17}:keep"


@pytest.fixture
def decorator(engine_kind, valkey):
    return partial(redbolt.idempotent, client=valkey.url, name="pay:{order_id}", engine=engine_kind)


@pytest.fixture(autouse=True)
def _no_recheck(monkeypatch):
    monkeypatch.setattr(notes, "_RECHECK_NS", 0)


def assert_unfinished(pay):
    with pytest.raises(
        ResultUnavailable, match=r"the run by process \d+ on .* has not finished.*redbolt who"
    ):
        pay()


def fail_with(error):
    def body(_):
        raise error

    return body


def in_thread(call):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(call).result()


# ---- runs that do not end ----


@pytest.mark.slow
@pytest.mark.gate
def test_killed_process_is_not_followed_by_a_second_run(make_idempotent, valkey):
    code = f"import os, redbolt; redbolt.idempotent({valkey.url!r}, 'pay:17')(os.kill)(os.getpid(), 9)"
    assert subprocess.run([sys.executable, "-c", code]).returncode == -9
    assert raw(valkey, "PEXPIRE", LOCK_KEY, 100)  # expire the killed process's lock early

    pay = make_idempotent()
    for _ in range(2):
        assert_unfinished(pay)
    assert 86_000 < raw(valkey, "TTL", NOTE_KEY) <= 86_400
    assert redbolt.forget_result(valkey.url, LOCK_KEY)
    assert pay() == 1


def raise_time_limit(number, frame):
    del number, frame
    raise TimeoutError


def exit_as_celery_does(number, frame):
    signal.signal(number, signal.SIG_DFL)
    sys.exit(-241)


@contextmanager
def handling(handler):
    previous = signal.signal(signal.SIGUSR1, handler)
    try:
        yield
    finally:
        signal.signal(signal.SIGUSR1, previous)


@pytest.mark.parametrize(
    "handler",
    [raise_time_limit, exit_as_celery_does, lambda *both: exit_as_celery_does(both[0], None)],
    ids=["time limit", "shutdown", "any arguments"],
)
def test_signal_is_not_followed_by_a_second_run(make_idempotent, handler):
    with handling(handler), pytest.raises((TimeoutError, SystemExit)):
        make_idempotent(lambda _: signal.raise_signal(signal.SIGUSR1))()

    assert_unfinished(make_idempotent())


@pytest.mark.parametrize(
    "error", [TimeoutError(), SystemExit(1), LockLost("another lock"), LockTimeout("one")]
)
def test_error_of_the_function_itself_leaves_nothing(make_idempotent, valkey, error):
    with pytest.raises(type(error), check=lambda raised: raised is error):
        make_idempotent(fail_with(error))()

    assert raw(valkey, "EXISTS", LOCK_KEY, RECORD_KEY, NOTE_KEY) == 0


def test_async_forget_result_deletes_the_note(decorator, valkey):
    with pytest.raises(KeyboardInterrupt):
        decorator(name=LOCK_KEY)(fail_with(KeyboardInterrupt()))(17)

    async def main():
        assert await redbolt.asyncio.forget_result(valkey.url, LOCK_KEY)
        await redbolt.asyncio.close()

    run(main)
    assert decorator(name=LOCK_KEY)(lambda: 0)() == 0


def test_run_that_outlasts_its_note_stores_its_result(make_idempotent, valkey):
    assert make_idempotent(lambda _: raw(valkey, "DEL", NOTE_KEY))() == make_idempotent()() == 1


# ---- a lost lease ----


def test_run_that_has_lost_its_lease_is_the_only_one_and_stores_its_result(make_idempotent, valkey):
    retry = make_idempotent()

    def body(_):
        raw(valkey, "DEL", LOCK_KEY)
        in_thread(lambda: assert_unfinished(retry))
        return "paid"

    assert make_idempotent(body)() == retry() == "paid"
    assert raw(valkey, "GET", NOTE_KEY) == b"86400000"


def test_run_that_was_forgotten_meanwhile_stores_nothing(make_idempotent, valkey):
    retry = make_idempotent()

    def body(_):
        raw(valkey, "DEL", LOCK_KEY, NOTE_KEY)
        assert in_thread(retry) == 1
        return "paid"

    with pytest.raises(LockLost, match="The function has run") as caught:
        make_idempotent(body)()
    assert (caught.value.result, retry()) == ("paid", 1)


def test_failure_after_a_lost_lease_allows_a_second_run(make_idempotent, valkey):
    with pytest.raises(ZeroDivisionError):
        make_idempotent(lambda _: raw(valkey, "DEL", LOCK_KEY) / 0)()

    eventually(lambda: not raw(valkey, "EXISTS", NOTE_KEY))
    assert make_idempotent()() == 1


@pytest.mark.filterwarnings("ignore:This process:DeprecationWarning")
def test_failure_of_a_forked_child_keeps_the_note(decorator, valkey):
    parent = os.getpid()

    @decorator(name=LOCK_KEY)
    def pay():
        if not (child := os.fork()):
            raise ValueError
        os.waitpid(child, 0)
        return raw(valkey, "EXISTS", NOTE_KEY)

    try:
        assert pay() == 1
    finally:
        if os.getpid() != parent:
            redbolt.close()
            os._exit(0)


# ---- calls whose function has not begun ----


def test_caller_that_finds_the_lock_held_writes_no_note(make_idempotent, valkey):
    raw(valkey, "SET", LOCK_KEY, "other")
    with pytest.raises(LockTimeout):
        make_idempotent(blocking=False)()

    assert not raw(valkey, "EXISTS", NOTE_KEY)


def test_acquire_without_a_reply_leaves_no_note(decorator, proxy, valkey, clock):
    pay = decorator(client=proxy.url, blocking=False, node_timeout=5)(lambda order_id: "paid")
    pay(1)
    proxy.drop_reply("SET")
    calling = InBackground(lambda: pay(17))
    eventually(lambda: raw(valkey, "EXISTS", NOTE_KEY))
    proxy.refuse()
    proxy.reset_connections()

    with pytest.raises(NodesUnavailable):
        fast_forward(clock, calling.result)
    proxy.clear_faults()
    eventually(lambda: not raw(valkey, "EXISTS", NOTE_KEY, LOCK_KEY))


@pytest.mark.slow
def test_caller_that_retries_its_acquire_does_not_keep_its_note(decorator, proxy, valkey):
    pay = decorator(client=proxy.url)(lambda order_id: "paid")
    pay(1)
    proxy.drop_reply("SET")
    calling = InBackground(lambda: pay(17))
    eventually(lambda: raw(valkey, "EXISTS", NOTE_KEY))
    raw(valkey, "SET", LOCK_KEY, "other")  # so that it goes on waiting

    eventually(lambda: not raw(valkey, "EXISTS", NOTE_KEY), 20)
    proxy.reset_connections()
    raw(valkey, "DEL", LOCK_KEY)
    assert calling.result(30) == "paid"


def test_task_that_is_cancelled_in_its_acquire_leaves_no_note(decorator, proxy, valkey):
    @decorator(client=proxy.url, node_timeout=20)
    async def pay(order_id):
        return "paid"

    async def main():
        await pay(1)
        proxy.drop_reply("SET")
        task = asyncio.create_task(pay(17))
        await asyncio.to_thread(eventually, lambda: raw(valkey, "EXISTS", NOTE_KEY))
        task.cancel()
        await asyncio.wait([task])
        await asyncio.to_thread(eventually, lambda: not raw(valkey, "EXISTS", NOTE_KEY, LOCK_KEY))
        await redbolt.asyncio.close()

    run(main)


def test_note_that_is_about_to_be_deleted_fails_no_call(make_idempotent, valkey, monkeypatch):
    """It belongs to an attempt that was undone."""
    raw(valkey, "SET", NOTE_KEY, "running:60000:other")
    sleep = notes.Sleep
    monkeypatch.setattr(notes, "_RECHECK_NS", 60 * 10**9)
    monkeypatch.setattr(notes, "Sleep", lambda _: raw(valkey, "DEL", NOTE_KEY) and sleep(0))

    assert make_idempotent()() == 1


def test_note_that_misses_the_acquire_is_sent_again(make_idempotent, valkey):
    """A proxy with several connections to its server can run the script before the SET."""
    is_first = rb"redis.call('incr', 'attempts') == 1 or \g<0>"
    with ScriptEditor(
        valkey, rb"redis.call\('get', KEYS\[1\]\) ~= ARGV\[1\] then\s+return .*LOST", is_first
    ) as front:
        pay = make_idempotent(lambda _: raw(valkey, "EXISTS", NOTE_KEY), client=front.url)
        assert pay() == 1
    assert raw(valkey, "GET", "attempts") == b"2"


# ---- fail_on_data_loss=False ----


@pytest.mark.parametrize("error", [KeyboardInterrupt(), SystemExit(0)])
def test_opt_out_runs_again(decorator, valkey, error):
    decorate = decorator(name=LOCK_KEY, fail_on_data_loss=False)
    with pytest.raises(type(error)):
        decorate(fail_with(error))(17)

    assert raw(valkey, "EXISTS", RECORD_KEY, NOTE_KEY) == 0
    assert decorate(lambda: 0)() == 0


def test_opt_out_ignores_the_note_of_another_caller(decorator, make_idempotent):
    with pytest.raises(KeyboardInterrupt):
        decorator(name=LOCK_KEY)(fail_with(KeyboardInterrupt()))(17)

    assert make_idempotent(fail_on_data_loss=False)() == make_idempotent()() == 1


# ---- the last release ----


@pytest.mark.optional
@pytest.mark.slow
def test_worker_of_the_last_release_ignores_a_note_and_replaces_it(decorator, valkey):
    with pytest.raises(KeyboardInterrupt):
        decorator(name=LOCK_KEY)(fail_with(KeyboardInterrupt()))(17)
    program = "import redbolt, sys; print(redbolt.idempotent(sys.argv[1], 'pay:17')(lambda: 'old')())"

    assert old_release.run("-c", program, valkey.url) == b"old\n"
    assert decorator(name=LOCK_KEY)(lambda: 0)() == "old"
