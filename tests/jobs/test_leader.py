"""`leader`: one of many processes leads, and is notified when that changes."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import threading
import time
from typing import Any

import pytest

import redbolt
import redbolt.asyncio
from redbolt.local import LocalNode, LocalNodes
from tests.support.clients import SLACK, eventually, raw
from tests.support.event_loops import run, soon
from tests.support.leases import DUE, LEASE

# The node timeout is longer than DUE, so that moving the clock does not fail a request in flight.
OPTIONS: dict[str, Any] = {"timeout": LEASE, "node_timeout": DUE + 5, "renew": True}


def no_thread_is_left() -> bool:
    return not any(thread.name.startswith("redbolt leader") for thread in threading.enumerate())


def test_one_leads_and_the_next_one_follows(engine_kind: str, valkey: LocalNode) -> None:
    news: list[tuple[int, bool]] = []
    made = [
        redbolt.leader(
            valkey.url, "worker", lambda leads, at=at: news.append((at, leads)), engine=engine_kind, **OPTIONS
        )
        for at in range(3)
    ]
    try:
        first = eventually(lambda: next((one for one in made if one.leads), None))
        assert first.wait(0)
        assert sum(one.leads for one in made) == 1
        others = [one for one in made if one is not first]
        assert not others[0].wait(0.05)
        first.close()
        assert not first.leads
        assert not first.wait()
        second = eventually(lambda: next((one for one in others if one.leads), None))
        at = made.index(first)
        assert news[:2] == [(at, True), (at, False)]
        assert news[2] == (made.index(second), True)
        assert repr(second) == "<Leader 'worker', leads>"
    finally:
        for one in made:
            one.close()
    eventually(lambda: raw(valkey, "EXISTS", "worker") == 0)


def test_a_lost_lead_is_reported_and_won_again(engine_kind: str, valkey: LocalNode, clock) -> None:
    news: list[bool] = []
    with redbolt.leader(valkey.url, "worker", news.append, engine=engine_kind, **OPTIONS) as me:
        assert me.wait(5 * SLACK)
        raw(valkey, "SET", "worker", "somebody else")
        clock(DUE)
        eventually(lambda: news == [True, False])
        assert not me.leads
        raw(valkey, "DEL", "worker")
        assert me.wait(5 * SLACK)
    assert news == [True, False, True, False]
    eventually(no_thread_is_left)


def test_a_user_can_also_ask_for_losses_of_the_lock(engine_kind: str, valkey: LocalNode, clock) -> None:
    reasons: list[str] = []

    def on_lost(lease: redbolt.Lease, reason: str) -> None:
        reasons.append(reason)

    with redbolt.leader(valkey.url, "worker", engine=engine_kind, on_lost=on_lost, **OPTIONS) as me:
        assert me.wait(5 * SLACK)
        raw(valkey, "DEL", "worker")
        clock(DUE)
        eventually(lambda: reasons)


def test_it_no_longer_leads_when_that_is_reported(engine_kind: str, valkey: LocalNode) -> None:
    seen: list[tuple[bool, bool]] = []
    begun = threading.Event()

    def note(leads: bool) -> None:
        assert begun.wait(5 * SLACK)
        seen.append((leads, me.leads))

    with redbolt.leader(valkey.url, "worker", note, engine=engine_kind) as me:
        begun.set()
        eventually(lambda: seen)
    assert seen == [(True, True), (False, False)]

    async def main() -> None:
        seen.clear()
        async with redbolt.asyncio.leader(
            valkey.url, "worker", lambda leads: seen.append((leads, me.leads)), engine=engine_kind
        ) as me:
            assert await me.wait(5 * SLACK)
            await soon(lambda: seen)
        await redbolt.asyncio.close()

    run(main)
    assert seen == [(True, True), (False, False)]


def test_a_callback_that_would_end_its_thread(engine_kind: str, valkey: LocalNode, clock) -> None:
    news: list[bool] = []

    def note(leads: bool) -> None:
        news.append(leads)
        if not leads:
            sys.exit()

    with redbolt.leader(valkey.url, "worker", note, engine=engine_kind, **OPTIONS) as me:
        assert me.wait(5 * SLACK)
        raw(valkey, "DEL", "worker")
        clock(DUE)
        eventually(lambda: news == [True, False, True])


def test_a_callback_that_awaits_a_cancelled_task(engine_kind: str, valkey: LocalNode, clock) -> None:
    """As one does that stops the work which it began."""

    async def main() -> None:
        news: list[bool] = []
        tasks: list[asyncio.Task[None]] = []

        async def note(leads: bool) -> None:
            news.append(leads)
            if leads:
                tasks.append(asyncio.create_task(asyncio.sleep(60)))
            else:
                tasks[-1].cancel()
                await tasks[-1]

        async with redbolt.asyncio.leader(valkey.url, "worker", note, engine=engine_kind, **OPTIONS) as me:
            assert await me.wait(5 * SLACK)
            raw(valkey, "DEL", "worker")
            clock(DUE)
            await soon(lambda: news == [True, False, True])
        assert news == [True, False, True, False]
        assert raw(valkey, "EXISTS", "worker") == 0
        await redbolt.asyncio.close()

    run(main)


@pytest.mark.slow
def test_arguments_for_waiting_do_not_apply(engine_kind: str, valkey: LocalNode) -> None:
    """The lead is waited for as long as it takes."""
    news: list[bool] = []

    async def main() -> None:
        async with redbolt.asyncio.leader(
            valkey.url, "worker", news.append, engine=engine_kind, blocking_timeout=0.01
        ) as me:
            assert not await me.wait(0.1)
        await redbolt.asyncio.close()

    with redbolt.Lock(valkey.url, "worker", engine=engine_kind):
        run(main)
        with redbolt.leader(valkey.url, "worker", news.append, engine=engine_kind, blocking=False) as me:
            before = raw(valkey, "INFO", "stats")["total_commands_processed"]
            assert not me.wait(0.1)
            assert raw(valkey, "INFO", "stats")["total_commands_processed"] - before < 20
        eventually(no_thread_is_left)
    assert news == []


def test_who_leads(engine_kind: str, valkey: LocalNode) -> None:
    """The holder of the lock is named after the place in the program that stands for the lead."""
    found = []
    with redbolt.leader(valkey.url, "worker", engine=engine_kind) as me:
        assert me.wait(5 * SLACK)
        found.append(me.lock.holder())

    async def main() -> None:
        async with redbolt.asyncio.leader(valkey.url, "worker", engine=engine_kind) as me:
            assert await me.wait(5 * SLACK)
            found.append(await me.lock.holder())
        await redbolt.asyncio.close()

    run(main)
    for holder in found:
        assert holder.caller == "leader"
        assert holder.place.startswith("test_leader.py:")


def test_the_fence_of_the_lead(engine_kind: str, valkey: LocalNode) -> None:
    with redbolt.leader(valkey.url, "worker", engine=engine_kind, fence=True) as me:
        assert me.wait(5 * SLACK)
        first = me.lock.fence

    async def main() -> None:
        async with redbolt.asyncio.leader(valkey.url, "worker", engine=engine_kind, fence=True) as me:
            assert await me.wait(5 * SLACK)
            assert me.lock.fence > first
        await redbolt.asyncio.close()

    run(main)


def test_a_pause_follows_a_fault(
    engine_kind: str, valkey: LocalNode, clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also after a lead that was lost while `on_change` ran."""
    tries: list[float] = []
    made: list[redbolt.Leader] = []

    def refused(lock: redbolt.Lock, **options: Any) -> None:
        tries.append(time.monotonic())
        raise redbolt.SetupError("no permission")

    def note(leads: bool) -> None:
        if leads:
            monkeypatch.setattr(redbolt.Lock, "acquire", refused)
            raw(valkey, "DEL", "worker")
            clock(DUE)
            eventually(lambda: made and not made[0].leads)

    monkeypatch.setattr("redbolt.election._ERROR_BACKOFF", 0.2)
    with redbolt.leader(valkey.url, "worker", note, engine=engine_kind, **OPTIONS) as me:
        made.append(me)
        eventually(lambda: len(tries) >= 2)
    assert tries[1] - tries[0] >= 0.2


