"""Connections that are silently dropped while new ones work. Each costs a process only one timeout."""

import asyncio
import subprocess
import sys
from contextlib import suppress
from itertools import pairwise

import pytest

import redbolt
import redbolt.asyncio
from redbolt._base.clock import now_ns
from redbolt._locks.redis.waiting.server_queue import Ticket
from redbolt._redis.protocol.commands import EXISTS, RELEASE
from redbolt._redis.protocol.quorum import FAULT, NO, YES
from tests.support.actors import each_api
from tests.support.clients import SLACK, eventually, raw, urls_of
from tests.support.deployments import stable_count
from tests.support.event_loops import (
    LoopClient,
    eventually_async,
    on_loop,
    received_commands,
    run_loop_iterations,
)
from tests.support.middlebox import Middlebox
from tests.support.proxy import FaultProxy
from tests.support.requests import KEY, TOKEN, InBackground, attempt, by_command, node_votes, send_request
from tests.support.scripted_node import ScriptedNode
from tests.support.steps import serve


class Firewall(Middlebox):
    """A middlebox that does not even forward the close of a dropped connection."""

    def _forward(self, end):
        if end not in self._forgotten:
            super()._forward(end)
        else:
            self._selector.unregister(end)


@pytest.fixture
def middlebox(valkey):
    with Firewall(valkey) as made:
        yield made


def await_release(valkey):
    eventually(lambda: not raw(valkey, "EXISTS", "name"), what="the lock is free")


@each_api
def test_an_unconfirmed_release_is_sent_again_on_a_new_connection(actors, middlebox, valkey, clock):
    lock = actors.lock_on(middlebox.url, timeout=60, node_timeout=10, confirm_release=False)
    with lock:
        middlebox.forget()
    clock(11)
    await_release(valkey)


@each_api
@pytest.mark.heavy
def test_a_release_reaches_the_server_although_an_extension_is_on_a_lost_connection(
    actors, middlebox, valkey
):
    lock = actors.lock_on(middlebox.url, timeout=60, node_timeout=1, confirm_release=False)
    with lock:
        middlebox.forget()
        with pytest.raises(redbolt.NodesUnavailable):
            lock.extend(1)
        eventually(lambda: len(middlebox.accepted) > 1)
    await_release(valkey)


@each_api
@pytest.mark.slow
@pytest.mark.gate(whole=True)
@pytest.mark.parametrize("lost", ["release", "extend and release", "acquire"])
def test_only_a_lost_acquire_is_undone_again_when_its_connection_ends(actors, middlebox, valkey, clock, lost):
    """A lost release must not be resent that late: a retried job may hold the lock with the same token."""
    lock = actors.lock_on(middlebox.url, timeout=600, node_timeout=1)
    if lost == "acquire":
        assert not lock.locked()
        raw(valkey, "SET", "name", "job-17")
        calls = [lambda: lock.acquire(blocking=False, token="job-17")]
    else:
        assert lock.acquire(token="job-17")
        calls = [lambda: lock.extend(1), lock.release] if "extend" in lost else [lock.release]
    middlebox.forget()
    for call in calls:
        with suppress(redbolt.NodesUnavailable, redbolt.ReleaseUnconfirmed):
            call()
    await_release(valkey)
    stable_count(lambda: raw(valkey, "INFO", "commandstats")["cmdstat_eval"]["calls"])

    raw(valkey, "SET", "name", "job-17")
    clock(31)
    engine = redbolt.Lock(middlebox.url, "name", engine=actors.engine_kind)._lock_engine
    eventually(lambda: not engine.pending(b"job-17"), what="the connection has ended")
    assert raw(valkey, "EXISTS", "name") == (lost != "acquire")


@pytest.mark.heavy
def test_release_on_a_lost_connection_is_resent_after_closing_its_event_loop(engine_kind, middlebox, valkey):
    async def main():
        lock = redbolt.asyncio.Lock(middlebox.url, "name", 60, engine=engine_kind, confirm_release=False)
        async with lock:
            middlebox.forget()

    asyncio.run(main())
    await_release(valkey)


@pytest.mark.slow
def test_nested_reentrant_lock_is_released_despite_a_dropped_connection(engine_kind, middlebox, valkey):
    lock = redbolt.ReentrantLock(middlebox.url, "name", engine=engine_kind)
    with lock, lock:
        middlebox.forget()
    assert not raw(valkey, "EXISTS", "name")


RELEASES_AND_EXITS = """
import contextlib, sys, redbolt
with contextlib.suppress(redbolt.ReleaseUnconfirmed), redbolt.Lock(sys.argv[1], "name", engine=sys.argv[2]):
    print(flush=True)
    input()
"""


@pytest.mark.slow
@pytest.mark.timing
def test_a_process_that_exits_after_an_unanswered_release_frees_its_lock(engine_kind, middlebox, valkey):
    command = [sys.executable, "-c", RELEASES_AND_EXITS, middlebox.url, engine_kind]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        middlebox.forget()
        process.communicate(b"\n", timeout=30)
    assert process.returncode == 0
    await_release(valkey)


