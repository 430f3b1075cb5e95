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
from tests.support.event_loops import eventually_async, run
from tests.support.leases import LEASE, RENEWAL_DUE

# The node timeout exceeds RENEWAL_DUE, so that a clock jump does not time out a request in flight.
OPTIONS: dict[str, Any] = {"timeout": LEASE, "node_timeout": RENEWAL_DUE + 5, "renew": True}


def no_thread_is_left() -> bool:
    return not any(thread.name.startswith("redbolt leader") for thread in threading.enumerate())


def test_only_one_candidate_leads_and_another_takes_over_after_close(
    engine_kind: str, valkey: LocalNode
) -> None:
    changes: list[tuple[int, bool]] = []
    candidates = [
        redbolt.leader(
            valkey.url,
            "worker",
            lambda leads, index=index: changes.append((index, leads)),
            engine=engine_kind,
            **OPTIONS,
        )
        for index in range(3)
    ]
    try:
        first = eventually(lambda: next((candidate for candidate in candidates if candidate.leads), None))
        assert first.wait(0)
        assert sum(candidate.leads for candidate in candidates) == 1
        others = [candidate for candidate in candidates if candidate is not first]
        assert not others[0].wait(0.05)
        first.close()
        assert not first.leads
        assert not first.wait()
        second = eventually(lambda: next((candidate for candidate in others if candidate.leads), None))
        index = candidates.index(first)
        assert changes[:2] == [(index, True), (index, False)]
        assert changes[2] == (candidates.index(second), True)
        assert repr(second) == "<Leader 'worker', leads>"
    finally:
        for candidate in candidates:
            candidate.close()
    eventually(lambda: raw(valkey, "EXISTS", "worker") == 0)


def test_lost_leadership_is_reported_and_regained(engine_kind: str, valkey: LocalNode, clock) -> None:
    changes: list[bool] = []
    with redbolt.leader(valkey.url, "worker", changes.append, engine=engine_kind, **OPTIONS) as leader:
        assert leader.wait(5 * SLACK)
        raw(valkey, "SET", "worker", "somebody else")
        clock(RENEWAL_DUE)
        eventually(lambda: changes == [True, False])
        assert not leader.leads
        raw(valkey, "DEL", "worker")
        assert leader.wait(5 * SLACK)
    assert changes == [True, False, True, False]
    eventually(no_thread_is_left)


def test_leader_calls_the_on_lost_callback(engine_kind: str, valkey: LocalNode, clock) -> None:
    reasons: list[str] = []

    def on_lost(lease: redbolt.Lease, reason: str) -> None:
        reasons.append(reason)

    with redbolt.leader(valkey.url, "worker", engine=engine_kind, on_lost=on_lost, **OPTIONS) as leader:
        assert leader.wait(5 * SLACK)
        raw(valkey, "DEL", "worker")
        clock(RENEWAL_DUE)
        eventually(lambda: reasons)


def test_leads_attribute_is_updated_before_on_change_is_called(engine_kind: str, valkey: LocalNode) -> None:
    seen: list[tuple[bool, bool]] = []
    begun = threading.Event()

    def on_change(leads: bool) -> None:
        assert begun.wait(5 * SLACK)
        seen.append((leads, leader.leads))

    with redbolt.leader(valkey.url, "worker", on_change, engine=engine_kind) as leader:
        begun.set()
        eventually(lambda: seen)
    assert seen == [(True, True), (False, False)]

    async def main() -> None:
        seen.clear()
        async with redbolt.asyncio.leader(
            valkey.url, "worker", lambda leads: seen.append((leads, leader.leads)), engine=engine_kind
        ) as leader:
            assert await leader.wait(5 * SLACK)
            await eventually_async(lambda: seen)
        await redbolt.asyncio.close()

    run(main)
    assert seen == [(True, True), (False, False)]


def test_election_continues_if_the_callback_calls_sys_exit(
    engine_kind: str, valkey: LocalNode, clock
) -> None:
    changes: list[bool] = []

    def on_change(leads: bool) -> None:
        changes.append(leads)
        if not leads:
            sys.exit()

    with redbolt.leader(valkey.url, "worker", on_change, engine=engine_kind, **OPTIONS) as leader:
        assert leader.wait(5 * SLACK)
        raw(valkey, "DEL", "worker")
        clock(RENEWAL_DUE)
        eventually(lambda: changes == [True, False, True])


