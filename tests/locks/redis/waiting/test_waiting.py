"""Waiting for a lock that another client holds: a notification reports its release, without busy waiting.

The holders do not use this library, so the queue of the process plays no part.
"""

from __future__ import annotations

import ctypes
import json
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

import pytest

import redbolt
from redbolt import Lock, RedLock, ReentrantLock, SetupError
from redbolt.local import LocalNode, LocalNodes
from tests.support.actors import Actors, each_api, each_api_and_loop
from tests.support.clients import LONG_NODE_TIMEOUT, SLACK, eventually, raw
from tests.support.deployments import (
    NAME,
    SERVER_LIMITATIONS,
    Deployment,
    LimitedServer,
    OtherClient,
    command_calls,
    stable_count,
    take_and_release,
    ttl_queries,
)
from tests.support.monitor import Monitor
from tests.support.programs import expect, finish, program, send_line
from tests.support.requests import InBackground
from tests.support.timing_checks import timing_check
from tests.support.waiters import Waiters

TOLERANCE = 0.15 * SLACK
"""Seconds that a slow machine may add."""
MAX_WAKE_DELAY = 1.0 * SLACK
"""The seconds within which a waiter must wake: ample for a notification, far below any TTL or
backoff here.
"""


parametrize = pytest.mark.parametrize


# ---- the methods of waiting ----


@pytest.mark.gate
@each_api_and_loop
def test_a_waiter_is_notified_of_a_release(any_deployment: Deployment) -> None:
    lock = any_deployment.lock()
    assert (lock.waiting, lock.waiting.reason) == ("tracking", "not waited yet")
    for number in range(8):
        any_deployment.take(token=f"token {number}")
        waiting = any_deployment.waiter(lock)
        freed = any_deployment.free(publish=False)
        outcome = waiting.result()
        assert outcome.granted
        assert outcome.at - freed < MAX_WAKE_DELAY
    assert (lock.waiting, lock.waiting.reason) == ("tracking", "the best that there is")


def test_waiter_acquires_after_the_lock_changes_holders_several_times(any_deployment: Deployment) -> None:
    """Other clients acquire the lock first a few times."""
    any_deployment.take()
    waiting = any_deployment.waiter()
    for number in range(5):
        ttl_query_count = any_deployment.ttl_query_count()
        any_deployment.take(token=f"token {number}")
        eventually(
            lambda ttl_query_count=ttl_query_count: any_deployment.ttl_query_count() > ttl_query_count,
            what="the waiter listens for notifications again",
        )  # type: ignore[misc]
    freed = any_deployment.free(publish=False)
    assert waiting.result().at - freed < MAX_WAKE_DELAY


@each_api_and_loop
@parametrize("lock_type", ["ReentrantLock"], indirect=True)
def test_channel_waiter_is_woken_by_a_published_release(any_deployment: Deployment) -> None:
    any_deployment.take()
    lock = any_deployment.lock(waiting="channel")
    waiting = any_deployment.waiter(lock)
    any_deployment.renew()  # publishes nothing, so only the release below wakes the waiter
    freed = any_deployment.free()
    outcome = waiting.result()
    assert outcome.granted
    assert outcome.at - freed < MAX_WAKE_DELAY
    assert (lock.waiting, lock.waiting.reason) == ("channel", "it was asked for")


@pytest.mark.timing
@parametrize("lock_type", ["ReentrantLock"], indirect=True)
def test_a_release_that_was_not_published_is_found_at_the_end_of_the_lease(
    any_deployment: Deployment,
) -> None:
    any_deployment.take(ttl_ms=400)
    waiting = any_deployment.waiter(any_deployment.lock(waiting="channel"))
    any_deployment.free(publish=False)
    outcome = waiting.result()
    assert outcome.granted
    with timing_check():
        assert outcome.took < 0.4 + TOLERANCE


