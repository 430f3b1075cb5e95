"""Each row of the two tables that compare `redbolt.Lock` with redis-py's lock, run with both locks."""

import os
from contextlib import suppress

import pytest
import redis

import redbolt
from tests.long.interop.migration_tables import error_named, rows_in, sections
from tests.support.clients import eventually

pytestmark = pytest.mark.slow

ROWS = {
    **rows_in(sections("docs/compat.md")["Step two: redbolt's lock"]),
    **rows_in(sections("docs/redis-py-differences.md")["`redbolt.Lock`"]),
}
CHECKED = set()


def checks(first_cell):
    CHECKED.add(first_cell)
    return pytest.mark.parametrize("row", [first_cell], ids=["row"], indirect=True)


@pytest.fixture
def row(request):
    return ROWS[request.param]


@pytest.fixture
def client(valkey, forced_engine):
    with redis.Redis.from_url(valkey.url) as client:
        yield client


@pytest.fixture
def old(client):
    return client.lock("old", timeout=60)


@pytest.fixture
def new(client):
    return redbolt.Lock(client, "new", timeout=60)


@pytest.mark.gate
def test_each_row_has_a_check():
    assert set(ROWS) == CHECKED


@pytest.mark.gate
def test_locks_with_one_name_exclude_each_other(client):
    old, new = client.lock("name"), redbolt.Lock(client, "name")
    for holder, contender in (old, new), (new, old):
        with holder:
            assert not contender.acquire(blocking=False)


@checks("`timeout=None`")
def test_no_timeout(row, client):
    with client.lock("old", timeout=None), redbolt.Lock(client, "new", timeout=None):
        assert client.pttl("old") == -1
        first = client.pexpiretime("new")
        assert 0 < client.pttl("new") <= 30_000
        eventually(lambda: client.pexpiretime("new") > first, 25, "a renewal")


@checks("the server is down")
def test_server_is_down(row, old, new, valkey):
    valkey.kill()
    with pytest.raises(redis.ConnectionError):
        old.acquire()
    with pytest.raises(error_named(row.new[1])) as raised:
        new.acquire(blocking_timeout=0.2)
    assert isinstance(raised.value, getattr(redis, row.new[2]))


@checks("the server stalls")
def test_server_stalls(row, valkey, forced_engine):
    with (
        redis.Redis.from_url(valkey.url, **{row.old[0]: 0.2}) as impatient,
        redis.Redis.from_url(valkey.url, **{row.old[0]: None}) as patient,
    ):
        valkey.pause()
        with pytest.raises(redis.TimeoutError):
            impatient.lock("old").acquire()
        for options, limit in ({}, "1000 ms|1 s"), ({row.new[0]: 0.2}, "200 ms"):
            with pytest.raises(redbolt.NodesUnavailable, match=f"within ({limit})"):
                redbolt.Lock(patient, "new", **options).acquire(blocking=False)
            redbolt.close()
        valkey.resume()


@checks("the holder acquires the lock again")
def test_holder_acquires_again(row, old, new):
    with old, new:
        assert old.acquire(blocking_timeout=0.3) is False
        with pytest.raises(error_named(*row.new)):
            new.acquire()


@checks("a release gets no answer")
def test_unanswered_release_can_be_retried(row, old, new, valkey):
    assert old.acquire()
    assert new.acquire()
    valkey.kill()
    for _ in range(2):
        with pytest.raises(redis.ConnectionError):
            old.release()
        with pytest.raises(error_named(*row.new)):
            new.release()


@checks("releasing a lock that was lost")
def test_release_of_a_lost_lock(row, old, new, client, clock):
    old_error, new_error = getattr(redis.exceptions, *row.old), error_named(*row.new)
    assert issubclass(new_error, old_error)
    with pytest.raises(old_error), old:
        client.delete("old")
    with pytest.raises(new_error), new:
        client.delete("new")
    with pytest.raises(new_error), new:
        clock(61)


@checks("`if lock.owned(): lock.release()`")
def test_outage_skips_a_conditional_release(row, client, valkey):
    with redis.Redis.from_url(valkey.url, socket_timeout=0.5) as impatient:
        old, new = impatient.lock("old", timeout=60), redbolt.Lock(impatient, "new")
        with old, new:
            valkey.pause()
            for lock in old, new:
                with suppress(redis.RedisError):
                    if lock.owned():
                        lock.release()
            valkey.resume()
            assert client.pttl("old") > 0
            assert client.pttl("new") > 0
            assert new.held


