"""Ownership, jobs, events and the CLI behave on ZooKeeper as they do on Redis."""

import asyncio
import json
import queue
import subprocess
import sys
import threading
import time
import uuid
from functools import partial

import pytest
from click.testing import CliRunner

import redbolt
import redbolt.asyncio
from redbolt import LockError, LockLost, zookeeper
from redbolt._base.log import warn_once
from redbolt._cli.commands import cli
from tests.support.clients import eventually

pytestmark = pytest.mark.peers


@pytest.fixture
def url(zookeepers):
    yield f"{zookeepers.url}/{uuid.uuid4().hex}"
    zookeeper.close()


def run_cli(url, *arguments):
    result = CliRunner().invoke(cli, [*arguments, "--node", url, "--json"], catch_exceptions=False)
    return result.exit_code, [json.loads(line) for line in result.stdout.splitlines()]


def test_a_reentrant_lock_counts_holds_through_any_object(callers):
    locks, one, two = [callers.lock("ReentrantLock") for _ in range(2)], callers.new(), callers.new()
    assert all(one.do(lock.acquire) for lock in locks)
    assert two.do(lambda: locks[0].hold_count) == 0
    for left, lock in zip((1, 0), locks, strict=True):
        assert not two.do(lambda: locks[0].acquire(blocking=False))
        assert one.do(lambda: [each.hold_count for each in locks]) == [left + 1] * 2
        one.do(lock.release)
    assert one.do(lambda: locks[0].hold_count) == 0
    assert not two.do(locks[0].locked)


def test_writer_may_also_read_but_upgrading_a_read_lock_raises(callers):
    lock, one, two = callers.lock("ReadWriteLock"), callers.new(), callers.new()
    assert one.do(lock.write.acquire)
    assert one.do(lock.read.acquire)
    one.do(lock.write.release)
    assert not two.do(callers.lock(blocking=False).acquire)
    with pytest.raises(LockError, match="wait for itself"):
        one.do(lock.write.acquire)
    one.do(lock.read.release)
    assert not two.do(lock.write.locked)


def test_lock_excludes_a_read_write_lock_but_not_a_semaphore_with_the_same_name(url):
    rw_lock = zookeeper.ReadWriteLock(url, "name", blocking=False)
    with zookeeper.Lock(url, "name"), zookeeper.Semaphore(url, "name", 1):
        assert not rw_lock.read.acquire()
        assert not rw_lock.write.acquire()


def test_lock_belongs_to_the_calling_task_even_under_gather(url):
    async def main():
        servers = redbolt.asyncio.connect(url)
        for lock in servers.lock("a"), servers.multi_lock("a", "b"):
            await asyncio.gather(lock.acquire())
            assert lock.held
            await asyncio.gather(lock.release())
            assert not await lock.locked()

    asyncio.run(main())


def test_exceeding_max_hold_frees_the_lock_and_calls_on_lost(callers):
    reasons = queue.SimpleQueue()
    lock, one = callers.lock(max_hold=0.1, on_lost=lambda claim, reason: reasons.put(reason)), callers.new()
    assert one.do(lock.acquire)
    assert "max_hold" in reasons.get(timeout=10)
    assert callers.new().do(callers.lock(blocking_timeout=10).acquire)
    with pytest.raises(LockLost):
        one.do(lock.release)


@pytest.mark.gate
def test_a_normal_exit_frees_the_lock(url):
    code = f"import redbolt; assert redbolt.connect({url!r}).lock('job').acquire()"
    subprocess.run([sys.executable, "-c", code], check=True, timeout=60)
    assert not zookeeper.Lock(url, "job").locked()


def test_watchers_and_parent_znodes_stay_bounded(url, admin_client):
    with zookeeper.Lock(url, "job") as lock:
        for _ in range(10):
            assert not zookeeper.Lock(url, "job").acquire(blocking_timeout=0.03)
        assert sum(map(len, lock._shared_session._client._data_watchers.values())) <= 2
    for number in range(70):
        with zookeeper.Lock(url, f"order:{number}"):
            pass
    assert len(admin_client.get_children(lock._folder.removesuffix("/job"))) == 64


def test_once_records_only_a_successful_run(url):
    async def in_task():
        return "ran"

    once = redbolt.once(url, "report", "1h", at_most=20, otherwise="skipped")
    with pytest.raises(ZeroDivisionError):
        once(lambda: 1 / 0)()
    assert asyncio.run(once(in_task)()) == "ran"
    assert once(lambda: "ran")() == "skipped"
    often = redbolt.once(url, "often", 0.2)(lambda: True)
    assert often()
    eventually(often)


def test_a_cron_job_is_run_shown_and_reset(url):
    async def in_task():
        return "ran"

    once = redbolt.once(lambda: url, "report", cron="@yearly", tz="Asia/Shanghai")
    job = once(lambda: "ran")
    assert run_cli(url, "reset", "report")[0] == 1
    with pytest.raises(ZeroDivisionError):
        once(lambda: 1 / 0)()
    assert [asyncio.run(once(in_task)()), job()] == ["ran", None]
    [row] = run_cli(url, "who", "report")[1]
    assert row["last_run"] < row["rests_until"] < row["next_run"]
    assert row["next_run"].endswith("-12-31T16:00:00Z")
    assert run_cli(url, "reset", "report")[0] == 0
    assert [job(), job()] == ["ran", None]