@pytest.mark.skipif(not hasattr(os, "fork"), reason="this system has no os.fork")
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_child_process_does_not_wait_for_its_parents_lead(engine_kind: str, valkey: LocalNode) -> None:
    with redbolt.leader(valkey.url, "worker", engine=engine_kind) as me:
        assert me.wait(5 * SLACK)
        child = os.fork()
        if child == 0:
            code = 1
            try:
                signal.alarm(round(10 * SLACK))
                code = 2 + me.wait()
            finally:
                os._exit(code)
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 2


def test_for_tasks(engine_kind: str, valkey: LocalNode, clock) -> None:
    async def main() -> None:
        news: list[bool] = []

        async def note(leads: bool) -> None:
            news.append(leads)

        async with redbolt.asyncio.leader(valkey.url, "worker", note, engine=engine_kind, **OPTIONS) as first:
            assert await first.wait(5 * SLACK)
            async with redbolt.asyncio.leader(valkey.url, "worker", engine=engine_kind, **OPTIONS) as second:
                assert not await second.wait(0.05)
                assert repr(second) == "<Leader 'worker', does not lead>"
                raw(valkey, "DEL", "worker")
                clock(DUE)
                await soon(lambda: news[:2] == [True, False])
                await first.close()
                assert await second.wait(5 * SLACK)
        assert not first.leads
        assert not await first.wait()
        await redbolt.asyncio.close()

    run(main)
    assert raw(valkey, "EXISTS", "worker") == 0


