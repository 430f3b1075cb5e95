"""SQL lock behaviour beyond the conformance suite: names, permissions, faults and waiting."""

import asyncio
import os
import pickle
import re
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Event

import pytest
from click.testing import CliRunner

import redbolt
import redbolt.asyncio.sql
from redbolt import LockLost, NodesUnavailable, ReleaseUnconfirmed, SetupError, admin
from redbolt._cli.commands import cli
from redbolt._locks.sql import database as databases
from redbolt._locks.sql import row
from redbolt.sql import Lock
from tests.support.clients import eventually
from tests.support.timing_checks import timing_check

MANUAL = (Path(__file__).parents[3] / "docs/sql.md").read_text()


def other_process_url(database, number=1):
    """Return a URL whose locks have their own connections and queues, as in another process."""
    option = "application_name" if database.kind == "postgresql" else "program_name"
    return f"{database.url}?{option}=process{number}"


def next_waiters(database):
    return database.admin(f"SELECT heir FROM redbolt_locks WHERE heir_until > {database.now} * 1000000")


@pytest.mark.parametrize(
    ("url", "shown"),
    [
        ("postgres://u:p%40ss@db.invalid:6432/shop?sslmode=require", "postgresql://db.invalid:6432/shop"),
        (" PostgreSQL+asyncpg://u:pass@a.invalid,b.invalid/shop\n", "postgresql://a.invalid,b.invalid/shop"),
        ("postgresql:///shop?host=/nowhere&user=me@pass", "postgresql:///nowhere/shop"),
        ("mariadb+pymysql://u:pass@db.invalid/shop?ssl-mode=REQUIRED", "mysql://db.invalid:3306/shop"),
    ],
)
def test_common_url_formats_are_parsed_and_survive_pickling(url, shown):
    lock = pickle.loads(pickle.dumps(redbolt.connect(url, prefix="shop:").lock("job")))
    assert (repr(lock), lock._server_key) == (f"<Lock 'job' on {shown}>", b"shop:job")


@pytest.mark.parametrize(
    ("call", "error", "message"),
    [
        (lambda: Lock("postgresql://u:hunter@2@db.invalid/shop", "a"), ValueError, "write @ as %40"),
        (lambda: Lock("mysql://u:hunter/2@db.invalid/shop", "a"), ValueError, "/ as %2F"),
        (lambda: Lock("postgresql://u:hunter%2@db.invalid/shop", "a"), ValueError, "%25"),
        (lambda: Lock("postgresql://db.invalid/shop?pgbouncer=true", "a"), ValueError, "option 'pgbouncer'"),
        (lambda: Lock("mysql://db.invalid/shop?useSSL=true", "a"), ValueError, "option 'useSSL'"),
        (lambda: Lock("mysql://u:hunter@db.invalid:x/shop", "a"), ValueError, "port"),
        (lambda: Lock("sqlite:///shop", "a"), ValueError, "postgresql://"),
        (lambda: Lock(object(), "a"), TypeError, "a Django connection"),
        (lambda: Lock("mysql://db.invalid/shop", "a", renew=True), TypeError, "MySQL has no option renew"),
        (lambda: Lock("mysql://db.invalid/shop", "a").extend(1), TypeError, "renewed until its release"),
        (lambda: redbolt.connect("mysql://db.invalid/shop").semaphore("a", 2), TypeError, "is for Redis"),
        (lambda: redbolt.idempotent("mysql://db.invalid/shop", "a")(lambda: 1), TypeError, "Redis or Valkey"),
        (lambda: redbolt.Lock("mysql://u:hunter@db.invalid/shop", "a"), ValueError, "redbolt.sql"),
    ],
)
def test_usage_errors_explain_the_problem_without_the_password(call, error, message):
    with pytest.raises(error, match=message) as caught:
        call()
    assert "hunter" not in str(caught.value)


def test_distinct_names_never_share_a_lock(database):
    names = [
        "job",
        "JOB",
        "jöb",
        "job ",
        "'; DROP TABLE redbolt_locks; --",
        "%(id)s\\",
        b"\0\xff",
        "x" * 65_536,
    ]
    with redbolt.connect(database.url).multi_lock(names, blocking=False):
        assert not any(Lock(other_process_url(database), name).acquire(blocking=False) for name in names)
        assert len({held.name for held in admin.ls(database.url)}) == len(names)
    assert not list(admin.ls(database.url))


def test_processes_may_create_the_table_at_the_same_time(database):
    def use(number):
        with Lock(other_process_url(database, number), "first") as lock:
            return lock.fence

    with ThreadPoolExecutor(8) as pool:
        assert len(set(pool.map(use, range(8)))) == 8


