"""Pipelined acquire: the next waiter's attempt blocks on the server. See
`redbolt._locks.redis.waiting.pipelined_acquire`.
"""

import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from subprocess import PIPE, Popen

import pytest
import redis

import redbolt
from redbolt._base.clock import now_ns
from redbolt._locks.redis.waiting import pipelined_acquire
from redbolt.local import LocalCluster, LocalSentinels
from tests.support.actors import Actors
from tests.support.clients import eventually, raw
from tests.support.queue_front import QueueFront
from tests.support.requests import InBackground
from tests.support.round_trips import Network

NAME = "order"
pytestmark = pytest.mark.usefixtures("notifications_only", "stays_hot")


@pytest.fixture
def stays_hot(monkeypatch):
    monkeypatch.setattr("redbolt._locks.redis.waiting.queue.HOT_NS", 60_000_000_000)
    monkeypatch.setattr("redbolt._locks.redis.operations.contended_fast_path.STALE_NS", 60_000_000_000)


@pytest.fixture
def long_pop_timeout(monkeypatch):
    """Make a pipelined acquire block until the test pushes to its wake-up key."""
    monkeypatch.setattr(pipelined_acquire, "_POP_SECONDS", b"20")
    monkeypatch.setattr(pipelined_acquire, "_ALLOWANCE_NS", 20_000_000_000)


@pytest.fixture
def front(node):
    redbolt.close()  # discards pipelining state cached by earlier tests
    raw(node, "CONFIG", "RESETSTAT")
    with QueueFront(node.url, NAME) as created:
        yield created


def start_next_waiter(front, acquire, **queue_options):
    """Start an acquire, and advance the queue until that acquire is next. Return its thread."""
    front.fill_queue(**queue_options)
    waiter = InBackground(acquire)
    front.await_waiter()
    front.release("holder")
    return waiter


def hot_lock(front, url, engine_kind, **options):
    """A lock that has been queued before, so its next acquire takes the contended fast path."""
    lock = redbolt.Lock(url, NAME, engine=engine_kind, thread_local=False, **options)
    for _ in range(2):  # the warm-up also detects which commands the server supports
        waiter = start_next_waiter(front, lock.acquire, invites=False)
        front.release("successor")
        assert waiter.result()
        lock.release()
        eventually(lambda: not front.client.exists(front.tickets))
    return lock


def start_pipelined_acquire(front, lock):
    waiter = start_next_waiter(front, lock.acquire)
    eventually(front.blocked, what="the attempt blocks on a wake-up key")
    return waiter


@pytest.mark.usefixtures("long_pop_timeout")
@pytest.mark.parametrize("turns_left", [10, 11])
def test_release_unblocks_the_pipelined_acquire(node, front, engine_kind, turns_left):
    lock = hot_lock(front, node.url, engine_kind)
    front.client.zadd(front.wake_up_keys[0], {"left over": 0})
    front.client.zadd(front.wake_up_keys[1], {"left over": 0})
    waiter = start_next_waiter(front, lock.acquire, turns_left=turns_left)
    eventually(front.blocked)
    assert not lock.held

    front.release("successor")

    assert waiter.result()
    assert front.client.get(NAME) == lock.lease.token
    assert front.client.pttl(NAME) > 15_000
    lock.release()


@pytest.mark.usefixtures("long_pop_timeout")
def test_pipelined_acquire_stays_blocked_during_a_short_free_turn(node, front, engine_kind):
    lock = hot_lock(front, node.url, engine_kind)
    waiter = start_next_waiter(front, lock.acquire, turns_left=0)
    eventually(front.blocked)
    assert not front.client.exists(NAME)

    front.release("successor")

    assert waiter.result()
    lock.release()


def test_unused_wake_up_key_expires(front):
    front.fill_queue(zeros="00")
    front.release("holder")

    assert sorted(0 < front.client.pttl(key) <= 600 for key in front.wake_up_keys) == [False, True]