def test_cron_job_survives_a_stall_and_logs_an_off_schedule_call(zookeepers, url, caplog):
    job = redbolt.once(url, "report", cron=f"0 {(time.gmtime().tm_hour + 12) % 24} * * *", tz="UTC")(
        lambda: "ran"
    )
    zookeepers.pause()
    # The stall outlasts the first attempt, which times out after a second.
    threading.Timer(1.5, zookeepers.resume).start()
    assert job() == "ran"
    assert "job 'report' was called at" in caplog.text


def test_leadership_moves_after_a_loss_and_after_close(url):
    changes = []

    async def main():
        with redbolt.leader(url, "lead", changes.append) as first:
            assert first.wait(10)
            async with redbolt.asyncio.leader(url, "lead") as second:
                while not run_cli(url, "who", "lead")[1][0]["waiting"]:
                    assert not await second.wait(0.05)
                assert run_cli(url, "unlock", "lead", "--yes")[0] == 0
                assert await second.wait(10)
                eventually(lambda: changes == [True, False])
            assert first.wait(10)

    asyncio.run(main())


def test_observer_gets_acquired_refused_released_and_lost_events(url):
    events = []
    stop = redbolt.observe(events.append)
    try:
        with zookeeper.Lock(url, "job"):
            assert redbolt.locked(url, "job", busy="skip")(lambda: "ran")() is None
        with pytest.raises(LockLost), zookeeper.Lock(url, "job"):
            run_cli(url, "unlock", "job", "--yes")
    finally:
        stop()
    assert [event.what for event in events] == ["acquired", "refused", "released", "acquired", "lost"]


def test_cli_ls_who_doctor_and_run_work_on_zookeeper(url):
    def run(*options):
        arguments = [
            "run",
            "a/b.c",
            "--node",
            url,
            *options,
            "--",
            "sh",
            "-c",
            "sleep 0.3; echo $REDBOLT_FENCE",
        ]
        return subprocess.run([sys.executable, "-m", "redbolt", *arguments], capture_output=True, timeout=60)

    with zookeeper.Lock(url, "a/b.c") as lock:
        fence = lock.fence
        assert [row["name"] for row in run_cli(url, "ls", "a*")[1]] == ["a/b.c"]
        assert run_cli(url, "ls", "b*") == (0, [])
        assert run("--no-wait").returncode == 75
    assert run_cli(url, "who", "a/b.c")[0] == 1
    assert run_cli(url, "doctor")[0] == 0
    assert int(run("--every", "1h").stdout) > fence
    again = run("--every", "1h")
    assert (again.returncode, again.stdout) == (0, b"")


@pytest.mark.parametrize(("tasks", "warnings"), [(1, 0), (3, 1)])
def test_sync_reentrant_lock_warns_if_several_tasks_share_it(url, caplog, tasks, warnings):
    async def request():
        with zookeeper.ReentrantLock(url, "name"), zookeeper.ReentrantLock(url, "name", timeout=7):
            await asyncio.sleep(0)

    async def main():
        await asyncio.gather(*[request() for _ in range(tasks)])

    warn_once.cache_clear()
    asyncio.run(main())
    assert sum("redbolt.asyncio" in text for text in caplog.messages) == warnings


def test_connect_result_works_as_a_client_and_has_the_decorators(url):
    servers = redbolt.connect(url, prefix="shop:")
    is_locked = zookeeper.Lock(url, "shop:a").locked
    with zookeeper.Lock(servers, "a"):
        assert is_locked()
    assert servers.locked("a")(is_locked)()
    assert [servers.once("a", "1h")(is_locked)() for _ in range(2)] == [True, None]
    with servers.leader("a") as me:
        assert me.wait(30)
        assert is_locked()


def test_semaphore_ownership_errors_suggest_a_working_alternative(callers):
    semaphore, producer, worker = callers.lock("Semaphore", 3), callers.new(), callers.new()
    assert producer.do(semaphore.acquire)
    with pytest.raises(LockError, match="create the semaphore with thread_local=False"):
        producer.do(semaphore.acquire)
    with pytest.raises(LockError, match="create the semaphore with thread_local=False"):
        worker.do(semaphore.release)
    producer.do(semaphore.release)

    shared = callers.lock("Semaphore", 3, thread_local=False)
    assert all(producer.do(shared.acquire) for _ in range(3))
    for free in (1, 2, 3):
        worker.do(shared.release)
        assert worker.do(semaphore.available) == free


def test_not_owned_error_suggests_thread_local_only_where_it_works(callers):
    holder, other = callers.new(), callers.new()
    with pytest.raises(LockError, match="thread_local=False"):
        other.do(callers.lock().release)
    with pytest.raises(LockError, match=r"not held by this \w+$"):
        other.do(callers.lock("ReentrantLock").release)

    lock = callers.lock(thread_local=False)
    assert holder.do(lock.acquire)
    other.do(lock.release)
    assert not other.do(lock.locked)


def test_timeout_argument_of_acquire_raises_and_suggests_blocking_timeout(callers):
    caller = callers.new()
    for lock in callers.lock(), callers.module.MultiLock(callers.lock()):
        with pytest.raises(TypeError, match=r"^acquire\(\) got .* 'timeout': .*blocking_timeout="):
            caller.do(partial(lock.acquire, timeout=1))
        assert caller.do(partial(lock.acquire, blocking_timeout=5))
        caller.do(lock.release)
