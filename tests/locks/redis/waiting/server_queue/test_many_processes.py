"""Real processes on one hot lock: fairness, request counts, dead waiters, and clients without a queue."""

import os
import signal
import time
from collections import Counter

import pytest

import redbolt
from tests.long.interop.conftest import java_peer, java_redisson  # noqa: F401
from tests.support import old_release
from tests.support.clients import SLACK, eventually, raw
from tests.support.contenders import ENTRIES, QUEUED_LOCK_TYPES, TICKETS, Contenders
from tests.support.monitor import Monitor
from tests.support.programs import expect, finish, program
from tests.support.timing_checks import timing_check

pytestmark = pytest.mark.slow
WORKERS = 6


class Shop(Contenders):
    def sellers(self, lock_type, workers=WORKERS, environment=None, **options):
        environment = environment or {"REDBOLT_ENGINE": self.engine_kind}
        urls = [node.url for node in self.nodes]
        return self.enter_context(
            program(
                "sellers", "sell", (), environment, lock_type=lock_type, urls=urls, workers=workers, **options
            )
        )

    def waiting_threads(self, threads, environment=None, **options):
        """Start a process with holds of 20 ms, and wait until all its threads wait for the taken lock."""
        environment = environment or {"REDBOLT_ENGINE": self.engine_kind}
        arguments = {"url": self.url, "threads": threads, "hold": 0.02, **options}
        process = self.enter_context(program("sellers", "sell_in_threads", (), environment, **arguments))
        expect(process, "waiting")
        return process

    def start_contention(self, lock_type):
        """Start sellers, and wait until each has sold."""
        if lock_type == "PlainSemaphore":
            redbolt.PlainSemaphore(self.url, "name").set_permits(1)
        sellers = self.sellers(lock_type)
        eventually(lambda: len(set(self.ask("LRANGE", "sellers", -200, -1))) == WORKERS, 20)
        return sellers

    def next_sales(self, count):
        start = self.ask("LLEN", "sellers")
        eventually(lambda: self.ask("LLEN", "sellers") >= start + count, 20)
        return self.ask("LRANGE", "sellers", start, start + count - 1)

    def end(self, sellers, unlogged=0):
        finish(sellers)
        assert int(self.ask("GET", "sold")) == self.ask("LLEN", "sellers") + unlogged
        assert not any(raw(node, "EXISTS", TICKETS, ENTRIES) for node in self.nodes)


@pytest.fixture
def shop(engine_kind, valkeys):
    with Shop("threads", engine_kind, valkeys) as created:
        yield created


@pytest.mark.timing
@pytest.mark.parametrize("lock_type", [*QUEUED_LOCK_TYPES, "transaction", "update"])
def test_processes_get_fair_shares_with_few_commands_per_hold(shop, lock_type):
    sellers = shop.start_contention(lock_type)
    with Monitor(shop.server) as monitor:
        shares = Counter(shop.next_sales(300))
        seen = Counter(
            argv[0]
            for argv in monitor.seen()
            if "name" in argv or (argv[1:2] == ("sellers",) and "RPUSH" in argv[0])
        )
    shop.end(sellers)
    sales = seen.pop("RPUSH", 0) + seen.pop(".RPUSH", 0)
    commands = sum(count for name, count in seen.items() if name[0] != ".") / sales
    with timing_check():
        assert len(shares) == WORKERS
        assert min(shares.values()) >= 0.7 * max(shares.values())
        # The limits count commands, not requests: a release and its queue leave share a request.
        assert commands < (10 if "Semaphore" in lock_type else 5 if lock_type in QUEUED_LOCK_TYPES else 4.8)