def test_on_several_servers(engine_kind: str, valkeys: LocalNodes) -> None:
    urls = [node.url for node in valkeys]
    with redbolt.leader(urls, "worker", engine=engine_kind, node_timeout=2) as me:
        assert me.wait(5 * SLACK)
        assert type(me.lock) is redbolt.RedLock


def test_what_cannot_work(valkey: LocalNode) -> None:
    for module in (redbolt, redbolt.asyncio):
        with pytest.raises(TypeError, match="on_change must be callable"):
            module.leader(valkey.url, "worker", "me")  # type: ignore[arg-type]
    assert asyncio


@pytest.mark.slow
def test_work_in_the_callback_is_stopped_by_a_loss_and_by_close(
    engine_kind: str, valkey: LocalNode, clock
) -> None:
    news: list[object] = []
    stop = threading.Event()

    def work(leads: bool) -> None:
        news.append(leads)
        if not leads:
            stop.set()
            return
        stop.clear()
        if stop.wait(5 * SLACK):
            news.append(f"stopped with {raw(valkey, 'EXISTS', 'worker')} key")

    with redbolt.leader(valkey.url, "worker", work, engine=engine_kind, **OPTIONS) as me:
        assert me.wait(5 * SLACK)
        raw(valkey, "DEL", "worker")
        clock(DUE)
        eventually(lambda: len(news) >= 5)
    assert news == [True, False, "stopped with 0 key", False, True, False, "stopped with 1 key", False]


@pytest.mark.slow
def test_a_slow_start_is_told_of_a_loss_meanwhile_and_afterwards(
    engine_kind: str, valkey: LocalNode, clock
) -> None:
    news: list[object] = []

    async def main() -> None:
        async def start(leads: bool) -> None:
            news.append(leads)
            if leads:
                raw(valkey, "SET", "worker", "somebody else")
                clock(DUE)
                await soon(lambda: False in news)
                news.append("started")

        async with redbolt.asyncio.leader(valkey.url, "worker", start, engine=engine_kind, **OPTIONS):
            await soon(lambda: len(news) == 4)
        await redbolt.asyncio.close()

    run(main)
    assert news == [True, False, "started", False]


@pytest.mark.parametrize(("options", "grows"), [({}, True), ({"sleep": 0.1}, False)])
def test_the_pauses_of_a_polling_standby_grow(engine_kind, valkey, monkeypatch, options, grows):
    pauses, pause = [], redbolt.Retry.pause
    monkeypatch.setattr(redbolt.Retry, "pause", lambda *args: pauses.append(pause(*args)) or 0.002)
    raw(valkey, "SET", "worker", "the leader")
    with redbolt.leader(valkey.url, "worker", engine=engine_kind, waiting="polling", **options) as me:
        eventually(lambda: len(pauses) > 50)
        raw(valkey, "DEL", "worker")
        assert me.wait(5 * SLACK)
    assert 1 < max(pauses) <= 3 if grows else max(pauses) <= 0.1
