"""Behind Sentinel: a failover during the wait for a replica, and sentinels that cannot be reached."""

import asyncio
import threading
from contextlib import ExitStack
from uuid import uuid4

import pytest

import redbolt
import redbolt.asyncio
from tests.support.clients import eventually, raw
from tests.support.replicas import watchers_sleep
from tests.support.scripted_sentinels import ScriptedSentinel
from tests.system.replicas.calls import LEASE, LOCK_KINDS, SingleAttempt, resume, use


class Sentinels(list):
    """Three scripted sentinels that name the primary's proxy."""

    def __init__(self, primary, stack):
        service = uuid4().hex
        super().__init__(stack.enter_context(ScriptedSentinel(service, primary.proxy)) for _ in range(3))
        hosts = ",".join(f"{each.host}:{each.port}" for each in self)
        self.url = f"sentinel://{hosts}/{service}?sentinel_socket_timeout=30"

    def wait_for_listeners(self):
        eventually(lambda: all(each.subscriptions() for each in self))

    def promote(self, replica):
        replica.promote()
        for each in self:
            each.fail_over(replica.server)


@pytest.fixture
def sentinels(primary):
    with ExitStack() as stack:
        yield Sentinels(primary, stack)
        redbolt.close()


def warm_attempt(actors, kind, sentinels, replica):
    attempt = SingleAttempt(actors, kind, sentinels.url)
    attempt.warm_up()
    sentinels.wait_for_listeners()
    eventually(lambda: not raw(replica.server, "EXISTS", *attempt.keys))
    return attempt


@pytest.mark.parametrize("kind", LOCK_KINDS)
def test_attempt_that_the_promoted_replica_lacks_is_repeated_there(primary, replica, sentinels, actors, kind):
    attempt = warm_attempt(actors, kind, sentinels, replica)
    replica.hold()

    with primary.on_stall(lambda: sentinels.promote(replica)):
        assert attempt.acquire()
    assert attempt.is_held_on(replica.server)
    attempt.release()


@pytest.mark.parametrize("kind", LOCK_KINDS)
def test_attempt_that_the_promoted_replica_has_is_undone_there_and_repeated(
    primary, replica, sentinels, actors, kind
):
    attempt = warm_attempt(actors, kind, sentinels, replica)
    replica.hold("up")

    def promote_with_the_write():
        eventually(lambda: raw(replica.server, "EXISTS", *attempt.keys))
        sentinels.promote(replica)

    with primary.on_stall(promote_with_the_write):
        assert attempt.acquire()
    assert attempt.is_held_on(replica.server)
    attempt.release()
    assert not raw(replica.server, "EXISTS", *attempt.keys)


@pytest.mark.parametrize("kind", LOCK_KINDS)
def test_attempt_is_refused_if_the_new_primary_has_another_holder(primary, replica, sentinels, actors, kind):
    attempt = warm_attempt(actors, kind, sentinels, replica)
    replica.hold()

    def promote_with_another_holder():
        replica.promote()
        raw(replica.server, "SET", "a", "other")
        sentinels.promote(replica)

    with primary.on_stall(promote_with_another_holder):
        assert not attempt.acquire()
    assert raw(replica.server, "GET", "a") == b"other"


@pytest.mark.parametrize("held", ["both", "up"], ids=["lacks_it", "has_it"])
def test_sale_is_made_once_on_the_promoted_replica(primary, replica, sentinels, new, held):
    stock = new("Stock", url=sentinels.url)
    stock.set({"apple": 10})
    sentinels.wait_for_listeners()
    replica.hold(held)

    with primary.on_stall(lambda: sentinels.promote(replica)):
        stock.take({"apple": 1})
    assert new("Stock", url=replica.server.url).available("apple") == 9


def test_first_count_is_one_higher_during_a_failover(primary, replica, sentinels, actors):
    """The replica has left already, so the primary reports none."""
    replica.promote()
    eventually(lambda: not replica.state())
    for each in sentinels:
        each.flags = "master,failover_in_progress"

    def finish_failover():
        for each in sentinels:
            each.flags = "master"
        sentinels.promote(replica)

    attempt = SingleAttempt(actors, "Lock", sentinels.url)
    with primary.on_stall(finish_failover):
        assert attempt.acquire()
    assert attempt.is_held_on(replica.server)
    attempt.release()


def test_one_replica_is_assumed_if_the_count_is_refused(primary, replica, sentinels, actors):
    primary.proxy.count_error = "NOPERM this user has no permissions to run the 'eval' command"
    with primary.expect_wait(replica):
        SingleAttempt(actors, "Lock", sentinels.url).warm_up()


def test_primary_without_replicas_gets_no_further_wait_if_the_count_is_refused(
    primary, sentinels, new, clock
):
    primary.proxy.count_error = "NOPERM this user has no permissions to run the 'eval' command"
    lock = new("Lock", "name", LEASE, url=sentinels.url)
    use(lock)
    assert not lock._lock_engine.replica_status().dropped_ns

    eventually(watchers_sleep)
    clock(301)  # the script is tried again
    with primary.expect_no_wait():
        use(lock)


def test_idle_worker_does_not_sell_on_the_outgoing_primary(primary, sentinels, new, clock):
    """The replica joins and is promoted between two sales of the worker."""
    stock = new("Stock", url=sentinels.url)
    stock.set({"apple": 10})
    sentinels.wait_for_listeners()
    replica = primary.add_replica()
    primary.pass_time(clock, 2)
    replica.promote()
    eventually(lambda: not replica.state())

    with primary.on_stall(lambda: sentinels.promote(replica)):
        stock.take({"apple": 1})
    assert new("Stock", url=replica.server.url).available("apple") == 9


