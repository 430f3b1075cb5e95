"""A context manager that does nothing without ``with`` logs a warning if it is never entered."""

import asyncio
import gc
import subprocess
import sys
from contextlib import suppress
from unittest import mock

import pytest

import redbolt
import redbolt.asyncio
import redbolt.asyncio.sql
from redbolt._base.log import warn_once
from tests.support.clients import LONG_NODE_TIMEOUT


def make_lock(api, url, name="name"):
    return api.Lock(url, name, node_timeout=LONG_NODE_TIMEOUT)


def make_multi_lock(api, url):
    return api.MultiLock(make_lock(api, url), make_lock(api, url, "other"))


SYNC_MANAGERS = {
    "resume": lambda url: make_lock(redbolt, url).resume("wrong"),
    "resume of a RedLock": lambda url: redbolt.RedLock([url], "name", node_timeout=LONG_NODE_TIMEOUT).resume(
        "wrong"
    ),
    "transaction": lambda url: make_lock(redbolt, url).transaction("key"),
    "transaction of a MultiLock": lambda url: make_multi_lock(redbolt, url).transaction("key"),
}
ASYNC_MANAGERS = {
    "resume in a task": lambda url: make_lock(redbolt.asyncio, url).resume("wrong"),
    "transaction in a task": lambda url: make_lock(redbolt.asyncio, url).transaction("key"),
    "transaction of a MultiLock in a task": lambda url: make_multi_lock(redbolt.asyncio, url).transaction(
        "key"
    ),
    "guard": lambda url: make_lock(redbolt.asyncio, url).guard(),
}
MANAGERS = SYNC_MANAGERS | ASYNC_MANAGERS


@pytest.fixture
def warnings(caplog):
    """Return a function that lists this test's warnings about context managers that were never entered."""
    gc.collect()  # collect the garbage of earlier tests
    warn_once.cache_clear()
    return lambda: [message for message in caplog.messages if "never entered" in message]


@pytest.mark.parametrize("case", MANAGERS)
def test_unentered_manager_warns_once_and_shows_the_with_statement(valkey, warnings, case):
    for _ in range(2):
        MANAGERS[case](valkey.url)
    (message,) = warnings()
    statement = "with" if case in SYNC_MANAGERS else "async with"
    assert f"write '{statement} lock.{case.split()[0]}(" in message


def test_unentered_sql_lock_guard_warns(warnings):
    redbolt.asyncio.sql.Lock("postgresql://user@127.0.0.1:1/never_connected", "name").guard()
    assert len(warnings()) == 1


def test_a_manager_in_a_reference_cycle_warns_when_it_is_collected(valkey, warnings):
    cycle = [MANAGERS["transaction"](valkey.url)]
    cycle.append(cycle)
    assert not warnings()
    del cycle
    gc.collect()
    assert len(warnings()) == 1


@pytest.mark.parametrize("case", MANAGERS)
def test_no_warning_follows_a_with_statement_even_if_it_fails(valkey, warnings, case):
    async def in_task():
        async with MANAGERS[case](valkey.url):
            pass

    with suppress(redbolt.LockNotOwned):
        if case in ASYNC_MANAGERS:
            asyncio.run(in_task())
        else:
            with MANAGERS[case](valkey.url):
                pass
    gc.collect()
    assert not warnings()


@pytest.mark.parametrize("api", [redbolt, redbolt.asyncio])
@pytest.mark.parametrize("method", ["resume", "transaction"])
def test_no_warning_follows_a_refused_argument(valkey, warnings, api, method):
    with pytest.raises(TypeError):
        getattr(make_lock(api, valkey.url), method)(None)
    gc.collect()
    assert not warnings()


@pytest.mark.heavy
def test_unentered_manager_warns_without_a_traceback_at_interpreter_exit(valkey):
    program = f"import redbolt; kept = redbolt.Lock({valkey.url!r}, 'name').resume('wrong')"
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    (line,) = ended.stderr.splitlines()
    assert "never entered" in line


@pytest.mark.parametrize("case", MANAGERS)
def test_mocked_enter_logs_no_warning(valkey, warnings, case):
    manager = MANAGERS[case](valkey.url)
    with mock.patch.object(type(manager), "__enter__" if case in SYNC_MANAGERS else "__aenter__"):
        del manager
    assert not warnings()
