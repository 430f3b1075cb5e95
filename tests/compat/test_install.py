"""`redbolt.compat.install` leaves the library's classes, and hides what differs in a connection of
redbolt.
"""

import logging
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from importlib import import_module
from unittest import mock

import pytest
import redis
import redis.lock

import redbolt
import redbolt.compat
from redbolt._base.log import warn_once
from tests.support.clients import eventually, raw

NEEDED_BY_REDIS_PY = (
    "+set",
    "+get",
    "+del",
    "+evalsha",
    "+script|load",
    "+pttl",
    "+pexpire",
    "+hello",
    "+client",
)


@pytest.fixture
def way():
    return "install"


def sender(lock):
    return redbolt.engine(lock.inner).name


def state_of_libraries():
    owners = []
    for package in ("redis", "redis.asyncio", "valkey", "valkey.asyncio"):
        library = package.partition(".")[0]
        module = import_module(f"{package}.lock")
        owners += [module, module.Lock, getattr(import_module(package), library.title())]
        owners.append(import_module(f"{library}.commands.core").ManagementCommands)
    return [dict(vars(owner)) for owner in owners]


def test_a_second_call_changes_nothing_and_undo_restores_all():
    before = state_of_libraries()
    undo = redbolt.compat.install()
    try:
        installed = state_of_libraries()
        assert redbolt.compat.install() == undo
        assert state_of_libraries() == installed != before
        assert [set(each) for each in installed] == [set(each) for each in before]
    finally:
        undo()
    undo()
    assert state_of_libraries() == before


def test_the_class_and_its_objects_look_the_same(side, valkey):
    client = side.connect(valkey)
    with side.theirs(client, "name", 50) as before:
        pass
    with side.ours(client, "name", 50) as after:
        pass
    assert type(after.inner) is type(before.inner) is type(client.lock("name"))
    assert vars(after.inner).keys() == vars(before.inner).keys()


def test_the_client_sends_nothing_for_a_usual_hold(side, valkey):
    client = side.connect(valkey, client_name="mine")
    with side.ours(client, "name", 50) as lock:
        assert (lock.extend(1), lock.reacquire(), lock.owned(), lock.locked()) == (True,) * 4
    assert not client.connection_pool._available_connections


def test_a_method_that_somebody_has_wrapped_since_uses_no_engine_after_undo(valkey):
    undo = redbolt.compat.install()
    own = redis.lock.Lock.do_acquire._redbolt_original
    try:
        with mock.patch.object(
            redis.lock.Lock, "do_acquire", autospec=True, side_effect=redis.lock.Lock.do_acquire
        ):
            undo()
            with redis.Redis.from_url(valkey.url) as client:
                assert client.lock("name", 50).acquire()
                assert client.connection_pool._available_connections
    finally:
        redis.lock.Lock.do_acquire = own


def test_a_patched_acquire_is_called(side, valkey):
    lock = side.ours(side.connect(valkey), "name", 50)
    with (
        mock.patch(f"{side.package}.lock.Lock.acquire", return_value=False),
        pytest.raises(redis.exceptions.LockError),
    ):
        with lock:
            pass


def test_a_script_of_the_program_is_run(side, valkey, monkeypatch):
    client = side.connect(valkey)
    lock = side.ours(client, "name", 50)
    script = client.register_script("return redis.call('set', 'ran', 1) and 1")
    monkeypatch.setattr(side.lock_module.Lock, "lua_release", script)
    with lock:
        pass
    assert (raw(valkey, "EXISTS", "ran", "name"), sender(lock)) == (2, "redis")


@pytest.mark.every_case
def test_the_rights_of_redis_py_are_enough(side, valkey, request):
    raw(valkey, "ACL", "SETUSER", "app", "reset", "on", ">pw", "~lock:*", *NEEDED_BY_REDIS_PY)
    request.addfinalizer(lambda: raw(valkey, "ACL", "DELUSER", "app"))
    for method in ("release", "owned", "reacquire"):
        lock = side.ours(side.connect(valkey, username="app", password="pw"), "lock:a", 50)
        assert lock.acquire(blocking=False)
        if method != "release":
            assert getattr(lock, method)()
        lock.release()
        assert (raw(valkey, "EXISTS", "lock:a"), sender(lock)) == (0, "redis")


@pytest.mark.every_case
@pytest.mark.parametrize("how", ["method", "command", "before install"])
def test_a_selected_database_is_used(side, valkey, how):
    client = side.connect(valkey)
    if how == "before install":
        client = side.keep(client.client())
    else:
        side.lock_class()
    side.do(client.execute_command("SELECT", 3) if how == "command" else client.select(3))
    with side.ours(client, "name", 50):
        assert (raw(f"{valkey.url}/3", "EXISTS", "name"), raw(valkey, "EXISTS", "name")) == (1, 0)


def test_a_named_class_keeps_its_database_and_warns(valkey, caplog, engine_kind):
    with redis.Redis.from_url(valkey.url) as plain, plain.client() as single:
        single.select(3)
        for kind in (redbolt.compat.redis_py.Lock, redbolt.Lock):
            kind(plain, "name", engine=engine_kind)
            warn_once.cache_clear()
            caplog.clear()
            for _ in range(2):
                with kind(single, "name", engine=engine_kind):
                    assert raw(valkey, "EXISTS", "name")
            assert ["db=" in message for message in caplog.messages] == [True]


def test_a_login_by_command_is_used(side, valkey, request):
    raw(valkey, "ACL", "SETUSER", "reader", "reset", "on", ">pw", "~*", "+@all", "-set")
    request.addfinalizer(lambda: raw(valkey, "ACL", "DELUSER", "reader"))
    client = side.connect(valkey)
    lock = side.ours(client, "name", 50)
    side.do(client.auth("pw", "reader"))
    with pytest.raises(redis.exceptions.NoPermissionError):
        lock.acquire()


@pytest.mark.parametrize("is_first", [False, True], ids=["wait comes first", "the lock comes first"])
def test_wait_counts_the_write_of_the_lock_or_warns(side, valkey, caplog, is_first):
    warn_once.cache_clear()
    client = side.connect(valkey)
    lock = side.ours(client, "name", 50)
    if is_first:
        with lock:
            pass
    for _ in range(2):
        side.do(client.wait(0, 0))
    assert sender(lock) == "redis"
    assert [record.levelno for record in caplog.records if "WAIT" in record.message] == [
        logging.WARNING
    ] * is_first


def test_the_first_call_after_a_restart_works(side, valkey):
    lock = side.ours(side.connect(valkey), "name", 50)
    with lock:
        pass
    valkey.kill()
    for _ in range(20):
        with suppress(redis.ConnectionError):
            lock.acquire()
    valkey.start()
    with lock:
        assert raw(valkey, "EXISTS", "name")


@pytest.mark.parametrize("api", ["threads"])
def test_it_opens_no_more_connections_than_the_pool_may_have(side, proxy):
    client = side.keep(
        redis.Redis(connection_pool=redis.BlockingConnectionPool.from_url(proxy.url, max_connections=3))
    )
    side.lock_class()

    def work(number):
        for _ in range(10):
            with client.lock(f"name:{number % 4}", 50, sleep=0.01):
                pass

    with ThreadPoolExecutor(12) as threads:
        list(threads.map(work, range(12)))
    eventually(lambda: proxy.open_connections <= 6)  # a further one would stay open for 30 s
    assert proxy.connections <= 12  # one may be replaced, but not for each of the 120 locks