def test_a_delete_does_not_wait_behind_another_delete(engine_of, valkey):
    with FaultProxy(valkey) as proxy:
        engine = engine_of(proxy.url)
        attempt(engine)
        proxy.drop_reply()
        unanswered = InBackground(lambda: send_request(engine, RELEASE, TOKEN, limit=30))
        eventually(lambda: not raw(valkey, "EXISTS", KEY))

        assert node_votes(send_request(engine, RELEASE, TOKEN)) == [YES]
        proxy.reset_connections()
        unanswered.result()


@on_loop
async def test_release_is_not_retried_on_a_second_dropped_connection(engine_of):
    """A connection that worked after the timeout may have been dropped since, so it gets a PING first."""
    with ScriptedNode([serve(by_command(EVAL=None))], answer=by_command(PING=b"+PONG\r\n")) as node:
        engine = engine_of(node.url)
        client = LoopClient(engine)
        await client.ask(EXISTS)
        assert node_votes(await client.ask(RELEASE, TOKEN, limit=0.5 / SLACK)) == [FAULT]
        await run_loop_iterations()
        eventually(lambda: node_votes(send_request(engine, EXISTS)) == [NO])

        def retries():
            return [
                command for command in node.received() if TOKEN in command.argv and command.connection > 0
            ]

        retry, *_ = await eventually_async(retries)
        commands = received_commands(node, retry.connection)
        assert commands[: commands.index(retry.name)][-1:] in ([], ["PING"])


@each_api
def test_waiter_with_pending_token_backs_off_between_queue_joins(actors, valkeys, monkeypatch):
    """A recently contended lock is free, but one server has not answered the token's last release."""
    joins = []

    def record_join(*arguments, join=Ticket.join):
        joins.append(now_ns())
        return join(*arguments)

    servers = sorted(valkeys, key=lambda server: server.port)[:3]  # the first server holds the queue
    lock = actors.lock_on(urls_of(servers), node_timeout=30, blocking_timeout=30)
    assert lock.acquire(token="job-17")
    eventually(lambda: raw(servers[2], "EXISTS", "name"))
    servers[2].pause()
    lock.release()
    lock._wait_queue.note_contention(now_ns() + 60 * 10**9)
    monkeypatch.setattr(Ticket, "join", record_join)

    waiter = InBackground(lambda: lock.acquire(token="job-17") and lock.release() is None)
    try:
        eventually(lambda: len(joins) >= 20, 15)
    finally:
        servers[2].resume()
    assert waiter.result()
    # Each backoff is an eighth of the time waited so far. A slow machine only makes the gaps longer.
    assert all(later - at >= (at - joins[2]) // 8 for at, later in pairwise(joins[2:20]))


@each_api
@pytest.mark.slow
def test_after_one_timeout_no_call_waits_for_the_lost_connection(actors, middlebox):
    """A call on the lost connection would block for 3 s, so a reply within 2 s proves a new connection."""
    lock = actors.lock_on(middlebox.url, node_timeout=3)
    assert not lock.locked()
    middlebox.forget()
    with pytest.raises(redbolt.NodesUnavailable):
        lock.locked()

    def is_answered():
        with suppress(redbolt.NodesUnavailable):
            return not lock.locked()

    eventually(is_answered, timeout=2)


@each_api
@pytest.mark.slow
def test_fair_lock_waiter_still_acquires_after_a_lost_attempt(actors, middlebox, valkey):
    holder = redbolt.FairLock(valkey.url, "name")
    lock = actors.lock_on(
        middlebox.url, lock_type="FairLock", node_timeout=1, blocking_timeout=15, waiting="polling"
    )
    assert holder.acquire()
    waiter = InBackground(lambda: lock.acquire() and lock.release() is None)
    eventually(lambda: raw(valkey, "EXISTS", "redisson_lock_queue:{name}"))

    connections = len(middlebox.accepted)
    middlebox.forget()
    eventually(
        lambda: len(middlebox.accepted) > connections, what="the waiter has reconnected after a timeout"
    )
    holder.release()
    assert waiter.result(20)


RELEASES_IN_FINALIZER = """
import sys, redbolt
class Job:
    def __del__(self):
        self.lock.release()
job = Job()
job.lock = redbolt.Lock(sys.argv[1], "name", timeout=600, engine=sys.argv[2])
print(job.lock.acquire(), flush=True)
input()
"""


@pytest.mark.heavy
def test_release_during_interpreter_shutdown_reconnects_to_a_host_name(engine_kind, valkey):
    command = [sys.executable, "-c", RELEASES_IN_FINALIZER, f"redis://localhost:{valkey.port}", engine_kind]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout.readline() == b"True\n"
            raw(valkey, "CLIENT", "KILL", "TYPE", "normal")
            process.communicate(b"\n", timeout=15)
        finally:
            process.kill()
    assert process.returncode == 0
    assert not raw(valkey, "EXISTS", "name")


EXITS_WITH_CLEARED_GLOBALS = """
import sys, redbolt
lock = redbolt.Lock(sys.argv[1], "name", engine=sys.argv[2])
assert lock.acquire()
sys.kept = [*sys.modules.values()], lock.lease  # the interpreter clears the globals of modules that survive
"""


@pytest.mark.heavy
def test_exit_with_a_held_lock_prints_no_ignored_exception(engine_kind, valkey):
    command = [sys.executable, "-c", EXITS_WITH_CLEARED_GLOBALS, valkey.url, engine_kind]
    done = subprocess.run(command, capture_output=True, text=True, timeout=30)
    assert (done.returncode, done.stderr) == (0, "")