def test_election_continues_if_the_callback_awaits_a_cancelled_task(
    engine_kind: str, valkey: LocalNode, clock
) -> None:
    """A callback typically cancels and awaits its worker task when leadership is lost."""

    async def main() -> None:
        changes: list[bool] = []
        tasks: list[asyncio.Task[None]] = []

        async def on_change(leads: bool) -> None:
            changes.append(leads)
            if leads:
                tasks.append(asyncio.create_task(asyncio.sleep(60)))
            else:
                tasks[-1].cancel()
                await tasks[-1]

        async with redbolt.asyncio.leader(
            valkey.url, "worker", on_change, engine=engine_kind, **OPTIONS
        ) as leader:
            assert await leader.wait(5 * SLACK)
            raw(valkey, "DEL", "worker")
            clock(RENEWAL_DUE)
            await eventually_async(lambda: changes == [True, False, True])
        assert changes == [True, False, True, False]
        assert raw(valkey, "EXISTS", "worker") == 0
        await redbolt.asyncio.close()

    run(main)


@pytest.mark.slow
def test_leader_ignores_blocking_and_blocking_timeout(engine_kind: str, valkey: LocalNode) -> None:
    """A candidate waits for leadership indefinitely."""
    changes: list[bool] = []

    async def main() -> None:
        async with redbolt.asyncio.leader(
            valkey.url, "worker", changes.append, engine=engine_kind, blocking_timeout=0.01
        ) as leader:
            assert not await leader.wait(0.1)
        await redbolt.asyncio.close()

    with redbolt.Lock(valkey.url, "worker", engine=engine_kind):
        run(main)
        with redbolt.leader(
            valkey.url, "worker", changes.append, engine=engine_kind, blocking=False
        ) as leader:
            before = raw(valkey, "INFO", "stats")["total_commands_processed"]
            assert not leader.wait(0.1)
            assert raw(valkey, "INFO", "stats")["total_commands_processed"] - before < 20
        eventually(no_thread_is_left)
    assert changes == []


def test_holder_names_the_call_site_of_the_leader(engine_kind: str, valkey: LocalNode) -> None:
    """The holder's label points to the line in the program that creates the leader."""
    found = []
    with redbolt.leader(valkey.url, "worker", engine=engine_kind) as leader:
        assert leader.wait(5 * SLACK)
        found.append(leader.lock.holder())

    async def main() -> None:
        async with redbolt.asyncio.leader(valkey.url, "worker", engine=engine_kind) as leader:
            assert await leader.wait(5 * SLACK)
            found.append(await leader.lock.holder())
        await redbolt.asyncio.close()

    run(main)
    for holder in found:
        assert holder.caller == "leader"
        assert holder.place.startswith("test_leader.py:")


def test_next_leader_gets_a_higher_fence(engine_kind: str, valkey: LocalNode) -> None:
    with redbolt.leader(valkey.url, "worker", engine=engine_kind, fence=True) as leader:
        assert leader.wait(5 * SLACK)
        first = leader.lock.fence

    async def main() -> None:
        async with redbolt.asyncio.leader(valkey.url, "worker", engine=engine_kind, fence=True) as leader:
            assert await leader.wait(5 * SLACK)
            assert leader.lock.fence > first
        await redbolt.asyncio.close()

    run(main)