@each_api
def test_polling_waiter_acquires_without_tracking_or_subscribing(any_deployment: Deployment) -> None:
    any_deployment.take()
    lock = any_deployment.lock(waiting="polling", sleep=0.03)
    waiting = InBackground(lambda: take_and_release(lock))
    tries = ("SET", "EVALSHA", "EVAL")
    first = any_deployment.in_order()[0]
    before = command_calls(first, *tries)
    eventually(lambda: command_calls(first, *tries) >= before + 5)
    assert command_calls(first, "SUBSCRIBE", "CLIENT|TRACKING") == 0
    assert lock.waiting == "polling"
    freed = any_deployment.free()
    assert waiting.result().at - freed < 0.03 + MAX_WAKE_DELAY


def test_polling_rate_is_limited_by_the_sleep_option(any_deployment: Deployment) -> None:
    any_deployment.take()
    started = time.monotonic()
    assert not any_deployment.lock(waiting="polling", sleep=0.05).acquire(blocking_timeout=0.5)
    max_attempts = 2 * (time.monotonic() - started) / 0.05 + 12  # each backoff is random, up to ``sleep``
    for server in any_deployment.servers:
        assert command_calls(server, "SET", "EVALSHA") - any_deployment.writes <= max_attempts
        assert command_calls(server, "SUBSCRIBE", "CLIENT|TRACKING") == 0


def test_forced_tracking_is_used_and_reported(any_deployment: Deployment) -> None:
    any_deployment.take()
    lock = any_deployment.lock(waiting="tracking")
    waiting = any_deployment.waiter(lock)
    freed = any_deployment.free(publish=False)
    assert waiting.result().at - freed < MAX_WAKE_DELAY
    assert (lock.waiting, lock.waiting.reason) == ("tracking", "it was asked for")


@parametrize("method", ["", "channels", "TRACKING", "poll", 5, b"polling"])
def test_unknown_waiting_method_is_rejected(engine_kind: str, valkey: LocalNode, method: Any) -> None:
    makers: list[Callable[..., object]] = [
        lambda **options: Lock(valkey.url, NAME, **options),
        lambda **options: RedLock([valkey.url], NAME, **options),
        lambda **options: ReentrantLock(valkey.url, NAME, **options),
    ]
    for make in makers:
        with pytest.raises(
            ValueError, match="waiting must be None or one of queue, tracking, channel, polling, not"
        ):
            make(engine=engine_kind, waiting=method)


def test_plain_lock_rejects_waiting_by_channel(engine_kind: str, valkey: LocalNode) -> None:
    for make in (
        lambda: Lock(valkey.url, NAME, engine=engine_kind, waiting="channel"),
        lambda: RedLock([valkey.url], NAME, engine=engine_kind, waiting="channel"),
    ):
        with pytest.raises(ValueError, match="nothing is published"):
            make()


# ---- servers that lack a method ----


@each_api
@parametrize("limitation", SERVER_LIMITATIONS)
def test_a_plain_lock_polls_where_there_is_no_tracking(
    engine_kind: str, actors: Actors, limitation: str
) -> None:
    with LimitedServer(SERVER_LIMITATIONS[limitation][0]) as server:
        lock = actors.classes.Lock(server.node.url, NAME, 10, sleep=0.02, engine=engine_kind)
        waiting = InBackground(lambda: take_and_release(lock))
        eventually(lambda: lock.waiting == "polling")
        count = len(server.node.received("SET"))
        eventually(lambda: len(server.node.received("SET")) > count + 2)
        assert redbolt.Node.from_url(server.node.url).address in lock.waiting.reason
        assert "does not know or permit waiting by tracking" in lock.waiting.reason
        server.taken = False
        outcome = waiting.result()
        assert outcome.granted
        connections = len(server.node.peers)
        assert connections <= 4  # the waiter does not keep retrying tracking
        server.taken = True
        assert not lock.acquire(blocking_timeout=0.1)
        assert len(server.node.peers) <= connections + 2
        forced = actors.classes.Lock(server.node.url, NAME, 10, engine=engine_kind, waiting="tracking")
        with pytest.raises(SetupError, match="does not know or permit waiting by tracking"):
            forced.acquire()
        assert forced.acquire(blocking=False) is False


