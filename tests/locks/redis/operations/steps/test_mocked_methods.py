"""`with` and `async with` call an `acquire` and a `release` that a test has replaced."""

from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest

import redbolt
from tests.support.clients import raw


def test_with_block_calls_mocked_acquire_and_release(caller, valkey):
    lock_class = caller.api.Lock
    with (
        mock.patch.object(lock_class, "acquire") as acquire,
        mock.patch.object(lock_class, "release") as release,
    ):
        acquire.return_value = True
        assert caller.run_in_block(lock_class(valkey.url, "name"), lambda: raw(valkey, "EXISTS", "name")) == 0
        acquire.return_value = False
        with pytest.raises(
            redbolt.LockTimeout, match=r"waiting for lock '[^']*'$"
        ):  # the message names no holder, because no server was queried
            caller.run_in_block(lock_class(valkey.url, "name"), pytest.fail)
    assert (acquire.call_count, release.call_count) == (2, 1)


@pytest.mark.parametrize("method", ["acquire", "release"])
def test_with_block_calls_a_spy_on_acquire_or_release(caller, valkey, method):
    lock = caller.api.Lock(valkey.url, "name")
    with mock.patch.object(lock, method, wraps=getattr(lock, method)) as spy:
        assert caller.run_in_block(lock, lambda: raw(valkey, "EXISTS", "name")) == 1
    spy.assert_called_once_with()
    assert not raw(valkey, "EXISTS", "name")


def test_mocked_block_does_not_release_another_threads_lease(engine_kind, valkey):
    def run_mocked_block():
        with mock.patch.object(lock, "acquire"), mock.patch.object(lock, "release"), lock:
            pass

    with redbolt.Lock(valkey.url, "name", engine=engine_kind) as lock, ThreadPoolExecutor(1) as pool:
        pool.submit(run_mocked_block).result()
        assert lock.owned()
