"""The caches of the native steps give the same results as ordinary lookups."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import redbolt
from redbolt._locks.holders.callers import calling_thread

MORE_THAN_CACHED = 600


def test_threads_that_alternate_at_one_line_each_get_their_current_name(valkey):
    def caller_in_token(thread_name):
        threading.current_thread().name = thread_name
        with redbolt.Lock(valkey.url, "name") as lock:
            return lock.holder().caller

    names = ["first", "second", "first", "second", "renamed", "first"]
    with ThreadPoolExecutor(1) as one, ThreadPoolExecutor(1) as other:
        found = [
            pool.submit(caller_in_token, each).result()
            for pool, each in zip([one, other] * 3, names, strict=True)
        ]

    assert found == names


@pytest.mark.heavy
def test_a_thread_never_gets_the_caller_of_another_thread(valkey):
    steps = redbolt.Lock(valkey.url, "name")._lock_steps

    def is_own_caller():
        return steps.calling_thread() is steps.calling_thread() is calling_thread()

    for _ in range(MORE_THAN_CACHED):
        with ThreadPoolExecutor(1) as pool:
            assert pool.submit(is_own_caller).result()
        assert is_own_caller()


def test_locks_work_whatever_the_order_of_their_attributes(valkey):
    usual, reordered = (redbolt.Lock(valkey.url, f"name:{number}") for number in range(2))
    vars(reordered).update({key: vars(reordered).pop(key) for key in reversed([*vars(reordered)])})

    for lock, other in [(usual, reordered), (reordered, usual)] * 20:
        with lock:
            assert (lock.owned(), other.locked()) == (True, False)
