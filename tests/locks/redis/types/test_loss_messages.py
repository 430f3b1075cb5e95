"""What the error and the log say about a lost lock."""

import re

import pytest

import redbolt
from redbolt import LockLost
from tests.support.actors import each_api
from tests.support.clients import LONG_NODE_TIMEOUT, eventually, raw

OVERRUN = r"held for [\d.]+ s, with a timeout of 40 s: pass renew=True"


def logged_losses(caplog):
    return [record.getMessage() for record in caplog.records if record.name == "redbolt.lost"]


@each_api
@pytest.mark.parametrize("lock_type", ["Lock", "ReentrantLock", "FairLock", "Semaphore"])
@pytest.mark.parametrize("call", ["release", "reacquire"])
def test_loss_message_says_that_the_holder_exceeded_its_timeout(
    actors, valkey, clock, caplog, lock_type, call
):
    actors.server = valkey
    lock = actors.lock(lock_type, 40, **({"permits": 1} if lock_type == "Semaphore" else {}))
    assert actors.do(lock.acquire)
    clock(50)
    actors.ask("FLUSHALL")
    with pytest.raises(LockLost, match=OVERRUN) as caught:
        actors.do(getattr(lock, call))
    assert "gone" not in str(caught.value)
    if call != "release":
        with pytest.raises(LockLost):
            actors.do(lock.release)
    assert logged_losses(caplog) == [f"LockLost: {caught.value}"]


@pytest.mark.parametrize("style", ["block", "transaction", "multi"])
@pytest.mark.parametrize(("seconds", "renew"), [(50, False), (0, False), (50, True)])
def test_loss_message_blames_the_timeout_only_for_an_expired_fixed_lease(
    valkey, engine_kind, clock, caplog, style, seconds, renew
):
    options = {"renew": renew, "engine": engine_kind, "node_timeout": LONG_NODE_TIMEOUT}
    lock, other = (redbolt.Lock(valkey.url, name, 40, **options) for name in ("name", "other"))
    block = {"block": lock, "transaction": lock.transaction("data"), "multi": redbolt.MultiLock(lock, other)}

    def work():
        with block[style] as data:
            if style == "transaction":
                data["data"] = 1
            raw(valkey, "DEL", "name")
            clock(seconds)

    with pytest.raises(LockLost) as caught:
        work()
    assert bool(re.search(OVERRUN, str(caught.value))) == (seconds > 0 and not renew)
    assert f"LockLost: {caught.value}" in logged_losses(caplog)


def test_loss_reported_only_through_on_lost_is_also_logged(valkey, caplog):
    lock = redbolt.Lock(valkey.url, "name", 40, on_lost=lambda *_: None, node_timeout=LONG_NODE_TIMEOUT)
    assert lock.acquire()
    lock.lease._shorten(1)
    eventually(lambda: logged_losses(caplog) == ["LockLost: lock 'name' was lost: it ran out"])
