"""A signal handler or a finalizer may use a lock while its thread sets up its first ``with`` block."""

import sys
from concurrent.futures import ThreadPoolExecutor

import redbolt
from redbolt._locks.holders import with_statements
from tests.support.clients import raw


def test_handler_can_use_a_lock_while_the_first_exit_is_bound(valkey, forced_engine):
    outer = redbolt.Lock(valkey.url, "outer", timeout=60)
    inner = redbolt.Lock(valkey.url, "inner", timeout=60)
    held_in_handler = []

    def handle(frame, event, argument):
        is_in_module = frame.f_globals is vars(with_statements)
        if event == "call" and is_in_module and frame.f_code.co_name not in ("_bind", "last_exit"):
            sys.setprofile(None)
            with inner:
                held_in_handler.append(inner.owned())

    def enter_first_block():
        sys.setprofile(handle)
        with outer:
            return outer.owned()

    with ThreadPoolExecutor(1) as new_thread:
        assert new_thread.submit(enter_first_block).result()
    assert held_in_handler == [True]
    assert raw(valkey, "EXISTS", "outer", "inner") == 0
