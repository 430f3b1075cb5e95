"""`with` and `async with` call an `acquire` and a `release` that a test has replaced."""

from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest

import redbolt
from tests.support.clients import raw


def test_a_block_with_both_methods_mocked(caller, valkey):
    engine_kind = caller.api.Lock
    with (
        mock.patch.object(engine_kind, "acquire") as acquire,
        mock.patch.object(engine_kind, "release") as release,
    ):
        acquire.return_value = True
        assert caller.inside(engine_kind(valkey.url, "name"), lambda: raw(valkey, "EXISTS", "name")) == 0
        acquire.return_value = False
        with pytest.raises(
            redbolt.LockTimeout, match=r"waiting for lock '[^']*'$"
        ):  # no server was asked for the holder
            caller.inside(engine_kind(valkey.url, "name"), pytest.fail)
    assert (acquire.call_count, release.call_count) == (2, 1)


@pytest.mark.parametrize("method", ["acquire", "release"])
def test_a_spy_sees_the_call(caller, valkey, method):
    lock = caller.api.Lock(valkey.url, "name")
    with mock.patch.object(lock, method, wraps=getattr(lock, method)) as spy:
        assert caller.inside(lock, lambda: raw(valkey, "EXISTS", "name")) == 1
    spy.assert_called_once_with()
    assert not raw(valkey, "EXISTS", "name")


def test_a_block_without_a_lease_leaves_that_of_another_thread(engine_kind, valkey):
    def pretend():
        with mock.patch.object(lock, "acquire"), mock.patch.object(lock, "release"), lock:
            pass

    with redbolt.Lock(valkey.url, "name", engine=engine_kind) as lock, ThreadPoolExecutor(1) as pool:
        pool.submit(pretend).result()
        assert lock.owned()
