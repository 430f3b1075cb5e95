"""Locks on a real PostgreSQL standby, before and after its promotion."""

import asyncio
from types import SimpleNamespace

import pytest

import redbolt.asyncio.sql
import redbolt.sql
from redbolt import LockLost, ReleaseUnconfirmed, SetupError
from redbolt.sql import Lock
from tests.support.clients import eventually
from tests.support.databases import PostgreSQL, Standby
from tests.support.middlebox import Middlebox

pytestmark = pytest.mark.optional

TTL = 300  # seconds: no renewal comes unless the test moves the clock


@pytest.fixture
def standby():
    with PostgreSQL() as primary:
        assert not Lock(primary.url, "job").locked()  # creates the table
        with Standby(primary) as standby:
            yield standby


def multi_host_url(standby):
    hosts = ",".join(f"127.0.0.1:{server.port}" for server in (standby, standby.primary))
    return f"postgresql://shop:secret@{hosts}/shop?target_session_attrs=read-write"


def locks_of_each_type(api, url, prefix):
    """Return a lock of each type, keyed by the name that a contender has to acquire.

    Each lock has its own connection, so that each release is the first call to notice the crash.
    """

    def new(lock_class, name):
        return lock_class(f"{url}&application_name={name}", name, TTL)

    plain, reentrant, member = (f"{prefix}-{kind}" for kind in ("plain", "reentrant", "member"))
    return {
        plain: new(api.Lock, plain),
        reentrant: new(api.ReentrantLock, reentrant),
        member: api.MultiLock(new(api.Lock, member), new(api.Lock, f"{prefix}-other")),
    }


def collect_exit_errors(url, action):
    """Call ``action(names)`` while holding a sync and an async lock of each type.

    Returns the error that each lock's exit raised, or None, by lock name.
    """
    sync_locks = locks_of_each_type(redbolt.sql, url, "thread")
    async_locks = locks_of_each_type(redbolt.asyncio.sql, url, "task")
    errors = dict.fromkeys([*sync_locks, *async_locks])

    def in_thread(names):
        if not names:
            return asyncio.run(in_task(list(async_locks)))
        try:
            with sync_locks[names[0]]:
                in_thread(names[1:])
        except (LockLost, ReleaseUnconfirmed) as error:
            errors[names[0]] = error

    async def in_task(names):
        if not names:
            return await asyncio.to_thread(action, list(errors))
        try:
            async with async_locks[names[0]]:
                await in_task(names[1:])
        except (LockLost, ReleaseUnconfirmed) as error:
            errors[names[0]] = error

    in_thread(list(sync_locks))
    return errors


def test_a_standby_is_refused_until_it_is_promoted(standby):
    lock = Lock(standby.url, "job")
    with Lock(standby.primary.url, "held"):
        standby.catch_up()
        for name in ("job", "held"):
            with pytest.raises(SetupError, match="standby"):
                Lock(standby.url, name).acquire(blocking_timeout=5)
            with pytest.raises(SetupError, match="standby"):
                asyncio.run(redbolt.asyncio.sql.Lock(standby.url, name).acquire(blocking_timeout=5))

    standby.take_over()
    with lock:
        assert lock.locked()


@pytest.mark.gate
@pytest.mark.parametrize("contenders_stay", [True, False], ids=["contenders stay", "contenders have left"])
def test_exit_raises_if_the_promoted_standby_never_received_the_lease(standby, contenders_stay):
    url = multi_host_url(standby)
    contenders = []
    standby.fall_behind()

    def fail_over(names):
        standby.take_over()
        for name in names:
            # A different URL gets its own connection, so the holders' dead connections are not replaced.
            contender = Lock(standby.url, name, TTL)
            assert contender.acquire(blocking_timeout=10)
            if contenders_stay:
                contenders.append(contender)
            else:
                contender.release()

    errors = collect_exit_errors(url, fail_over)

    assert [name for name, error in errors.items() if error is None] == []
    assert all(contender.locked() for contender in contenders)


@pytest.mark.gate
def test_a_lease_survives_a_failover_with_synchronous_replication(standby, clock):
    url = multi_host_url(standby)
    standby.become_synchronous()

    def expiry_times():
        return dict(standby.admin("SELECT name, expires FROM redbolt_locks"))

    def fail_over(names):
        standby.take_over()
        assert [name for name in names if Lock(standby.url, name).acquire(blocking=False)] == []

        before = expiry_times()
        clock(TTL / 3 + 1)
        eventually(
            lambda: all(end > before[name] for name, end in expiry_times().items()),
            20,
            "all leases are renewed",
        )

    errors = collect_exit_errors(url, fail_over)

    assert set(errors.values()) == {None}
    assert [name for name in errors if Lock(url, name).locked()] == []


@pytest.mark.gate
@pytest.mark.slow
def test_lease_is_renewed_on_open_connection_when_new_connections_reach_a_standby(standby, clock):
    def expiry_times():
        return dict(standby.primary.admin("SELECT name, expires FROM redbolt_locks"))

    def redirect(names):
        standby.catch_up()
        box.target = SimpleNamespace(host="127.0.0.1", port=standby.port)
        before = expiry_times()
        clock(TTL / 3 + 1)
        eventually(
            lambda: all(end > before[name] for name, end in expiry_times().items()),
            10,
            "all leases are renewed",
        )

    with Middlebox(SimpleNamespace(host="127.0.0.1", port=standby.primary.port)) as box:
        url = f"postgresql://shop:secret@127.0.0.1:{box.port}/shop?sslmode=disable"
        assert set(collect_exit_errors(url, redirect).values()) == {None}