@pytest.mark.timing
@pytest.mark.parametrize("signal_number", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "frozen"])
@pytest.mark.parametrize(
    ("lock_type", "dead", "limit"),
    [("Lock", 1, 1), ("Lock", 30, 3), ("RedLock", 1, 1), ("WriteLock", 1, 1), ("Semaphore", 1, 1)],
)
def test_killed_or_frozen_waiters_delay_the_next_waiter_only_briefly(
    shop, lock_type, signal_number, dead, limit
):
    shop.lock_type = lock_type
    holder = shop.holder()
    ticket_count = shop.ask("ZCARD", TICKETS) + dead
    victims = shop.sellers(lock_type, dead, sales=1)
    eventually(lambda: shop.ask("ZCARD", TICKETS) == ticket_count, 20)
    waiter = shop.waiter()
    os.killpg(victims.pid, signal_number)
    holder.release()
    started = time.monotonic()
    waiter.wait_until_held()
    took = time.monotonic() - started
    if signal_number == signal.SIGSTOP:
        eventually(lambda: shop.ask("ZCARD", TICKETS) <= 1)
        os.killpg(victims.pid, signal.SIGCONT)
        eventually(lambda: shop.ask("ZCARD", TICKETS) >= ticket_count - 1)
    assert shop.ask("GET", "sold") is None
    with timing_check():
        assert took < limit * SLACK
    waiter.release()
    if signal_number == signal.SIGSTOP:
        shop.end(victims)
    shop.wait_for_tickets(0)


@pytest.mark.parametrize(
    ("ours", "theirs"),
    [
        ("Lock", "redis-py"),
        ("transaction", "redis-py"),
        ("transaction", "Lock"),
        ("RedLock", "RedLock"),
        ("ReentrantLock", "ReentrantLock"),
        ("WriteLock", "WriteLock"),
        ("Semaphore", "Semaphore"),
    ],
)
@pytest.mark.every_combination
def test_queue_does_not_starve_redis_py_or_an_older_version(shop, ours, theirs):
    sellers = shop.start_contention(ours)
    finish(shop.sellers(theirs, 3, old_release.environment(), sales=1), 15)
    shop.next_sales(50)
    shop.end(sellers)


@pytest.mark.optional
@pytest.mark.every_combination
def test_an_older_version_shares_the_queue(shop):
    ours, earlier = shop.start_contention("Lock"), shop.sellers("Lock", 3, old_release.environment())
    eventually(lambda: len(set(shop.ask("LRANGE", "sellers", 0, -1))) == WORKERS + 3, 30)
    eventually(lambda: len(set(shop.next_sales(100))) > WORKERS, 30)
    finish(earlier)
    shop.end(ours)


@pytest.mark.optional
@pytest.mark.every_combination
def test_burst_contending_with_an_older_version_is_served_within_two_rounds(shop):
    """In one round, each old-version process has one turn. The burst of 12 threads should finish in one
    round, and a second is tolerated. If its turns ended after two 20 ms holds, it would need six.
    """
    holder = shop.new().acquire().wait_until_held()
    earlier = [shop.waiting_threads(4, old_release.environment()) for _ in range(2)]
    burst = shop.waiting_threads(12, sales=1)
    shop.wait_for_tickets(len(earlier) + 1)
    holder.release()
    finish(burst)
    eventually(lambda: set(map(int, shop.next_sales(40))) == {each.pid for each in earlier}, 30)
    finish(earlier[0])
    shop.end(earlier[1])

    sellers = map(int, shop.ask("LRANGE", "sellers", 0, -1))
    positions = [position for position, seller in enumerate(sellers) if seller == burst.pid]
    assert len(positions) == 12
    earlier_holds = positions[-1] + 1 - len(positions)
    holds_per_turn = 5
    assert earlier_holds <= 2 * len(earlier) * holds_per_turn


@pytest.mark.peers
def test_queue_does_not_starve_redisson(shop, java_redisson):  # noqa: F811
    lock, sellers = java_redisson(shop.server).lock("name"), shop.start_contention("ReentrantLock")
    for _ in range(5):
        lock.start_count("sold", 1).result(10)
        shop.next_sales(20)
    shop.end(sellers, unlogged=5)