def test_tasks_that_are_held_back_behind_a_wait_go_to_the_new_primary(
    primary, replica, sentinels, forced_engine
):
    """A thread has reached the new primary first, so the engine's count is that of a lone server."""
    is_stalled = threading.Event()
    may_answer = threading.Event()
    locks = [
        redbolt.asyncio.Lock(sentinels.url, name, LEASE, node_timeout=20, thread_local=False)
        for name in "abc"
    ]

    def delay_repeated_wait():
        if primary.is_stalled():
            is_stalled.set()
            may_answer.wait(20)

    def fail_over():
        sentinels.promote(replica)
        for each in sentinels:
            each.wait_until_heard()
        with redbolt.Lock(sentinels.url, "thread", node_timeout=20):
            assert raw(replica.server, "EXISTS", "thread")

    async def main():
        async with redbolt.asyncio.Lock(sentinels.url, "first", node_timeout=20):
            sentinels.wait_for_listeners()
        replica.hold()
        primary.proxy.packets.clear()
        primary.proxy.on_wait = delay_repeated_wait
        try:
            calls = [asyncio.create_task(locks[0].acquire(blocking=False))]
            assert await asyncio.to_thread(is_stalled.wait, 10)
            calls += [asyncio.create_task(lock.acquire(blocking=False)) for lock in locks[1:]]
            await asyncio.to_thread(fail_over)
            may_answer.set()

            assert all(await asyncio.gather(*calls))
            assert raw(replica.server, "EXISTS", "a", "b", "c") == 3
            await asyncio.gather(*(lock.release() for lock in locks))
        finally:
            may_answer.set()
            await redbolt.asyncio.close()

    asyncio.run(main())


@pytest.mark.parametrize("held", ["both", "up"], ids=["lacks_it", "has_it"])
def test_resume_is_repeated_on_the_promoted_replica(primary, replica, sentinels, actors, held):
    token = redbolt.Locker(sentinels.url, node_timeout=20).acquire("name", LEASE)
    sentinels.wait_for_listeners()
    replica.hold(held)

    def promote():
        eventually(lambda: held == "both" or raw(replica.server, "GET", "name") != token.encode())
        sentinels.promote(replica)

    with primary.on_stall(promote):
        stored = resume(actors, sentinels.url, "name", token, lambda: raw(replica.server, "GET", "name"))
    assert stored not in (None, token.encode())
    assert not raw(replica.server, "EXISTS", "name")


def silence(sentinels):
    for each in sentinels:
        each.may_reply.clear()


@pytest.mark.slow
@pytest.mark.gate
def test_call_goes_on_without_a_replica_if_most_sentinels_name_the_primary(
    primary, replica, sentinels, actors, clock
):
    attempt = warm_attempt(actors, "Lock", sentinels, replica)
    silence(sentinels[2:])
    replica.kill()

    with primary.on_stall(lambda: clock(2)):
        assert attempt.acquire()
    attempt.release()


@pytest.mark.slow
@pytest.mark.gate
def test_call_fails_without_a_replica_if_most_sentinels_are_silent(
    primary, replica, sentinels, actors, clock
):
    attempt = warm_attempt(actors, "Lock", sentinels, replica)
    silence(sentinels[1:])
    replica.kill()

    def pass_the_stall():
        clock(2)
        sentinels[0].wait_until_heard()
        clock(2.5)

    with primary.on_stall(pass_the_stall), pytest.raises(redbolt.NodesUnavailable, match="0 of 1 replicas"):
        attempt.acquire()
    eventually(lambda: not primary.ask("EXISTS", "a"))


def test_rejected_attempt_is_resent_to_a_new_primary_that_is_known_to_lack_replicas(
    primary, replica, sentinels, actors
):
    attempt = warm_attempt(actors, "Lock", sentinels, replica)
    other = redbolt.Lock(sentinels.url, "other", node_timeout=20)

    def uses_new_primary():
        with other:
            return raw(replica.server, "EXISTS", "other")

    def fail_over(argv):
        if argv[0] == b"SET":
            primary.proxy.on_command = lambda argv: None
            sentinels.promote(replica)
            for each in sentinels:
                each.wait_until_heard()
            eventually(uses_new_primary)
            argv[:] = b"EVAL", b"return {err = 'READONLY The primary was demoted.'}", b"0"

    primary.proxy.on_command = fail_over
    assert attempt.acquire()
    assert attempt.is_held_on(replica.server)
    attempt.release()


@pytest.mark.slow
def test_watcher_leaves_a_silent_primary_once_it_is_replaced(primary, replica, sentinels, new, clock):
    def counts():
        return raw(replica.server, "INFO", "commandstats").get("cmdstat_eval", {}).get("calls", 0)

    use(new("Lock", "name", LEASE, url=sentinels.url))
    sentinels.wait_for_listeners()
    primary.proxy.ignores_watcher = True
    primary.proxy.watcher_commands.clear()
    clock(1)
    eventually(lambda: primary.proxy.watcher_commands)

    before = counts()
    sentinels.promote(replica)
    eventually(lambda: counts() > before, what="the watcher counts on the new primary")
