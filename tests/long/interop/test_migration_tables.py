"""Each row of docs/other-libraries.md, run beside the library that it replaces.

`checks` names a test's rows by their first cells, and the `row` fixture reads their code from the page.
"""

import json
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from importlib import import_module
from uuid import uuid4

import pytest
import redis
import redlock

import redbolt
from bench.harness import environments
from tests.long.interop.migration_tables import code_in, error_named, rows_in, sections
from tests.support.clients import eventually, raw, urls_of

pytestmark = [pytest.mark.slow, pytest.mark.peers]
in_ci = pytest.mark.gate(whole=True)

SECTIONS = sections("docs/other-libraries.md")
CHECKED = set()
NAME = "order:17"
KEY = f"lock:{NAME}"
POTTERY_KEY = f"redlock:{NAME}"
RENEWED_LOCK = '`redis_lock.Lock(client, "order:17", expire=60, auto_renewal=True)`'
FIXED_LOCK = '`redis_lock.Lock(client, "order:17", expire=60)`'
POTTERY_LOCK = '`Redlock(key="order:17", masters={a, b, c})`'


def checks(library, *first_cells):
    rows = [(library, cell) for cell in first_cells]
    CHECKED.update(rows)
    return pytest.mark.parametrize("row", rows, ids=range(len(rows)), indirect=True)


@pytest.fixture
def row(request):
    library, first_cell = request.param
    return rows_in(SECTIONS[library])[first_cell]


@in_ci
def test_each_row_has_a_check():
    assert {(library, cell) for library, text in SECTIONS.items() for cell in rows_in(text)} == CHECKED


def import_pinned(pins, module):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "path", [*sys.path, environments.site_packages(pins)])
        patch.setattr(json, "dumps", json.dumps)  # importing pottery replaces it
        return import_module(module)


@pytest.fixture(scope="session")
def redis_lock():
    return import_pinned("python-redis-lock", "redis_lock")


@pytest.fixture
def pottery(monkeypatch):
    """pottery, whose calls wait for all servers, so that no request runs on during a test's next step."""
    module = import_pinned("pottery", "pottery")
    monkeypatch.setattr("pottery.redlock.BailOutExecutor", ThreadPoolExecutor)
    return module


@pytest.fixture
def servers(valkeys):
    return list(valkeys)[:3]


@pytest.fixture
def clients(servers, forced_engine):
    with ExitStack() as stack:
        yield [stack.enter_context(redis.Redis.from_url(server.url)) for server in servers]


@pytest.fixture
def client(clients):
    return clients[0]


@pytest.fixture
def run(clients):
    """Evaluate code from the page, with the names that the page uses."""
    a, b, c = clients
    names = {"redbolt": redbolt, "uuid4": uuid4, "client": a, "a": a, "b": b, "c": c}
    return lambda code, **more: eval(code, names | more)


def assert_exclude_each_other(old, new):
    for holder, contender in (old, new), (new, old):
        assert holder.acquire(blocking=False)
        try:
            assert not contender.acquire(blocking=False), "two holders"
        finally:
            holder.release()


def assert_sets_lease(action, client, key, seconds):
    """The key expires that many seconds after some moment during ``action``, however long this takes."""

    def server_time():
        seconds, microseconds = client.time()
        return seconds + microseconds / 1e6

    before = server_time()
    action()
    expiry = client.pexpiretime(key) / 1000
    assert before - 0.01 <= expiry - seconds <= server_time() + 0.01


def assert_give_up(row, run, old, new):
    """The row's calls return False while the other library holds the lock, and True once it is free."""
    for holder, waiter, [call] in (new, old, row.old), (old, new, row.new):
        with holder:
            assert run(f"lock.{call}", lock=waiter) is False
        assert run(f"lock.{call}", lock=waiter) is True
        waiter.release()
    old_limit, new_limit = (run(call, acquire=dict) for [call] in row)
    assert new_limit == {"blocking_timeout": old_limit["timeout"]}


# ---- redlock-py ----


@pytest.fixture
def managers(clients):
    return redlock.Redlock(clients, retry_count=1), redbolt.RedLock(clients, retry_count=1)


@in_ci
@checks("redlock-py", "locking")
def test_redlock_py_and_redbolt_exclude_each_other(row, run, clients):
    for [holder], [contender] in (row.old, row.new), (row.new, row.old):
        assert run(holder, Redlock=redlock.Redlock)
        assert not run(contender, Redlock=redlock.Redlock), "two holders"
        for client in clients:
            client.delete(NAME)