@pytest.mark.usefixtures("long_pop_timeout")
def test_validity_counts_from_when_the_pipelined_acquire_was_sent(node, front, engine_kind):
    lock = hot_lock(front, node.url, engine_kind, timeout=100)
    waiter = start_pipelined_acquire(front, lock)
    sent_before_ns = now_ns()
    eventually(lambda: now_ns() > sent_before_ns + 20_000_000)
    front.release("successor")
    assert waiter.result()

    waited = (now_ns() - sent_before_ns) / 1e9
    assert lock.left() <= 100 - 1.002 - waited  # 1.002 s is the clock drift allowance
    lock.release()


@pytest.mark.usefixtures("long_pop_timeout")
def test_interrupted_pipelined_acquire_is_undone(node, front, engine_kind):
    lock = hot_lock(front, node.url, engine_kind)

    def interrupt():
        front.await_waiter()
        front.release("holder")
        eventually(front.blocked)
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

    front.fill_queue()
    interrupter = InBackground(interrupt)
    with pytest.raises(KeyboardInterrupt):
        lock.acquire()
    interrupter.result()
    front.release("successor")

    eventually(lambda: not front.client.exists(NAME, front.tickets), what="the grant was undone")
    assert not lock.held


@pytest.mark.usefixtures("long_pop_timeout")
def test_waiter_still_acquires_if_its_blocked_connection_is_killed(node, front, engine_kind):
    lock = hot_lock(front, node.url, engine_kind)
    waiter = start_pipelined_acquire(front, lock)
    [blocked] = [client for client in front.client.client_list() if "b" in client["flags"]]
    front.client.client_kill_filter(_id=blocked["id"])
    front.release("successor")

    assert waiter.result()
    assert front.client.get(NAME) == lock.lease.token
    lock.release()


@pytest.mark.parametrize("hz", [10, pytest.param(1, marks=pytest.mark.slow)])
def test_timed_out_pipelined_acquire_logs_nothing_and_is_not_retried(
    node, front, engine_kind, hz, caplog, monkeypatch
):
    monkeypatch.setattr(pipelined_acquire, "_BACKOFFS_MS", [60_000])
    lock = hot_lock(front, node.url, engine_kind)
    with ExitStack() as stack:
        stack.callback(front.client.config_set, "hz", 10)
        front.client.config_set("hz", hz)
        waiter = start_next_waiter(front, lock.acquire)
        eventually(
            lambda: lock._wait_queue.ticket_cache.pipelined_acquire.refusals,
            what="the pipelined acquire was refused",
        )
    front.release("successor")
    assert waiter.result()
    lock.release()

    waiter = start_next_waiter(front, lock.acquire)
    front.release("successor")
    assert waiter.result()
    lock.release()
    assert front.pop_count() == 1
    assert not caplog.records


@pytest.mark.usefixtures("long_pop_timeout")
@pytest.mark.parametrize(
    ("options", "queue_options"),
    [
        pytest.param({}, {"invites": False}, id="behind a holder that quits"),
        pytest.param({}, {"turns_left": 1}, id="before a free turn"),
        pytest.param({"timeout": 2.9}, {}, id="short lease"),
        pytest.param({"node_timeout": 0.9}, {}, id="short node timeout"),
        pytest.param({"blocking_timeout": 15}, {}, id="deadline within the wait"),
    ],
)
def test_acquire_is_not_pipelined_if_the_queue_state_or_timeouts_forbid_it(
    node, front, engine_kind, options, queue_options
):
    lock = hot_lock(front, node.url, engine_kind, **options)
    waiter = start_next_waiter(front, lock.acquire, **queue_options)
    front.release("successor")

    assert waiter.result()
    lock.release()
    assert front.pop_count() == 0


def test_a_task_does_not_block_the_connection_of_its_loop(node, front, engine_kind):
    with ExitStack() as stack:
        actors = Actors("tasks", engine_kind)
        stack.callback(actors.close)
        lock = redbolt.asyncio.Lock(node.url, NAME, engine=engine_kind, thread_local=False)
        for _ in range(2):
            front.fill_queue()
            waiter = InBackground(lambda: actors.do(lock.acquire))
            assert not front.await_waiter()
            front.release("holder")
            front.release("successor")
            assert waiter.result()
            actors.do(lock.release)
            eventually(lambda: not front.client.exists(front.tickets))


