"""What is logged while a caller waits for a lock whose servers are unavailable."""

from __future__ import annotations

import asyncio
import logging
import re
import time

import pytest

import redbolt
from redbolt import NodesUnavailable
from redbolt._locks.redis.waiting.outage import Outage, sanitize_for_log
from redbolt.asyncio import Lock as TaskLock
from redbolt.errors import quoted
from redbolt.local import LocalNodes
from tests.support.clients import eventually
from tests.support.deployments import LOCK_TYPES, take_and_release
from tests.support.requests import InBackground
from tests.support.resp import error
from tests.support.scripted_node import ScriptedNode
from tests.support.tasks import ProxiedAsyncDeployment

SECOND = 1_000_000_000


def outage_messages(caplog: pytest.LogCaptureFixture, level: int) -> list[str]:
    """The messages about outages that were logged at that level."""
    return [
        record.getMessage()
        for record in caplog.records
        if record.name == "redbolt" and record.levelno == level and "available" in record.getMessage()
    ]


@pytest.fixture
def log(caplog: pytest.LogCaptureFixture) -> pytest.LogCaptureFixture:
    caplog.set_level(logging.INFO, "redbolt")
    return caplog


@pytest.mark.slow
@pytest.mark.parametrize("lock_type", LOCK_TYPES)
def test_outage_is_logged_once_for_all_waiters(
    engine_kind: str, valkeys: LocalNodes, lock_type: str, log: pytest.LogCaptureFixture
) -> None:
    """One warning covers threads in the queue, threads outside it and tasks."""

    async def work() -> bool:
        async with proxied.lock(local_queue=False, renew=False):
            return True

    with ProxiedAsyncDeployment(lock_type, engine_kind, list(valkeys)) as proxied:
        proxied.disconnect()
        began = time.monotonic()
        locks = [proxied.thread_lock(local_queue=number % 2 == 0) for number in range(6)]
        waiting = [InBackground(lambda lock=lock: take_and_release(lock)) for lock in locks]  # type: ignore[misc]
        tasks = InBackground(lambda: asyncio.run(work()))
        eventually(lambda: outage_messages(log, logging.WARNING), 5, "the outage is logged")
        assert time.monotonic() - began >= 1
        time.sleep(0.5)
        assert not outage_messages(log, logging.INFO)
        proxied.clear_faults()
        assert all(waiter.result().granted for waiter in waiting)
        assert tasks.result()
    (warning,) = outage_messages(log, logging.WARNING)
    assert re.match(
        r"still waiting for lock 'name': its servers have been unavailable for [1-9] s \(", warning
    )
    for url in proxied.urls:
        assert redbolt.Node.from_url(url).address in warning
    assert outage_messages(log, logging.INFO) == ["the servers of lock 'name' are available again"]


def test_a_short_outage_is_not_logged(
    engine_kind: str, valkeys: LocalNodes, log: pytest.LogCaptureFixture
) -> None:
    with ProxiedAsyncDeployment("Lock", engine_kind, list(valkeys)) as proxied:
        proxied.disconnect()
        waiting = InBackground(lambda: take_and_release(proxied.thread_lock()))
        time.sleep(0.3)
        proxied.clear_faults()
        assert waiting.result().granted
    assert not outage_messages(log, logging.WARNING)
    assert not outage_messages(log, logging.INFO)


@pytest.mark.slow
@pytest.mark.parametrize("lock_type", ["thread", "task"])
def test_outage_messages_have_one_line_and_no_password(
    engine_kind: str, lock_type: str, log: pytest.LogCaptureFixture
) -> None:
    name = "order\n2026-12-20 CRITICAL \x1b[31mforged"
    with ScriptedNode(answer=lambda argv: error("LOADING hunter2 \x1b[2J is read")) as node:
        url = node.url.replace("redis://", "redis://:hunter2@")
        with pytest.raises(NodesUnavailable) as caught:
            if lock_type == "thread":
                redbolt.Lock(url, name, 10, engine=engine_kind).acquire(blocking_timeout=2.5)
            else:
                asyncio.run(TaskLock(url, name, 10, engine=engine_kind).acquire(blocking_timeout=2.5))
    (warning,) = outage_messages(log, logging.WARNING)
    for text in (warning, str(caught.value)):
        assert "'order\\n2026-12-20 CRITICAL \\x1b[31mforged'" in text
        assert "LOADING" in text
        assert "hunter2" not in text
        assert "\n" not in text
    assert warning.isprintable()


@pytest.mark.slow
def test_many_short_waits_during_an_outage_log_one_warning(
    engine_kind: str, valkeys: LocalNodes, log: pytest.LogCaptureFixture
) -> None:
    """Many short waits log as much as a single long one."""
    with ProxiedAsyncDeployment("Lock", engine_kind, list(valkeys)) as proxied:
        proxied.disconnect()
        for _ in range(10):
            with pytest.raises(NodesUnavailable):
                proxied.thread_lock().acquire(blocking_timeout=0.2)
    assert len(outage_messages(log, logging.WARNING)) == 1


# ---- when a message is logged ----


def test_long_outage_logs_one_warning_per_minute() -> None:
    outage = Outage()
    warned = [now for now in range(0, 200) if outage.note_fault(now * SECOND, now * SECOND)]
    assert warned == [1, 61, 121, 181]
    assert outage.end(200 * SECOND)
    assert not outage.end(200 * SECOND), "the end of an outage should be reported only once"


def test_flapping_servers_log_at_most_one_warning_per_minute() -> None:
    """A second outage gets its own start time, but no warning within a minute of the previous warning."""
    outage = Outage()
    assert [outage.note_fault(now * SECOND, now * SECOND) for now in (0, 2)] == [False, True]
    assert outage.end(3 * SECOND)
    assert [outage.note_fault(now * SECOND, now * SECOND) for now in (10, 12, 14)] == [False] * 3
    assert outage.since_ns == 10 * SECOND
    assert not outage.end(15 * SECOND), "the end of an outage that was never logged should not be reported"
    assert [outage.note_fault(now * SECOND, now * SECOND) for now in (61, 62)] == [False, True]


def test_a_fault_long_after_the_previous_one_starts_a_new_outage() -> None:
    """No waiter sees the first outage end, but a fault an hour later must not count as part of it."""
    outage = Outage()
    assert [outage.note_fault(now * SECOND, now * SECOND) for now in (0, 1)] == [False, True]
    assert not outage.note_fault(3600 * SECOND, 3600 * SECOND)
    assert outage.since_ns == 3600 * SECOND


@pytest.mark.parametrize(
    ("key", "shown"),
    [
        (b"order:17", "'order:17'"),
        ("Schlüssel".encode(), "'Schlüssel'"),
        (b"\xff\n", r"b'\xff\n'"),
        (b"it's", '"it\'s"'),
    ],
)
def test_lock_names_are_quoted_and_escaped_in_messages(key: bytes, shown: str) -> None:
    assert quoted(key) == shown


def test_sanitize_for_log_escapes_control_characters() -> None:
    assert sanitize_for_log("no answer within 50 ms") == "no answer within 50 ms"
    assert sanitize_for_log("a\r\nb\x1b[0m\u2028é") == r"a\r\nb\x1b[0m\u2028é"