@checks("redlock-py", "the servers")
def test_only_redlock_py_takes_dictionaries(row, servers, clients):
    dictionaries = [dict(zip(row.old, (each.host, each.port, 0), strict=True)) for each in servers]
    old = redlock.Redlock(dictionaries)
    assert old.lock(NAME, 60_000)
    for client in old.servers:
        client.close()

    for accepted in urls_of(servers), clients:
        assert not redbolt.RedLock(accepted, retry_count=1).lock(NAME, 60_000)
    with pytest.raises(error_named(*row.new)):
        redbolt.RedLock(dictionaries)


@checks("redlock-py", "`lock` returns")
def test_results_of_lock(row, managers):
    old, new = managers
    validity, validity_ms = row.new
    assert row.old == [f"({', '.join(old.lock('old', 60_000)._fields)})"]
    assert old.lock("old", 60_000) is False

    granted, refused = new.lock("new", 60_000), new.lock("new", 60_000)
    assert isinstance(granted, dict)
    assert isinstance(refused, dict)
    assert (bool(granted), bool(refused)) == (True, False)
    assert granted[validity] is True
    assert refused[validity] is False
    assert 60 < granted[validity_ms] <= 60_000


@checks("redlock-py", "`unlock`")
def test_results_of_unlock(row, run, managers, servers, caplog):
    old, new = managers
    new_call, error = row.new

    def unlock(granted):
        return run(f"manager.{new_call}", manager=new, resource=NAME, token=granted["token"])

    granted = new.lock(NAME, 60_000)
    assert unlock(granted) is True
    assert unlock(granted) is False

    old_lock, granted = old.lock("old", 60_000), new.lock(NAME, 60_000)
    for server in servers:
        server.kill()
    assert run(f"manager.{row.old[0]}", manager=old, lock=old_lock) is None
    assert "Error unlocking resource old" in caplog.text
    with pytest.raises(error_named(error)):
        unlock(granted)


@checks("redlock-py", "too few servers answer")
def test_lock_without_a_majority(row, managers, servers):
    old, new = managers
    _, unavailable, misconfigured = row.new
    unknown_user = [url.replace("//", "//nobody:wrong@") for url in urls_of(servers)]
    with pytest.raises(error_named(misconfigured)):
        redbolt.RedLock(unknown_user).lock(NAME, 60_000)

    for server in servers[1:]:
        server.kill()
    assert old.lock("old", 60_000) is False
    with pytest.raises(error_named(unavailable)):
        new.lock("new", 60_000)


@checks("redlock-py", "one server fails, but a majority grants the lock")
def test_lock_with_one_failed_server(row, managers, servers):
    old, new = managers
    servers[2].kill()
    with pytest.raises(getattr(redlock, row.old[1])):
        old.lock("old", 60_000)
    assert all(raw(server, "EXISTS", "old") for server in servers[:2])
    assert new.lock("new", 60_000)


@checks("redlock-py", "`retry_count=0`, `retry_delay=0`")
def test_zero_as_a_retry_option(row, clients, backoffs):
    old = redlock.Redlock(clients, retry_count=0, retry_delay=0)
    assert (old.retry_count, old.retry_delay) == (old.default_retry_count, old.default_retry_delay)
    with pytest.raises(error_named(*row.new)):
        redbolt.RedLock(clients, retry_count=0)

    assert old.lock(NAME, 60_000)
    assert not redbolt.RedLock(clients, retry_delay=0).lock(NAME, 60_000)
    assert all(seconds <= 0 for seconds in backoffs)


# ---- python-redis-lock ----


@pytest.fixture
def locks(redis_lock, run):
    """A lock of python-redis-lock and one of redbolt, as the page creates them."""
    [old], [new] = rows_in(SECTIONS["python-redis-lock"])[FIXED_LOCK]
    return run(old, redis_lock=redis_lock), run(new)


@in_ci
@checks("python-redis-lock", RENEWED_LOCK, FIXED_LOCK)
def test_python_redis_lock_and_redbolt_exclude_each_other(row, run, redis_lock, client):
    old, new = run(*row.old, redis_lock=redis_lock), run(*row.new)
    assert_exclude_each_other(old, new)
    for lock in old, new:
        assert_sets_lease(lock.acquire, client, KEY, 60)
        lock.release()


