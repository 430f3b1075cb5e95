"""Waiters poll instead of waking at once if the holder may commit its database transaction after the release:
inside Django's ``atomic``, and with ``wake=False``.
"""

import sys
from unittest import mock

import pytest
import redis

import redbolt
from redbolt._base.log import warn_once
from redbolt.compat import install
from redbolt.compat.redis_py._waiting import WaitingAcquire
from tests.support import forked
from tests.support.clients import SLACK
from tests.support.docs import ROOT

DJANGO_PROGRAM = """
import sys
from contextlib import closing

import django
from django.conf import settings
from django.db import transaction

from tests.compat.harness import Harness
from tests.compat.test_late_commit import waiter_listens

sqlite = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
settings.configure(DATABASES={"default": sqlite, "other": dict(sqlite)})
django.setup()
url, mode, library = sys.argv[1:]

with closing(Harness("threads", mode, library)) as harness:
    with harness.redbolt_lock(harness.connect(url), "outer", 50), transaction.atomic():
        pass
    assert waiter_listens(harness, url)

    print("entering atomic", file=sys.stderr)
    for alias in settings.DATABASES:
        with transaction.atomic(alias):
            assert not waiter_listens(harness, url)
    assert waiter_listens(harness, url)
"""
both_libraries = pytest.mark.parametrize("library", ["redis", "valkey"])


def waiter_listens(harness, node):
    """Acquire a lock that is released after the first attempt, and return whether the waiter listened."""
    client = harness.connect(node)
    harness.resolve(client.set("name", "taken"))
    begin_wait, pause = WaitingAcquire.begin_wait, WaitingAcquire.wait

    def release_and_begin(*arguments):
        with redis.Redis.from_url(getattr(node, "url", node)) as holder:
            holder.delete("name")
        return begin_wait(*arguments)

    with (
        mock.patch.object(WaitingAcquire, "begin_wait", release_and_begin),
        mock.patch.object(WaitingAcquire, "wait", autospec=True, side_effect=pause) as listen,
        harness.redbolt_lock(client, "name", 50, sleep=0.01, blocking_timeout=10 * SLACK) as lock,
    ):
        assert redbolt.engine(lock.inner).name in ("native", "pure")
    return listen.called


@pytest.fixture(autouse=True)
def uninstall():
    yield
    install()()


@both_libraries
def test_waiter_polls_after_wake_false_until_undo(harness, valkey, caplog):
    undo = install(wake=False)
    assert not waiter_listens(harness, valkey)

    undo()
    assert waiter_listens(harness, valkey)
    assert caplog.messages == []


def test_wake_false_wins_over_earlier_and_later_installs(harness, valkey, caplog):
    warn_once.cache_clear()
    assert install(wake=True) == install(wake=False) == install()
    assert caplog.messages == []

    install(wake=True)
    assert "install(wake=True) has no effect" in caplog.text
    assert not waiter_listens(harness, valkey)


def test_undo_of_an_earlier_installation_keeps_polling(harness, valkey):
    undo = install()
    undo()
    install(wake=False)
    undo()
    assert not waiter_listens(harness, valkey)


def test_string_for_the_wake_option_raises_type_error_and_installs_nothing():
    acquire = redis.lock.Lock.acquire
    with pytest.raises(TypeError, match="wake must be True or False"):
        install(wake="false")
    assert redis.lock.Lock.acquire is acquire


@pytest.mark.slow
@pytest.mark.gate
@both_libraries
def test_waiter_polls_and_warns_only_inside_django_atomic(valkey, mode, library, forced_engine):
    command = [sys.executable, "-c", DJANGO_PROGRAM, valkey.url, mode, library]
    done = forked.run(
        command, preload=forked.DJANGO, cwd=ROOT, capture_output=True, text=True, timeout=60 * SLACK
    )

    assert done.returncode == 0, done.stderr
    marker, warning = done.stderr.splitlines()
    assert marker == "entering atomic"
    assert "hold_until_commit" in warning