@pytest.mark.usefixtures("long_pop_timeout")
def test_acquire_is_not_pipelined_without_the_bzpopmin_permission(node, front, engine_kind):
    channels = "resetchannels", "&redbolt_mailbox:*"  # Redis 6.2 allows all channels by default
    permissions = "on", ">secret", f"~{NAME}", "~redbolt_queue:*", *channels, "+@all", "-bzpopmin"
    url = node.url.replace("://", "://plain:secret@")
    with ExitStack() as stack:
        raw(node, "ACL", "SETUSER", "plain", *permissions)
        stack.callback(raw, node, "ACL", "DELUSER", "plain")
        releaser = stack.enter_context(redis.Redis.from_url(url))
        lock = hot_lock(front, url, engine_kind)
        front.fill_queue()
        waiter = InBackground(lock.acquire)
        assert front.await_waiter()
        front.release("holder", releaser)
        front.release("successor", releaser)

        assert waiter.result()
        lock.release()
        assert front.pop_count() == 0


@pytest.mark.usefixtures("long_pop_timeout")
def test_acquire_is_not_pipelined_at_the_servers_client_limit(node, front, engine_kind):
    lock = hot_lock(front, node.url, engine_kind)
    other = redbolt.Lock(node.url, "other", engine=engine_kind, thread_local=False)
    waiter = start_pipelined_acquire(front, lock)  # occupies the connection, so another call needs a new one
    with ExitStack() as stack:
        stack.callback(
            front.client.config_set, "maxclients", front.client.config_get("maxclients")["maxclients"]
        )
        front.client.config_set("maxclients", 1)
        refused = InBackground(lambda: other.acquire() and other.release())
        eventually(lambda: front.client.info("stats")["rejected_connections"])
        front.release("successor")
        assert waiter.result()
        with suppress(redbolt.NodesUnavailable):
            refused.result()
        lock.release()
        eventually(lambda: not front.client.exists(front.tickets))

        waiter = start_next_waiter(front, lock.acquire)
        eventually(
            lambda: lock._wait_queue.ticket_cache.pipelined_acquire.refusals,
            what="the pipelined acquire was refused",
        )
        front.release("successor")
        assert waiter.result()
        lock.release()
    assert front.pop_count() == 1


@pytest.mark.usefixtures("long_pop_timeout")
@pytest.mark.parametrize(("style", "round_trips"), [("lock", 3), ("transaction", 1)])
def test_contended_sale_takes_three_round_trips_or_one_as_a_transaction(
    valkey, engine_kind, style, round_trips
):
    """From one holder's first command to the next holder's, all requests are sequential. So the number of
    requests that both send in that time equals the number of round trips.
    """
    redbolt.close()
    raw(valkey, "SET", "stock", 100)
    entered = {name: threading.Event() for name in ("first", "second")}
    may_sell = {name: threading.Event() for name in entered}

    def sell(name):
        lock = redbolt.Lock(f"{url}?client_name={name}", NAME, engine=engine_kind)
        with lock if style == "lock" else lock.transaction("stock") as tx:
            entered[name].set()
            assert may_sell[name].wait(20)
            if style == "lock":
                client.set("stock", int(client.get("stock")) - 1)
            else:
                tx["stock"] = int(tx["stock"]) - 1

    def join(name, tickets):
        sale = pool.submit(sell, name)
        eventually(lambda: front.client.zcard(front.tickets) == tickets)
        eventually(lambda: len(front.client.pubsub_channels()) >= tickets - 1)
        return sale

    with Network() as network, QueueFront(valkey.url, NAME) as front, ThreadPoolExecutor(2) as pool:
        url = f"redis://127.0.0.1:{network.port_for(valkey.host, valkey.port)}"
        with redis.Redis.from_url(url) as client:
            for is_warm in (False, False, True):
                for event in (*entered.values(), *may_sell.values()):
                    event.clear()
                front.fill_queue()
                sales = join("first", 3), join("second", 4)
                front.release("holder")
                front.release("successor")
                assert entered["first"].wait(20)
                if is_warm:
                    eventually(front.blocked, what="the second waiter blocks on a wake-up key")

                with network.counting() as count:
                    may_sell["first"].set()
                    assert entered["second"].wait(20)
                may_sell["second"].set()
                for sale in sales:
                    sale.result(20)
                eventually(lambda: not front.client.exists(front.tickets))

    assert len(count.sent) == round_trips, count.sent
    assert raw(valkey, "GET", "stock") == b"94"


