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
from tests.support.clients import PATIENT


def lock(api, url, name="name"):
    return api.Lock(url, name, node_timeout=PATIENT)


def both(api, url):
    return api.MultiLock(lock(api, url), lock(api, url, "other"))


FOR_THREADS = {
    "resume": lambda url: lock(redbolt, url).resume("wrong"),
    "resume of a RedLock": lambda url: redbolt.RedLock([url], "name", node_timeout=PATIENT).resume("wrong"),
    "transaction": lambda url: lock(redbolt, url).transaction("key"),
    "transaction of a MultiLock": lambda url: both(redbolt, url).transaction("key"),
}
FOR_TASKS = {
    "resume in a task": lambda url: lock(redbolt.asyncio, url).resume("wrong"),
    "transaction in a task": lambda url: lock(redbolt.asyncio, url).transaction("key"),
    "transaction of a MultiLock in a task": lambda url: both(redbolt.asyncio, url).transaction("key"),
    "guard": lambda url: lock(redbolt.asyncio, url).guard(),
}
MANAGERS = FOR_THREADS | FOR_TASKS


@pytest.fixture
def warnings(caplog):
    """A function that returns the warnings of this test about what was never entered."""
    gc.collect()  # what earlier tests have left
    warn_once.cache_clear()
    return lambda: [message for message in caplog.messages if "never entered" in message]


@pytest.mark.parametrize("way", MANAGERS)
def test_one_warning_names_the_method_and_the_statement(valkey, warnings, way):
    for _ in range(2):
        MANAGERS[way](valkey.url)
    (message,) = warnings()
    statement = "with" if way in FOR_THREADS else "async with"
    assert f"write '{statement} lock.{way.split()[0]}(" in message


def test_the_guard_of_a_lock_in_a_database_warns(warnings):
    redbolt.asyncio.sql.Lock("postgresql://user@127.0.0.1:1/never_connected", "name").guard()
    assert len(warnings()) == 1


def test_a_manager_in_a_reference_cycle_warns_when_it_is_collected(valkey, warnings):
    cycle = [MANAGERS["transaction"](valkey.url)]
    cycle.append(cycle)
    assert not warnings()
    del cycle
    gc.collect()
    assert len(warnings()) == 1


@pytest.mark.parametrize("way", MANAGERS)
def test_no_warning_follows_a_with_statement_even_if_it_fails(valkey, warnings, way):
    async def in_task():
        async with MANAGERS[way](valkey.url):
            pass

    with suppress(redbolt.LockNotOwned):
        if way in FOR_TASKS:
            asyncio.run(in_task())
        else:
            with MANAGERS[way](valkey.url):
                pass
    gc.collect()
    assert not warnings()


@pytest.mark.parametrize("api", [redbolt, redbolt.asyncio])
@pytest.mark.parametrize("method", ["resume", "transaction"])
def test_no_warning_follows_a_refused_argument(valkey, warnings, api, method):
    with pytest.raises(TypeError):
        getattr(lock(api, valkey.url), method)(None)
    gc.collect()
    assert not warnings()


def test_a_manager_that_lives_until_the_exit_causes_no_traceback(valkey):
    program = f"import redbolt; kept = redbolt.Lock({valkey.url!r}, 'name').resume('wrong')"
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    (line,) = ended.stderr.splitlines()
    assert "never entered" in line


@pytest.mark.parametrize("way", MANAGERS)
def test_mocked_enter_logs_no_warning(valkey, warnings, way):
    manager = MANAGERS[way](valkey.url)
    with mock.patch.object(type(manager), "__enter__" if way in FOR_THREADS else "__aenter__"):
        del manager
    assert not warnings()
