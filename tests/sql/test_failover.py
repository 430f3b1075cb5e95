"""A real standby of PostgreSQL, before and after it is promoted."""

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

LEASE = 300  # seconds: no renewal comes unless the test moves the clock


@pytest.fixture
def standby():
    with PostgreSQL() as primary:
        assert not Lock(primary.url, "job").locked()  # creates the table
        with Standby(primary) as made:
            yield made


def url_of_both(standby):
    hosts = ",".join(f"127.0.0.1:{server.port}" for server in (standby, standby.primary))
    return f"postgresql://shop:secret@{hosts}/shop?target_session_attrs=read-write"


def each_type(api, url, prefix):
    """A lock of each type, by the name that a rival has to take.

    Each has a connection of its own, so that each release is the first call to meet the crash.
    """

    def new(lock_class, name):
        return lock_class(f"{url}&application_name={name}", name, LEASE)

    plain, reentrant, member = (f"{prefix}-{kind}" for kind in ("plain", "reentrant", "member"))
    return {
        plain: new(api.Lock, plain),
        reentrant: new(api.ReentrantLock, reentrant),
        member: api.MultiLock(new(api.Lock, member), new(api.Lock, f"{prefix}-other")),
    }


def errors_of_blocks(url, meanwhile):
    """Call ``meanwhile(names)`` inside a block of each type, of a thread and of a task.

    Returns what the end of each block has raised, or None, by name.
    """
    of_thread = each_type(redbolt.sql, url, "thread")
    of_task = each_type(redbolt.asyncio.sql, url, "task")
    errors = dict.fromkeys([*of_thread, *of_task])

    def in_thread(names):
        if not names:
            return asyncio.run(in_task(list(of_task)))
        try:
            with of_thread[names[0]]:
                in_thread(names[1:])
        except (LockLost, ReleaseUnconfirmed) as error:
            errors[names[0]] = error

    async def in_task(names):
        if not names:
            return await asyncio.to_thread(meanwhile, list(errors))
        try:
            async with of_task[names[0]]:
                await in_task(names[1:])
        except (LockLost, ReleaseUnconfirmed) as error:
            errors[names[0]] = error

    in_thread(list(of_thread))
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
@pytest.mark.parametrize("rivals_stay", [True, False], ids=["rivals stay", "rivals have left"])
def test_a_block_reports_a_lease_that_the_promoted_standby_never_received(standby, rivals_stay):
    url = url_of_both(standby)
    rivals = []
    standby.fall_behind()

    def fail_over(names):
        standby.take_over()
        for name in names:
            rival = Lock(standby.url, name, LEASE)  # another URL, so the holders keep their dead connections
            assert rival.acquire(blocking_timeout=10)
            if rivals_stay:
                rivals.append(rival)
            else:
                rival.release()

    errors = errors_of_blocks(url, fail_over)

    assert [name for name, error in errors.items() if error is None] == []
    assert all(rival.locked() for rival in rivals)


@pytest.mark.gate
def test_a_lease_survives_a_failover_with_synchronous_replication(standby, clock):
    url = url_of_both(standby)
    standby.become_synchronous()

    def expiry_times():
        return dict(standby.admin("SELECT name, expires FROM redbolt_locks"))

    def fail_over(names):
        standby.take_over()
        assert [name for name in names if Lock(standby.url, name).acquire(blocking=False)] == []

        before = expiry_times()
        clock(LEASE / 3 + 1)
        eventually(lambda: all(end > before[name] for name, end in expiry_times().items()), 20, "renewals")

    errors = errors_of_blocks(url, fail_over)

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
        clock(LEASE / 3 + 1)
        eventually(lambda: all(end > before[name] for name, end in expiry_times().items()), 10, "renewals")

    with Middlebox(SimpleNamespace(host="127.0.0.1", port=standby.primary.port)) as box:
        url = f"postgresql://shop:secret@127.0.0.1:{box.port}/shop?sslmode=disable"
        assert set(errors_of_blocks(url, redirect).values()) == {None}
