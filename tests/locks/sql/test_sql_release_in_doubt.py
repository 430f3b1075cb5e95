"""If the reply to a release is lost, the row shows whether somebody else has acquired the lock since."""

import asyncio
import threading

import pytest

import redbolt.asyncio.sql
from redbolt import ReleaseUnconfirmed
from redbolt._locks.sessions.backend import Unavailable
from redbolt._locks.sql.row import RowGrant
from redbolt.sql import Lock
from tests.support.event_loops import eventually_async, run


def lose_next_reply(monkeypatch, meanwhile):
    remove = RowGrant.remove

    def remove_and_lose_reply(lease, *arguments):
        monkeypatch.setattr(RowGrant, "remove", remove)
        remove(lease, *arguments)
        meanwhile()
        raise Unavailable("no reply in time")

    monkeypatch.setattr(RowGrant, "remove", remove_and_lose_reply)


def test_release_with_a_lost_reply_succeeds_if_nobody_acquired_since(database, monkeypatch):
    with Lock(database.url, "job") as lock:
        lose_next_reply(monkeypatch, lambda: None)
    assert not lock.locked()


@pytest.mark.gate
def test_release_with_a_lost_reply_is_unconfirmed_if_somebody_acquired_since(database, monkeypatch):
    def acquire_and_release():
        with Lock(database.url, "job"):
            pass

    with pytest.raises(ReleaseUnconfirmed, match="may have been lost"), Lock(database.url, "job"):
        lose_next_reply(monkeypatch, acquire_and_release)


@pytest.mark.gate
def test_release_that_is_cancelled_twice_is_completed_by_its_worker_thread(database, monkeypatch):
    """Cancellation must not start a second release, or the worker thread would report a lost lock."""
    began, may_go_on, grants = threading.Event(), threading.Event(), []
    release = RowGrant.release

    def late_release(grant, *arguments):
        grants.append(grant)
        began.set()
        may_go_on.wait(30)
        yield from release(grant, *arguments)

    async def block():
        async with redbolt.asyncio.sql.Lock(database.url, "job"):
            pass

    async def main():
        task = asyncio.create_task(block())
        await eventually_async(began.is_set)
        while task.cancel():
            await asyncio.sleep(0)
        is_abandoned = grants[0].is_abandoned
        may_go_on.set()
        await eventually_async(lambda: not Lock(database.url, "job").locked())
        assert (is_abandoned, grants[0].lost) == (False, "")

    monkeypatch.setattr(RowGrant, "release", late_release)
    run(main)