@each_api
@parametrize("limitation", SERVER_LIMITATIONS)
def test_a_reentrant_lock_without_tracking_uses_the_channel_or_polls(
    engine_kind: str, actors: Actors, limitation: str
) -> None:
    background, has_channels = SERVER_LIMITATIONS[limitation]
    with LimitedServer(background) as server:
        lock = actors.classes.ReentrantLock(
            server.node.url, NAME, 10, sleep=60 if has_channels else 0.02, engine=engine_kind
        )
        waiting = InBackground(lambda: take_and_release(lock))
        method = "channel" if has_channels else "polling"
        eventually(lambda: lock.waiting == method)
        assert "does not know or permit waiting by" in lock.waiting.reason
        if has_channels:
            eventually(lambda: server.subscribers and len(server.node.received("PTTL")) > 0)
            assert server.node.received("SUBSCRIBE")[0].argv[1] == b"redisson_lock__channel:{name}"
        server.taken = False
        server.publish("redisson_lock__channel:{name}")
        freed = time.monotonic()
        outcome = waiting.result()
        assert outcome.granted
        assert outcome.at - freed < MAX_WAKE_DELAY
        assert lock.waiting == method


@each_api
@parametrize("limitation", SERVER_LIMITATIONS)
@parametrize("forced", ["tracking", "channel"])
def test_forced_waiting_method_raises_if_the_server_lacks_it(
    engine_kind: str, actors: Actors, limitation: str, forced: str
) -> None:
    background, has_channels = SERVER_LIMITATIONS[limitation]
    if forced == "channel" and has_channels:
        pytest.skip("the error for an unsupported waiting='channel' does not apply to a server with pub/sub")
    with LimitedServer(background) as server:
        lock = actors.classes.ReentrantLock(
            server.node.url, NAME, 10, sleep=60, engine=engine_kind, waiting=forced
        )
        for _ in range(2):
            with pytest.raises(SetupError, match=f"does not know or permit waiting by {forced}") as caught:
                InBackground(lock.acquire).result()
            assert set(caught.value.causes) == {redbolt.Node.from_url(server.node.url).address}
        assert lock.acquire(blocking=False) is False  # a non-blocking acquire needs no waiting method


def test_redlock_polls_only_if_no_node_supports_tracking(engine_kind: str, valkeys: LocalNodes) -> None:
    """If only some of the nodes support tracking, the waiter listens to those."""
    with ExitStack() as stack:
        limited = [stack.enter_context(LimitedServer(SERVER_LIMITATIONS["no TRACKING"][0])) for _ in range(3)]
        urls = [server.node.url for server in limited]
        lock = RedLock(urls, NAME, 10, sleep=0.02, engine=engine_kind, node_timeout=LONG_NODE_TIMEOUT)
        # On a slow machine, one wait can end before all nodes have refused tracking.
        eventually(lambda: not lock.acquire(blocking_timeout=0.2 * SLACK) and lock.waiting == "polling")
        urls[1:] = [node.url for node in valkeys][:2]
        with OtherClient(list(valkeys)[:2]) as other_client:
            other_client.ask(["CONFIG", "RESETSTAT"])
            other_client.ask(["SET", NAME, "x", "PX", 20_000])
            lock = RedLock(urls, NAME, 10, sleep=60, engine=engine_kind, node_timeout=LONG_NODE_TIMEOUT)
            waiting = InBackground(lambda: take_and_release(lock))
            eventually(lambda: all(command_calls(node, "PTTL") for node in list(valkeys)[:2]))
            limited[0].taken = False
            freed = time.monotonic()
            other_client.ask(["DEL", NAME])
            assert waiting.result().at - freed < MAX_WAKE_DELAY
            assert lock.waiting == "tracking"


ACL = {
    # denied permissions, and how a plain lock and a reentrant lock wait without them
    "-client|tracking": ("polling", "channel"),
    "-client": ("polling", "channel"),
    "-client|tracking -subscribe": ("polling", "polling"),
}