def test_candidate_backs_off_after_a_failed_acquire(
    engine_kind: str, valkey: LocalNode, clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The backoff also applies if leadership was lost while `on_change` ran."""
    tries: list[float] = []
    candidates: list[redbolt.Leader] = []

    def failing_acquire(lock: redbolt.Lock, **options: Any) -> None:
        tries.append(time.monotonic())
        raise redbolt.SetupError("no permission")

    def on_change(leads: bool) -> None:
        if leads:
            monkeypatch.setattr(redbolt.Lock, "acquire", failing_acquire)
            raw(valkey, "DEL", "worker")
            clock(RENEWAL_DUE)
            eventually(lambda: candidates and not candidates[0].leads)

    monkeypatch.setattr("redbolt._services.jobs.leader._ERROR_BACKOFF", 0.2)
    with redbolt.leader(valkey.url, "worker", on_change, engine=engine_kind, **OPTIONS) as leader:
        candidates.append(leader)
        eventually(lambda: len(tries) >= 2)
    assert tries[1] - tries[0] >= 0.2


@pytest.mark.skipif(not hasattr(os, "fork"), reason="this system has no os.fork")
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_wait_returns_false_in_a_forked_child(engine_kind: str, valkey: LocalNode) -> None:
    with redbolt.leader(valkey.url, "worker", engine=engine_kind) as leader:
        assert leader.wait(5 * SLACK)
        child = os.fork()
        if child == 0:
            code = 1
            try:
                signal.alarm(round(10 * SLACK))
                code = 2 + leader.wait()
            finally:
                os._exit(code)
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 2


def test_async_leader_reports_a_loss_and_another_candidate_takes_over(
    engine_kind: str, valkey: LocalNode, clock
) -> None:
    async def main() -> None:
        changes: list[bool] = []

        async def on_change(leads: bool) -> None:
            changes.append(leads)

        async with redbolt.asyncio.leader(
            valkey.url, "worker", on_change, engine=engine_kind, **OPTIONS
        ) as first:
            assert await first.wait(5 * SLACK)
            async with redbolt.asyncio.leader(valkey.url, "worker", engine=engine_kind, **OPTIONS) as second:
                assert not await second.wait(0.05)
                assert repr(second) == "<Leader 'worker', does not lead>"
                raw(valkey, "DEL", "worker")
                clock(RENEWAL_DUE)
                await eventually_async(lambda: changes[:2] == [True, False])
                await first.close()
                assert await second.wait(5 * SLACK)
        assert not first.leads
        assert not await first.wait()
        await redbolt.asyncio.close()

    run(main)
    assert raw(valkey, "EXISTS", "worker") == 0


def test_leader_on_several_servers_uses_a_redlock(engine_kind: str, valkeys: LocalNodes) -> None:
    urls = [node.url for node in valkeys]
    with redbolt.leader(urls, "worker", engine=engine_kind, node_timeout=2) as leader:
        assert leader.wait(5 * SLACK)
        assert type(leader.lock) is redbolt.RedLock


def test_non_callable_on_change_raises_type_error(valkey: LocalNode) -> None:
    for module in (redbolt, redbolt.asyncio):
        with pytest.raises(TypeError, match="on_change must be callable"):
            module.leader(valkey.url, "worker", "me")  # type: ignore[arg-type]


@pytest.mark.slow
def test_work_in_the_callback_is_stopped_by_a_loss_and_by_close(
    engine_kind: str, valkey: LocalNode, clock
) -> None:
    changes: list[object] = []
    stop = threading.Event()

    def work(leads: bool) -> None:
        changes.append(leads)
        if not leads:
            stop.set()
            return
        stop.clear()
        if stop.wait(5 * SLACK):
            changes.append(f"stopped with {raw(valkey, 'EXISTS', 'worker')} key")

    with redbolt.leader(valkey.url, "worker", work, engine=engine_kind, **OPTIONS) as leader:
        assert leader.wait(5 * SLACK)
        raw(valkey, "DEL", "worker")
        clock(RENEWAL_DUE)
        eventually(lambda: len(changes) >= 5)
    assert changes == [True, False, "stopped with 0 key", False, True, False, "stopped with 1 key", False]


@pytest.mark.slow
def test_loss_is_reported_both_during_and_after_a_slow_callback(
    engine_kind: str, valkey: LocalNode, clock
) -> None:
    changes: list[object] = []

    async def main() -> None:
        async def start(leads: bool) -> None:
            changes.append(leads)
            if leads:
                raw(valkey, "SET", "worker", "somebody else")
                clock(RENEWAL_DUE)
                await eventually_async(lambda: False in changes)
                changes.append("started")

        async with redbolt.asyncio.leader(valkey.url, "worker", start, engine=engine_kind, **OPTIONS):
            await eventually_async(lambda: len(changes) == 4)
        await redbolt.asyncio.close()

    run(main)
    assert changes == [True, False, "started", False]


@pytest.mark.parametrize(("options", "grows"), [({}, True), ({"sleep": 0.1}, False)])
def test_polling_standby_backs_off_unless_sleep_is_given(engine_kind, valkey, monkeypatch, options, grows):
    backoffs, pause = [], redbolt.Retry.pause
    monkeypatch.setattr(redbolt.Retry, "pause", lambda *args: backoffs.append(pause(*args)) or 0.002)
    raw(valkey, "SET", "worker", "the leader")
    with redbolt.leader(valkey.url, "worker", engine=engine_kind, waiting="polling", **options) as leader:
        eventually(lambda: len(backoffs) > 50)
        raw(valkey, "DEL", "worker")
        assert leader.wait(5 * SLACK)
    assert 1 < max(backoffs) <= 3 if grows else max(backoffs) <= 0.1