@checks("python-redis-lock", RENEWED_LOCK)
def test_both_locks_are_renewed(row, run, redis_lock, client):
    for [code] in row:
        with run(code.replace("=60", "=3"), redis_lock=redis_lock):
            first = client.pexpiretime(KEY)
            eventually(lambda first=first: client.pexpiretime(KEY) > first, what="a renewal")


@checks("python-redis-lock", FIXED_LOCK)
def test_neither_lock_is_renewed(row, run, redis_lock, client):
    for [code] in row:
        lock = run(code.replace("=60", "=1"), redis_lock=redis_lock)
        assert lock.acquire()
        eventually(lambda: not client.exists(KEY), what="the key expires")


@checks("python-redis-lock", "`acquire(timeout=2)`")
def test_python_redis_lock_wait_limit(row, run, locks):
    assert_give_up(row, run, *locks)


@checks("python-redis-lock", "`extend(60)`")
def test_extend_replaces_the_remaining_time(row, run, locks, client):
    for lock, [call] in zip(locks, row, strict=True):
        with lock:
            assert_sets_lease(lambda lock=lock, call=call: run(f"lock.{call}", lock=lock), client, KEY, 60)


@in_ci
@checks("python-redis-lock", '`id="web1"`')
def test_id_becomes_a_unique_token(row, run, redis_lock, locks, client):
    with run(f"redis_lock.Lock(client, {NAME!r}, {row.old[0]})", redis_lock=redis_lock):
        old_id = client.get(KEY)

    _, new = locks
    tokens = set()
    for _ in range(2):
        assert run(f"lock.{row.new[0]}", lock=new)
        tokens.add(client.get(KEY))
        new.release()
    assert [token.startswith(old_id) for token in tokens] == [True, True]


@checks("python-redis-lock", "`lock.id`")
def test_own_id_is_the_value_of_the_key(row, run, locks, client):
    for lock, [code] in zip(locks, row, strict=True):
        with lock:
            assert run(code, lock=lock) == client.get(KEY).decode()


@checks("python-redis-lock", "`get_owner_id()`")
def test_owner_id_of_either_holder(row, run, locks, client):
    old, new = locks
    for holder in locks:
        with holder:
            owner = run(f"lock.{row.old[0]}", lock=old)
            assert run(*row.new, lock=new) == owner == client.get(KEY).decode()
    assert run(f"lock.{row.old[0]}", lock=old) is None
    assert run(*row.new, lock=new) is None


@checks("python-redis-lock", "`NotAcquired`")
def test_errors_without_the_lock(row, redis_lock, locks, client):
    old_error = getattr(redis_lock, *row.old)
    not_owned, timed_out = map(error_named, row.new[:2])
    for lock, error in zip(locks, (old_error, not_owned), strict=True):
        with pytest.raises(error):
            lock.release()
        with pytest.raises(error):
            lock.extend(60)
        assert lock.acquire()
        client.delete(KEY)
        with pytest.raises(error):
            lock.release()

    client.set(KEY, "another holder")
    with pytest.raises(old_error), redis_lock.Lock(client, NAME, blocking=False):
        pass
    with pytest.raises(timed_out), redbolt.Lock(client, KEY, blocking=False):
        pass


@checks("python-redis-lock", "`AlreadyAcquired`")
def test_holder_acquires_again(row, redis_lock, locks):
    old, new = locks
    old_error = getattr(redis_lock, *row.old)
    with old:
        for blocking in True, False:
            with pytest.raises(old_error):
                old.acquire(blocking=blocking)
    with new:
        with pytest.raises(error_named(row.new[0])):
            new.acquire()
        assert new.acquire(blocking=False) is False


def wait_until_blocked(client):
    eventually(lambda: client.info("clients")["blocked_clients"] == 1, what="the waiter blocks")


def test_release_does_not_wake_a_waiter_of_python_redis_lock(redis_lock, locks, client, background):
    _, new = locks
    waiter = redis_lock.Lock(client, NAME)
    with new:
        waiting = background.submit(waiter.acquire)
        wait_until_blocked(client)
    try:
        assert not client.exists(KEY, f"lock-signal:{NAME}")
        assert not waiting.done()
    finally:
        client.lpush(f"lock-signal:{NAME}", 1)
    assert waiting.result()