@parametrize("permissions", ACL)
@parametrize("lock_type", ["Lock", "ReentrantLock"], indirect=True)
def test_waiter_falls_back_if_the_user_lacks_the_tracking_permission(
    engine_kind: str, lock_type: str, node: LocalNode, permissions: str
) -> None:
    raw(node, "ACL", "SETUSER", "amy", "reset", "on", ">hers", "~*", "&*", "+@all", *permissions.split())
    method = ACL[permissions][lock_type == "ReentrantLock"]
    with Deployment(
        lock_type, engine_kind, [node], [node.url.replace("//", "//amy:hers@")]
    ) as any_deployment:
        any_deployment.take()
        lock = any_deployment.lock(sleep=0.02 if method == "polling" else 60)
        waiting = InBackground(lambda: take_and_release(lock))
        eventually(lambda: lock.waiting == method)
        if method == "channel":
            eventually(lambda: any_deployment.ttl_query_count() > 0)
        assert "does not know or permit" in lock.waiting.reason
        freed = any_deployment.free()
        outcome = waiting.result()
        assert outcome.granted
        assert outcome.at - freed < MAX_WAKE_DELAY
        if "client" in permissions:
            any_deployment.take()
            forced = any_deployment.lock("forced", waiting="tracking")
            any_deployment.take(name="forced")
            with pytest.raises(SetupError):
                InBackground(forced.acquire).result()


# ---- commands and CPU time used while waiting ----


@pytest.mark.slow
@pytest.mark.timing
def test_idle_waiter_uses_few_commands_and_little_cpu(any_deployment: Deployment) -> None:
    any_deployment.take(ttl_ms=60_000)
    with (
        program(
            "waits",
            "work",
            lock_type=any_deployment.lock_type,
            urls=any_deployment.urls,
            engine_kind=any_deployment.engine_kind,
        ) as process,
        ExitStack() as stack,
    ):
        assert process.stdout is not None
        expect(process, "waiting")
        eventually(lambda: any_deployment.ttl_query_count() > 0, 10)
        eventually(lambda: all(command_calls(server, "TYPE") for server in any_deployment.servers[-1:]))
        monitors = [stack.enter_context(Monitor(server)) for server in any_deployment.servers]
        send_line(process)
        before, _ = json.loads(process.stdout.readline())
        time.sleep(2)
        send_line(process)
        after, done = json.loads(process.stdout.readline())
        assert not done
        with timing_check():
            for monitor in monitors:
                assert len([argv for argv in monitor.seen() if argv[0][0] != "."]) <= 6
            assert after - before < 0.02 * SLACK
        any_deployment.free()

        def is_done() -> bool:
            send_line(process)
            assert process.stdout is not None
            return bool(json.loads(process.stdout.readline())[1])

        eventually(is_done)
        finish(process)


RENEWALS: dict[str, list[str | int]] = {
    "life": ["PEXPIRE", NAME, 20_000],
    "compare and set": ["SET", NAME, "somebody else's", "IFEQ", "somebody else's", "PX", 20_000],
}


def test_occasional_renewal_triggers_a_ttl_query_but_no_attempt(any_deployment, clock, monkeypatch):
    # A periodic query must not be mistaken for the reaction to a renewal.
    monkeypatch.setattr("redbolt._locks.redis.waiting.key_watch._QUERY_INTERVAL_NS", 60 * 10**9)
    any_deployment.take()
    waiting = any_deployment.waiter()
    for number in range(4):
        stable_count(any_deployment.ttl_query_count)
        before = {server: ttl_queries(server) for server in any_deployment.servers}
        tries = attempts(any_deployment)
        clock(0.11)
        any_deployment.renew()
        # Wait for every node: a notification that is read after the clock has moved again would seem too
        # close to the next renewal.
        eventually(lambda before=before: all(ttl_queries(server) > count for server, count in before.items()))
        assert number < 2 or attempts(any_deployment) == tries
    freed = any_deployment.free()
    assert waiting.result().at - freed < MAX_WAKE_DELAY