def test_documented_table_and_grants_suffice_and_missing_grants_are_reported(database):
    is_mysql = database.kind == "mysql"
    create, grant = re.findall(r"```sql\n(.*?);\n```", MANUAL, re.DOTALL)[int(is_mysql)].split(";")
    database.admin("DROP USER IF EXISTS app")
    database.admin(f"CREATE USER app {'IDENTIFIED BY' if is_mysql else 'PASSWORD'} 'app'")
    database.admin("CREATE TABLE stock (id int)")
    database.admin("GRANT SELECT ON stock TO app")  # MySQL hides a database from users without any grant
    lock = Lock(database.url_of("app:app"), "job")
    with pytest.raises(SetupError, match=r"denied.*redbolt_locks|redbolt_locks.*denied"):
        lock.acquire()
    database.admin(create)
    with pytest.raises(SetupError, match=r"denied.*redbolt_locks"):
        lock.acquire()
    database.admin(grant)
    for _ in range(2):
        with lock:
            assert lock.owned()
    statement = lock._session_backend.statements.create
    assert "".join(create.split()) == "".join(statement.split())
    with pytest.raises(SetupError, match=r"password") as caught:
        Lock(database.url_of("app:hunter2"), "job").acquire()
    assert "hunter2" not in str(caught.value)


def test_a_read_only_server_is_refused(database):
    with Lock(database.url, "job"):
        pass
    if database.kind == "postgresql":
        with pytest.raises(SetupError, match="standby"):
            Lock(f"{database.url}?options=-cdefault_transaction_read_only%3Don", "job").acquire()
        return
    database.admin("SET GLOBAL read_only = 1")
    try:
        # The first URL reuses an open connection. The second logs in as root, who may write despite
        # read_only.
        for url in (database.url, database.url_of("root")):
            with pytest.raises(SetupError, match="standby"):
                Lock(url, "job").acquire()
    finally:
        database.admin("SET GLOBAL read_only = 0")


@pytest.mark.parametrize("database", [pytest.param("postgresql", marks=pytest.mark.optional)], indirect=True)
def test_acquire_raises_if_its_commit_fails(database):
    lock = Lock(database.url, "job")
    assert not lock.locked()
    database.admin("CREATE TABLE stock (id bytea PRIMARY KEY)")
    database.admin("ALTER TABLE redbolt_locks ADD FOREIGN KEY (id) REFERENCES stock INITIALLY DEFERRED")
    with pytest.raises(SetupError, match="foreign key"):
        lock.acquire()


@pytest.mark.gate
def test_a_lock_outlives_its_connections_and_a_fork(database, clock):
    with Lock(database.url, "job") as lock:
        if (child := os.fork()) == 0:
            is_right = not lock.held and not lock.acquire(blocking=False)
            redbolt.close()
            os._exit(not is_right)
        assert os.waitpid(child, 0)[1] == 0
        database.end_sessions()
        clock(11)
        eventually(lambda: lock.left() > 20, 10, "the lease is renewed")
        assert lock.holder().pid == os.getpid()
    assert not lock.locked()


def test_a_renewal_that_is_due_does_not_race_the_release(database):
    with Lock(database.url, "job") as lock:
        lease = lock._last_grant()
    lease.due_ns = 0  # Simulate a renewal thread that selected the lease for renewal just before the release.
    database.admin("UPDATE redbolt_locks SET token = %s", lease.token)
    lease.renew_or_remove()
    assert database.admin("SELECT token FROM redbolt_locks") == [(lease.token,)]


def test_lock_expires_after_its_object_is_garbage_collected(database):
    assert Lock(database.url, "job", 1).acquire()
    assert Lock(database.url, "job").acquire(blocking_timeout=20)


@pytest.mark.timing
def test_an_attempt_whose_reply_is_lost_does_not_block_the_lock(database, proxy):
    lock = Lock(proxy.url + ("?sslmode=disable" if database.kind == "postgresql" else ""), "job", 20)
    with lock:
        pass
    proxy.blackhole("down")
    with pytest.raises(NodesUnavailable):
        lock.acquire(blocking=False)
    with timing_check():
        assert Lock(database.url, "job").locked()
    proxy.clear_faults()
    with timing_check():
        assert Lock(database.url, "job").acquire(blocking_timeout=10)


