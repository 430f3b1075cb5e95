"""Waiters poll instead of waking at once if the holder may commit its database transaction after the release:
inside Django's ``atomic``, after a release in an SQLAlchemy transaction, and with ``wake=False``.
"""

import sys
from contextvars import copy_context
from types import SimpleNamespace
from unittest import mock

import pytest
import redis
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session

import redbolt
from redbolt._base.clock import now_ns
from redbolt._base.log import warn_once
from redbolt.compat import install
from redbolt.compat.redis_py import _early_releases
from redbolt.compat.redis_py._release_watch import ReleaseWatch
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


@pytest.fixture
def session(monkeypatch):
    monkeypatch.setattr(_early_releases, "_names", set())
    engine = create_engine("sqlite://")
    with Session(engine) as session:
        yield session
    engine.dispose()


def query(session):
    session.execute(text("SELECT 1"))


def release_after(harness, node, name, body):
    """Hold a lock around ``body``, all in one thread or task."""
    install()
    client = harness.connect(node)
    if not harness.for_asyncio:
        with client.lock(name):
            body()
        return

    async def hold():
        async with client.lock(name):
            body()

    harness.resolve(hold())


def test_waiter_polls_only_for_a_lock_that_was_released_in_a_transaction(harness, valkey, session):
    release_after(harness, valkey, "other", lambda: query(session))
    session.close()
    assert waiter_listens(harness, valkey)

    release_after(harness, valkey, "name", lambda: (query(session), session.commit()))
    assert waiter_listens(harness, valkey)

    session.connection(execution_options={"isolation_level": "AUTOCOMMIT"})
    release_after(harness, valkey, "name", lambda: query(session))
    assert waiter_listens(harness, valkey)

    session.close()
    copy_context().run(query, session)  # as a dependency of FastAPI does
    release_after(harness, valkey, b"name", lambda: query(session))
    assert not waiter_listens(harness, valkey)


def test_first_release_in_a_transaction_does_not_end_a_wait(session):
    install()
    lock = SimpleNamespace(name="name", do_acquire=None)

    def release(*_):
        query(session)
        _early_releases.note_release(lock)
        yield from ()

    began_ns = now_ns()
    with mock.patch.object(ReleaseWatch, "wait", release):
        [sleep] = WaitingAcquire(release, lock, (), {}).wait(None, 60)
    assert sleep.until_ns >= began_ns + 60e9


def test_names_of_early_releases_are_limited(session, monkeypatch):
    monkeypatch.setattr(_early_releases, "_MAX_NAMES", 2)
    install()
    query(session)
    for name in "abc":
        _early_releases.note_release(SimpleNamespace(name=name))
    assert _early_releases._names == {"c"}