@checks("unusual values of `timeout`")
def test_unusual_timeouts(row, client):
    with client.lock("old", timeout=0):
        assert client.pttl("old") == -1
    for timeout in 0, -1, float("inf"), 1e-6:
        with pytest.raises(error_named(*row.new)):
            redbolt.Lock(client, "new", timeout=timeout)


@checks("`acquire` returns True")
def test_grant_that_arrives_after_the_lease(row, client, valkey, background, clock):
    def acquire_late(lock):
        client.client_pause(60_000, all=False)
        try:
            acquiring = background.submit(lock.acquire, blocking=False)
            eventually(lambda: client.info("clients")["blocked_clients"], what="the request waits")
            clock(61)
        finally:
            client.client_unpause()
        return acquiring.result()

    assert acquire_late(client.lock("old", timeout=0.001))
    with suppress(redbolt.NodesUnavailable):
        assert not acquire_late(redbolt.Lock(valkey.url, "new", timeout=60, node_timeout=20))


@checks("`blocking_timeout`")
def test_end_of_the_wait(row, client):
    client.set("name", "another holder", px=60_000)
    assert not client.lock("name", sleep=600, blocking_timeout=500).acquire()
    client.pexpire("name", 300)
    assert redbolt.Lock(client, "name", timeout=60, sleep=600, blocking_timeout=500).acquire()


@checks("`extend`")
def test_what_extend_adds_to(row, old, new, client):
    with old, new:
        for lock in old, new:
            client.expire(lock.name, 1000)
        old.extend(100)
        assert client.ttl("old") > 1000
        new.extend(100)
        assert 100 < new.left() <= 160
        for seconds in 0, -1:
            with pytest.raises(error_named(*row.new)):
                new.extend(seconds)


@checks("another thread releases the lock")
def test_release_by_another_thread(row, old, new, background):
    old_errors = AttributeError, redis.exceptions.LockError
    assert [error.__name__ for error in old_errors] == row.old
    with old, new:
        assert isinstance(background.submit(old.release).exception(), old_errors)
        assert isinstance(background.submit(new.release).exception(), error_named(*row.new))


@checks("a forked child process")
def test_release_by_a_forked_child(row, old, new, client):
    assert old.acquire()
    with new:
        if (child := os.fork()) == 0:
            try:
                old.release()
                new.release()
            finally:
                os._exit(0)
        os.waitpid(child, 0)
        assert (client.exists("old"), client.exists("new")) == (0, 1)


@checks("a `with` block raises, and the release fails too")
def test_block_and_release_both_fail(row, old, new, client):
    def fail_in(lock):
        with lock:
            client.delete(lock.name)
            raise KeyError

    with pytest.raises(redis.exceptions.LockNotOwnedError):
        fail_in(old)
    with pytest.raises(KeyError) as raised:
        fail_in(new)
    assert raised.value.__notes__


@checks("the key has another data type")
def test_key_of_another_type(row, old, new, client):
    assert old.acquire()
    for name in "old", "new":
        client.delete(name)
        client.lpush(name, "item")
    *methods, error = row.old
    for method in methods:
        with pytest.raises(error_named(error)):
            getattr(old, method)()
    assert new.locked()
    assert not new.acquire(blocking=False)


@checks("the token")
def test_token(row, valkey, client):
    with redis.Redis.from_url(valkey.url, encoding="latin-1") as latin:
        old, new = latin.lock("old"), redbolt.Lock(latin, "new")
        assert old.acquire(token="é")
        assert new.acquire(token="é")
        assert eval(row.old[0], {"lock": old}) == client.get("old") == "é".encode("latin-1")
        assert eval(row.new[0], {"lock": new}) == client.get("new") == "é".encode()
        with pytest.raises(AttributeError):
            exec(f"{row.new[1]} = b'other'", {"lock": new})
        new.release()


@checks("`token=`")
def test_refused_attempt_of_redis_py_leaves_a_shared_token(row, old, client):
    assert old.acquire(token="shared")
    assert not client.lock("old").acquire(blocking=False, token="shared")
    assert old.owned()


@checks("methods and scripts to override")
def test_nothing_to_override(row, old, new):
    for prefix in (code.removesuffix("...") for code in row.old):
        assert any(name.startswith(prefix) for name in dir(old))
        assert not any(name.startswith(prefix) for name in dir(new))
