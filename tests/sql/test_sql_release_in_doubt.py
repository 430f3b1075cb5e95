"""The reply to a release is lost: the row tells whether another holder has followed."""

import asyncio
import threading

import pytest

import redbolt.asyncio.sql
from redbolt import ReleaseUnconfirmed
from redbolt._sessions.backend import Unavailable
from redbolt._sql.row import RowGrant
from redbolt.sql import Lock
from tests.support.event_loops import eventually_async, run


def lose_next_reply(monkeypatch, meanwhile):
    remove = RowGrant.remove

    def unanswered(lease, *arguments):
        monkeypatch.setattr(RowGrant, "remove", remove)
        remove(lease, *arguments)
        meanwhile()
        raise Unavailable("no reply in time")

    monkeypatch.setattr(RowGrant, "remove", unanswered)


def test_it_counts_as_released_if_nobody_has_followed(database, monkeypatch):
    with Lock(database.url, "job") as lock:
        lose_next_reply(monkeypatch, lambda: None)
    assert not lock.locked()


@pytest.mark.gate
def test_it_is_unconfirmed_if_another_holder_has_come_and_gone(database, monkeypatch):
    def visit():
        with Lock(database.url, "job"):
            pass

    with pytest.raises(ReleaseUnconfirmed, match="may have been lost"), Lock(database.url, "job"):
        lose_next_reply(monkeypatch, visit)


@pytest.mark.gate
def test_a_release_that_is_cancelled_twice_is_left_to_its_worker(database, monkeypatch):
    """A second removal in the background would make the worker's own look like a loss."""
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
