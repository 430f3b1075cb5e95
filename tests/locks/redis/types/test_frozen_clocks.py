"""Users' tests stop or move the clocks with freezegun or time-machine. Locks keep their own time."""

from functools import partial

import freezegun
import pytest
import redis
import time_machine

import redbolt.compat
from tests.support.clients import raw

LIBRARIES = {
    "freezegun": partial(freezegun.freeze_time, real_asyncio=True),
    "time-machine": partial(time_machine.travel, tick=False),
}
pytestmark = [pytest.mark.heavy, pytest.mark.parametrize("date", ["2001-01-01", "2101-01-01"])]


@pytest.fixture(params=LIBRARIES)
def frozen(request, date):
    with LIBRARIES[request.param](date):
        yield


def test_waiter_times_out_and_the_holder_keeps_its_lease(valkey, make, frozen):
    lock = make(valkey.url)
    other = make(valkey.url)

    assert lock.acquire()
    assert not other.acquire(blocking_timeout=0.05)
    assert lock.held
    lock.release()
    assert other.acquire(blocking=False)
    other.release()


def test_installed_lock_waits_for_a_key_to_expire(valkey, forced_engine, frozen, request):
    request.addfinalizer(redbolt.compat.install())
    with redis.Redis.from_url(valkey.url) as client:
        raw(valkey, "SET", "chair", "other", "PX", 50)
        with client.lock("chair", timeout=30, sleep=0.01) as lock:
            assert lock.owned()