@pytest.mark.timing
def test_every_call_times_out_on_an_unresponsive_server(database, proxy):
    held, lost = Lock(proxy.url, "held", 10), Lock(proxy.url, "lost", 1)
    assert held.acquire()
    assert lost.acquire()
    proxy.hold()
    began = time.monotonic()
    with ThreadPoolExecutor(40) as pool:
        calls = [pool.submit(Lock(proxy.url, "wanted", 1).acquire) for _ in range(30)]
        calls += [pool.submit(Lock(proxy.url, "wanted", 1).acquire, True, 0.5) for _ in range(9)]
        calls.append(pool.submit(held.holder))
        with pytest.raises(ReleaseUnconfirmed):
            held.release()
        assert not any(call.exception() is None and call.result() is True for call in calls)
        with timing_check():
            assert all(isinstance(call.exception(), NodesUnavailable) for call in calls)
    with timing_check():
        assert time.monotonic() - began < 4
        with pytest.raises(LockLost, match="could not be renewed"):
            lost.release()
    proxy.clear_faults()
    eventually(lambda: not Lock(database.url, "held").locked(), 5, "the release is repeated")


@pytest.mark.gate
def test_waiting_threads_share_two_connections_and_enter_in_order(database):
    def wait(number):
        with Lock(database.url, "job"):
            entered.append(number)

    entered = []
    with ThreadPoolExecutor(30) as pool, Lock(database.url, "job") as lock:
        for number in range(30):
            pool.submit(wait, number)
            eventually(
                lambda number=number: (
                    sum(map(len, lock._session_backend.database.wait_queues.values())) > number
                )
            )
        eventually(lambda: len(database.sessions()) <= 2)
    assert entered == list(range(30))


def test_waiter_is_not_overtaken_and_a_cancelled_waiter_leaves_no_claim(database, monkeypatch):
    monkeypatch.setattr(row, "_NEXT_WAITER_TTL_US", 60_000_000)
    holder, waiter, may_end = Lock(database.url, "job"), Lock(other_process_url(database), "job"), Event()

    def wait():
        with waiter:
            may_end.wait(30)

    with ThreadPoolExecutor(1) as pool:
        with holder:
            waited = pool.submit(wait)
            eventually(lambda: next_waiters(database), 10)
        if is_overtaken := holder.acquire(blocking=False):
            holder.release()
        may_end.set()
        assert not is_overtaken
        waited.result()

    async def cancel_waiter():
        task = asyncio.ensure_future(redbolt.asyncio.sql.Lock(other_process_url(database), "job").acquire())
        await asyncio.to_thread(eventually, lambda: next_waiters(database), 10)
        task.cancel()
        await asyncio.wait([task])

    with holder:
        asyncio.run(cancel_waiter())
    assert not next_waiters(database)


def test_sweep_deletes_only_non_job_rows_that_were_free_for_a_day(database, monkeypatch):
    redbolt.once(database.url, "job", every="7d")(lambda: None)()
    for name in ("old", "older", "recent"):
        with Lock(database.url, name):
            pass
    database.admin("UPDATE redbolt_locks SET expires = expires - 86400000001 WHERE name <> 'recent'")
    monkeypatch.setattr(row, "_SWEEP_EVERY", 1)
    monkeypatch.setattr(databases, "random", type("First", (), {"randbytes": bytes}))

    def is_swept():
        with Lock(database.url, "held"):
            names = database.admin("SELECT name FROM redbolt_locks ORDER BY name")
        return names == [(b"held",), (b"job",), (b"recent",)]

    eventually(is_swept, 20)


def test_jobs_leaders_and_observers_work_on_a_database(database, request):
    events, servers = [], redbolt.connect(database.url, prefix="shop:")
    job = servers.once("report", every="1h", otherwise="skipped")(lambda: "ran")

    @servers.once("report", every="1h", otherwise="skipped")
    async def in_task():
        return "ran"

    request.addfinalizer(redbolt.observe(events.append))
    assert [job(), job(), asyncio.run(in_task())] == ["ran", "skipped", "skipped"]
    assert [event.what for event in events] == ["acquired", "released", "skipped", "skipped"]
    assert admin.who(servers, "report")[0].next_run
    assert admin.reset(servers, "report")
    assert asyncio.run(in_task()) == "ran"
    with servers.leader("poller") as first:
        assert first.wait(10)
        with servers.leader("poller") as second:
            assert not second.wait(0.2)
            first.close()
            assert second.wait(10)


def test_cli_commands_accept_a_database_url(database):
    def command(*arguments):
        done = CliRunner().invoke(cli, arguments, env={"REDBOLT_NODE": database.url})
        assert "secret" not in done.output
        return done

    lock = Lock(database.url, "job")
    assert lock.acquire()
    assert f"process {os.getpid()}" in command("who", "job").output
    assert "job" in command("ls").output
    assert command("doctor").exit_code == 0
    assert command("unlock", "job", "--yes").exit_code == 0
    with pytest.raises(LockLost):
        lock.release()