@parametrize("renewal", RENEWALS)
@pytest.mark.heavy
def test_attempts_are_rate_limited_during_frequent_renewals(any_deployment: Deployment, renewal: str) -> None:
    """If the key changes but stays held, the waiter waits at least 2 ms before it asks again."""
    any_deployment.take()
    if any_deployment.lock_type == "ReentrantLock" and renewal != "life":
        pytest.skip("a ReentrantLock's hash cannot be renewed with SET")
    if b"-" in any_deployment.other_client.ask(RENEWALS[renewal])[0][:1]:
        pytest.skip("this Redis version cannot renew a key with SET IFEQ")
    waiting = any_deployment.waiter(any_deployment.lock(waiting="tracking"))
    time.sleep(0.1)
    any_deployment.other_client.ask(["CONFIG", "RESETSTAT"])
    started, count = time.monotonic(), 0
    while time.monotonic() < started + 0.5:
        any_deployment.other_client.ask(*[RENEWALS[renewal]] * 20)
        count += 20
    took = time.monotonic() - started
    for server in any_deployment.servers:
        sent = command_calls(server, "PTTL", "SET", "EVALSHA", "EVAL") - count * (renewal != "life")
        assert sent < 2 * took / 0.002 * 1.1 + 20
    freed = any_deployment.free()
    assert waiting.result().at - freed < MAX_WAKE_DELAY


def attempts(any_deployment):
    """How many attempts each server has received."""
    names = ("EXISTS",) if any_deployment.lock_type == "ReentrantLock" else ("SET",)
    return [command_calls(server, *names) for server in any_deployment.servers]


# ---- the arguments of `acquire`, and the deadline ----


def test_acquire_arguments_set_the_sleep_and_the_token(any_deployment: Deployment) -> None:
    any_deployment.take()
    lock = any_deployment.lock(waiting="polling", sleep=60)
    tries = ("SET", "EVALSHA")
    first = any_deployment.servers[0]

    def use() -> bool:
        assert lock.acquire(sleep=0.02, token="mine")
        assert lock.lease is not None
        same = lock.lease.token == b"mine" and lock.owned()
        lock.release()
        return same

    waiting = InBackground(use)
    before = command_calls(first, *tries)
    eventually(lambda: command_calls(first, *tries) > before + 4)
    any_deployment.free()
    assert waiting.result()


WAKE_UP_SOURCES: dict[str, Callable[[Deployment, int], object]] = {
    "renewals": lambda any_deployment, number: any_deployment.renew(20_000 + number),
    "new holders": lambda any_deployment, number: any_deployment.take(token=f"token {number}"),
    "quiet": lambda any_deployment, number: time.sleep(0.05),
}


@pytest.mark.timing
@parametrize("source", WAKE_UP_SOURCES)
def test_wake_ups_do_not_change_the_blocking_deadline(any_deployment: Deployment, source: str) -> None:
    any_deployment.take()
    waiting = any_deployment.waiter(blocking_timeout=0.5)
    number = 0
    while waiting.is_alive() and number < 20_000:
        WAKE_UP_SOURCES[source](any_deployment, number)
        time.sleep(0.001)
        number += 1
    outcome = waiting.result()
    assert not outcome.granted
    assert outcome.took > 0.495
    with timing_check():
        assert outcome.took < 0.5 + TOLERANCE


@each_api_and_loop
@pytest.mark.timing
def test_each_waiter_has_its_own_deadline(any_deployment: Deployment) -> None:
    any_deployment.take()
    first = any_deployment.waiter(blocking_timeout=0.2)
    timeouts = (0.1, 0.3, 0.15, 0.4)
    others = [
        InBackground(
            lambda timeout=timeout: take_and_release(any_deployment.lock(), blocking_timeout=timeout)
        )  # type: ignore[misc]
        for timeout in timeouts
    ]
    delays = []
    for timeout, waiting in zip((0.2, *timeouts), (first, *others), strict=True):
        outcome = waiting.result()
        assert not outcome.granted
        assert outcome.took > timeout - 0.005
        with timing_check():
            assert outcome.took < timeout + TOLERANCE
        delays.append(outcome.took - timeout)
    with timing_check():
        assert min(delays) < 0.05 * SLACK  # stricter for the best case, which no machine stall delayed
    assert not any_deployment.lock()._wait_queue.waiters