@pytest.mark.parametrize("expire", [None, 600])
def test_remedy_lets_a_waiter_of_python_redis_lock_in(redis_lock, locks, client, background, expire):
    [remedy] = [code for code in code_in(SECTIONS["python-redis-lock"]) if code.startswith("while")]
    _, new = locks
    waiter = redis_lock.Lock(client, NAME, expire=expire)
    with new:
        waiting = background.submit(exec, remedy, {"lock": waiter})
        wait_until_blocked(client)
    try:
        eventually(waiting.done, what="the waiter gets the lock")
    finally:
        client.lpush(f"lock-signal:{NAME}", 1)  # ends the wait if the remedy has failed
    waiting.result()
    assert waiter.get_owner_id() == waiter.id


# ---- pottery ----


@pytest.fixture
def redlocks(pottery, run):
    """A lock of pottery and one of redbolt, as the page creates them."""
    [old], [new] = rows_in(SECTIONS["pottery"])[POTTERY_LOCK]
    return run(old, Redlock=pottery.Redlock), run(new)


@in_ci
@checks("pottery", POTTERY_LOCK)
def test_pottery_and_redbolt_exclude_each_other(row, run, pottery):
    assert_exclude_each_other(run(*row.old, Redlock=pottery.Redlock), run(*row.new))


def assert_acquires_for(lock, clients, seconds):
    def acquire_on_all_servers():
        assert lock.acquire()
        eventually(lambda: all(client.exists(POTTERY_KEY) for client in clients))

    assert_sets_lease(acquire_on_all_servers, clients[0], POTTERY_KEY, seconds)


@checks("pottery", "`auto_release_time=60`")
def test_pottery_lease(row, run, pottery, redlocks, clients):
    old = run(f"Redlock(key={NAME!r}, masters={{a, b, c}}, {row.old[0]})", Redlock=pottery.Redlock)
    new = run(f"redbolt.RedLock([a, b, c], {POTTERY_KEY!r}, {row.new[0]})")
    for pair, seconds in (redlocks, 10), ((old, new), 60):
        for lock in pair:
            assert_acquires_for(lock, clients, seconds)
            lock.release()
            eventually(lambda: not any(client.exists(POTTERY_KEY) for client in clients))


@checks("pottery", "`acquire(timeout=2)`")
def test_pottery_wait_limit(row, run, redlocks):
    assert_give_up(row, run, *redlocks)


@checks("pottery", "`extend()`")
def test_pottery_extend_restarts_the_lease(row, run, redlocks, clients):
    def expiries():
        return [client.pexpiretime(POTTERY_KEY) for client in clients]

    for lock, [call] in zip(redlocks, row, strict=True):
        with lock:
            eventually(lambda: min(expiries()) > 0, what="each server has the key")
            for client in clients:
                client.pexpire(POTTERY_KEY, 5000)
            shortened = max(expiries())
            run(f"lock.{call}", lock=lock)
            eventually(lambda shortened=shortened: min(expiries()) > shortened)
            assert all(client.pttl(POTTERY_KEY) <= 10_000 for client in clients)


@checks("pottery", "`locked()`")
def test_pottery_locked_is_about_the_own_lease(row, run, redlocks, clients):
    old, new = redlocks

    def answers():
        calls = [(old, *row.old), *((new, call) for call in row.new)]
        return [run(f"lock.{call}", lock=lock) for lock, call in calls]

    assert not any(answers())
    with old:
        old_seconds, owned, seconds, locked = answers()
        assert 0 < old_seconds <= 10
        assert (owned, seconds, locked) == (False, 0, True)

    assert new.acquire()
    old_seconds, owned, seconds, locked = answers()
    assert 0 < seconds <= 10
    assert (old_seconds, owned, locked) == (0, True, True)

    for client in clients:
        client.delete(POTTERY_KEY)
    assert new.left() > 0
    assert not run(f"lock.{row.new[0]}", lock=new)


@checks("pottery", "`QuorumNotAchieved`")
def test_pottery_errors_of_a_with_statement(row, pottery, clients, servers):
    old = pottery.Redlock(key=NAME, masters=clients, context_manager_blocking=False)
    new = redbolt.RedLock(clients, POTTERY_KEY, blocking=False)
    old_error = getattr(pottery, *row.old)
    taken, unavailable = map(error_named, row.new)
    with new, pytest.raises(old_error), old:
        pass
    with old, pytest.raises(taken), new:
        pass

    for server in servers[1:]:
        server.kill()
    with pytest.raises(old_error), old:
        pass
    with pytest.raises(unavailable), new:
        pass
