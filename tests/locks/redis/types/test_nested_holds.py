"""What a reentrant lock's holds do around a loss, a renewal or a wrapped release."""

import pytest

import redbolt
from redbolt import LockLost
from redbolt._locks.redis.operations import extend
from tests.support.clients import raw


def test_loss_that_a_nested_acquire_notices_is_logged(valkey, engine_kind, caplog):
    lock = redbolt.ReentrantLock(valkey.url, "name", engine=engine_kind)
    lock.acquire()
    raw(valkey, "DEL", "name")
    with lock:
        assert lock.hold_count == 1
    assert caplog.messages == ["LockLost: lock 'name' is lost: its token is gone from the servers"]


def test_transaction_reports_its_loss_although_a_nested_acquire_was_not_released(valkey, engine_kind):
    lock = redbolt.ReentrantLock(valkey.url, "name", engine=engine_kind)
    with pytest.raises(LockLost, match="nothing was written"), lock.transaction("sales") as tx:
        tx["sales"] = 1
        lock.acquire()
        raw(valkey, "DEL", "name")
        assert not lock.owned()
    assert not raw(valkey, "EXISTS", "sales")


def test_renewal_just_after_an_extension_does_not_count_as_that_extension(valkey, engine_kind, monkeypatch):
    short, long = (
        redbolt.ReentrantLock(valkey.url, "name", timeout, engine=engine_kind) for timeout in (60, 3600)
    )
    set_ttl = extend._extend

    def then_renew(lock, engine, lease, *arguments):
        yield from set_ttl(lock, engine, lease, *arguments)
        yield from set_ttl(long, engine, lease, "renew", lambda now: 3_600_000, True)

    with short:
        long.acquire()
        with short:
            monkeypatch.setattr(extend, "_extend", then_renew)
            short.extend(90, replace_ttl=True)
            long.release()
            assert 60 < short.left() <= 90


def test_nested_block_calls_a_release_that_a_tracer_has_wrapped(valkey, engine_kind):
    class Traced:
        """Forwards all attributes, even ``__func__``, as the wrappers of wrapt do."""

        def __getattr__(self, name):
            return getattr(release, name)

        def __call__(self):
            counts.append(lock.hold_count)
            release()

    lock, counts = redbolt.ReentrantLock(valkey.url, "name", engine=engine_kind), []
    release, lock.release = lock.release, Traced()
    with lock, lock:
        pass
    assert counts[0] == 2