@each_api
def test_clock_jump_past_the_deadline_ends_the_wait(
    any_deployment: Deployment, clock: Callable[[float], None]
) -> None:
    """Both a tracking waiter and a polling waiter time out."""
    # The node timeout is huge, so that the clock jumps do not time out a request in flight.
    new = partial(any_deployment.lock, timeout=100_000, node_timeout=10_000)
    for name in (NAME, "polled"):
        any_deployment.take(ttl_ms=10_000_000, name=name)
    # Start the tracking waiter first: `waiter` waits for any TTL query, and polling also sends one.
    waiting = any_deployment.waiter(new(), blocking_timeout=3600)
    polling = Waiters(partial(new, "polled", waiting="polling")).join(0, blocking_timeout=3600)
    ttl_query_count = any_deployment.ttl_query_count()
    clock(1800)
    waiting.join(0.05)
    assert waiting.is_alive()
    assert polling.is_alive()
    clock(1801)
    assert not waiting.result(1).granted
    assert polling.result(1) is False
    assert any_deployment.ttl_query_count() < ttl_query_count + 20


@each_api
@pytest.mark.timing
def test_wait_ends_when_the_retry_count_is_reached(any_deployment: Deployment) -> None:
    any_deployment.take()
    lock = any_deployment.lock(retry=redbolt.Retry(3, 0.05))
    before = max(attempts(any_deployment))
    outcome = InBackground(lambda: take_and_release(lock)).result()
    assert not outcome.granted
    assert outcome.took > 0.095
    with timing_check():
        assert outcome.took < 0.1 + TOLERANCE
    eventually(lambda: max(attempts(any_deployment)) - before == 3)


# ---- many waiters ----


@pytest.mark.slow
@pytest.mark.timing
@parametrize("names", [1, 1000], ids=["one name", "a thousand names"])
def test_thousand_waiting_threads_share_a_few_connections(
    engine_kind: str, valkey: LocalNode, names: int
) -> None:
    """Each thread acquires the lock or stops waiting at its deadline."""

    def clients() -> int:
        return int(raw(valkey, "INFO", "clients")["connected_clients"])

    with OtherClient([valkey]) as other_client:
        other_client.ask(*(["SET", f"name {number}", "x", "PX", 10**6] for number in range(names)))
        before = clients()
        arguments: dict[str, Any] = {
            "threads": 1000,
            "names": names,
            "timed_waiters": 100,
            "timeout": 4.0,
            "max_new_fds": 20,
        }
        with program(
            "waits", "many_waiters", urls=[valkey.url], engine_kind=engine_kind, **arguments
        ) as process:
            assert process.stdout is not None
            line = process.stdout.readline()
            assert line, process.communicate()[1]
            descriptors, threads, any_granted, done = json.loads(line)
            assert descriptors <= 20
            assert clients() - before <= 20, raw(valkey, "CLIENT", "LIST")
            assert threads <= 900 + 5
            assert (any_granted, done) == (False, 0)
            other_client.ask(*(["DEL", f"name {number}"] for number in range(names)))
            send_line(process)
            line, errors = process.communicate(timeout=30 * SLACK)
            assert process.returncode == 0, errors
            assert all(message.startswith("still waiting for lock") for message in errors.splitlines()), (
                errors
            )
            descriptors, threads, granted = json.loads(line)
            assert granted == 900
            assert descriptors <= 0
            assert threads <= 0
        assert other_client.ask(["DBSIZE"]) == [b":0\r\n"]
    with timing_check():
        assert not errors, "the replies have not been read for two seconds"