@pytest.mark.slow
@pytest.mark.parametrize("kind", [LocalCluster, LocalSentinels])
def test_pipelined_acquires_keep_mutual_exclusion_with_sentinel_and_cluster(engine_kind, kind):
    sold, is_done = [], threading.Event()

    def sell(number):
        separator = "&" if "?" in servers.url else "?"
        lock = redbolt.Lock(f"{servers.url}{separator}client_name=worker{number}", NAME, engine=engine_kind)
        while not is_done.is_set():
            with lock:
                before = len(sold)
                assert lock.owned()
                sold.append(before)

    def total_pops():
        calls = [raw(node, "INFO", "commandstats").get("cmdstat_bzpopmin", {}) for node in nodes]
        return sum(stats.get("calls", 0) for stats in calls)

    with kind() as servers, ThreadPoolExecutor(5) as pool:
        nodes = list(servers) if kind is LocalCluster else [servers.primary]
        workers = [pool.submit(sell, number) for number in range(5)]
        try:
            eventually(lambda: total_pops() > 100 or any(worker.done() for worker in workers), 60)
        finally:
            is_done.set()
        for worker in workers:
            worker.result()
        redbolt.close()

    assert sold == list(range(len(sold)))


WAITER = """
import sys, redbolt
from redbolt._locks.redis.operations import contended_fast_path
from redbolt._locks.redis.waiting import pipelined_acquire, queue, server_queue

pipelined_acquire._POP_SECONDS, pipelined_acquire._ALLOWANCE_NS = b"20", 20 * 10**9
server_queue.BEHIND_MS = 60_000, 120_000
queue.HOT_NS = contended_fast_path.STALE_NS = 60 * 10**9
for _ in sys.stdin:
    with redbolt.Lock(sys.argv[1], sys.argv[2], engine=sys.argv[3]):
        pass
    print(flush=True)
"""


@pytest.fixture
def blocked_process(valkey, engine_kind):
    """Yield another process whose pipelined acquire is blocked on the server, and the front of the queue."""
    command = [sys.executable, "-c", WAITER, valkey.url, NAME, engine_kind]
    with QueueFront(valkey.url, NAME) as front, Popen(command, stdin=PIPE, stdout=PIPE, text=True) as process:
        try:
            for invites in (False, False, True):
                front.fill_queue(invites=invites)
                print(file=process.stdin, flush=True)
                front.await_waiter()
                front.release("holder")
                if not invites:
                    front.release("successor")
                    process.stdout.readline()
                    eventually(lambda: not front.client.exists(front.tickets))
            eventually(front.blocked)
            yield process, front
        finally:
            process.kill()


@pytest.mark.heavy
def test_waiter_frozen_during_a_pipelined_acquire_becomes_the_holder(blocked_process):
    process, front = blocked_process
    process.send_signal(signal.SIGSTOP)
    front.release("successor")

    eventually(
        lambda: 1000 < front.client.pttl(NAME) <= 30_000,
        what="the frozen waiter holds the key with a full lease",
    )
    assert b":%d:" % process.pid in front.client.get(NAME)

    process.send_signal(signal.SIGCONT)
    assert process.stdout.readline()
    assert not front.client.exists(NAME)


@pytest.mark.heavy
def test_waiter_killed_during_a_pipelined_acquire_is_not_granted_the_lock(blocked_process):
    process, front = blocked_process
    process.kill()
    eventually(lambda: not front.blocked() and len(front.client.pubsub_channels()) == 1)
    front.release("successor")

    assert not front.client.exists(NAME)