@pytest.mark.slow
@parametrize("waiting", [None, "tracking"])
def test_threaded_processes_on_five_nodes_lose_no_update_and_starve_no_thread(engine_kind, nodes, waiting):
    urls = [node.url for node in nodes]
    with ExitStack() as stack:
        processes: list[subprocess.Popen[str]] = [
            stack.enter_context(
                program(
                    "waits",
                    "contend",
                    urls=urls,
                    engine_kind=engine_kind,
                    threads=5,
                    seconds=2 * SLACK,
                    waiting=waiting,
                )
            )
            for _ in range(4)
        ]
        for process in processes:
            expect(process, "ready")
        for process in processes:
            send_line(process)
        results = [json.loads(finish(process)) for process in processes]
    served = [count for result in results for count in result["served"]]
    assert sum(served) == int(raw(nodes[0], "GET", "number"))
    assert min(served) > 0
    # With the queue, a chain of hand-offs costs few attempts. Without it, every other process makes an
    # attempt after each change of the key.
    assert sum(result["tries"] for result in results) <= sum(served) * (4 if waiting else 1)


# ---- interrupts and forks ----


@pytest.mark.slow
@parametrize("count", [1, 5], ids=["Lock", "RedLock"])
def test_an_interrupted_waiter_leaves_no_token(engine_kind: str, valkeys: LocalNodes, count: int) -> None:
    urls = [node.url for node in valkeys][:count]
    with program(
        "waits", "interrupted", urls=urls, engine_kind=engine_kind, times=500, span=0.004 * count**0.5
    ) as process:
        result = json.loads(finish(process, 60))
    assert result["wrong"] == []
    assert result["inside"] > 100
    assert result["kept"] > 10
    for node in valkeys:
        assert raw(node, "DBSIZE") == 0


class TimeLimit(BaseException):
    pass


@pytest.mark.timing
@parametrize("lock_type", ["Lock", "ReentrantLock", "FairLock", "Semaphore"])
def test_asynchronous_exception_in_a_thread_ends_its_wait(engine_kind, valkey, lock_type):
    """Dramatiq and RQ enforce job timeouts with PyThreadState_SetAsyncExc. The exception must reach both the
    first waiter and the waiters queued behind it.
    """
    options = {"permits": 1} if lock_type == "Semaphore" else {}
    new = partial(getattr(redbolt, lock_type), valkey.url, NAME, engine=engine_kind, **options)
    with new():
        waiting = [InBackground(lambda: new().acquire()) for _ in range(5)]
        eventually(lambda: command_calls(valkey, "PTTL") and all(is_asleep(thread) for thread in waiting))
        for threads in waiting[-1:], waiting[:-1]:
            started = time.monotonic()
            for thread in threads:
                ctypes.pythonapi.PyThreadState_SetAsyncExc(
                    ctypes.c_ulong(thread.ident), ctypes.py_object(TimeLimit)
                )
            for thread in threads:
                with pytest.raises(TimeLimit):
                    thread.result()
            with timing_check():
                assert time.monotonic() - started < 1 + MAX_WAKE_DELAY
    outcome = take_and_release(new(), blocking_timeout=MAX_WAKE_DELAY)
    with timing_check():
        assert outcome.granted


def is_asleep(thread):
    return sys._current_frames()[thread.ident].f_code.co_name in ("run", "wait", "_await")


@pytest.mark.slow
def test_forked_child_waits_independently_of_its_parent(any_deployment: Deployment) -> None:
    any_deployment.take()
    with program(
        "waits",
        "in_a_child",
        lock_type=any_deployment.lock_type,
        urls=any_deployment.urls,
        engine_kind=any_deployment.engine_kind,
    ) as process:
        expect(process, "waiting")
        eventually(lambda: any_deployment.ttl_query_count() > 0, 10)
        ttl_query_count = any_deployment.ttl_query_count()
        send_line(process)
        expect(process, "forked")
        eventually(lambda: any_deployment.ttl_query_count() > ttl_query_count)
        any_deployment.free(publish=False)
        finish(process)
