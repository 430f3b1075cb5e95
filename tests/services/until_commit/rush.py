"""Generates a rush of buyers on one SQLAlchemy pool from a seed, and runs it with threads or tasks.

A `member` queries before it locks, and a `guest` locks first. Each buyer has one session. Time is counted in
arrivals, and a stall is found in the wait-for graph, so the machine's speed does not affect the verdict.
"""

import asyncio
import random
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial

import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import redbolt
import redbolt.asyncio.sqlalchemy
from redbolt._locks.holders.call_drivers import await_calls, run_calls
from tests.support.clients import SLACK, raw

QUERY = sa.text("SELECT 1")
STOCK = 3  # of each item
TIMEOUT = 20 * SLACK  # ends a stall that the wait-for graph does not show
_current_buyer = ContextVar("current_buyer")


@dataclass(eq=False)
class Buyer:
    cart: list  # empty for a page that only queries
    is_member: bool
    delay: int = 0  # how many others arrive between this buyer's last lock and its next query
    is_followed_at_once: bool = False  # whether the next buyer arrives before this one is blocked
    awaited: str | None = None
    is_delayed: bool = False
    is_done: bool = False
    lock: object = None  # the latest


def draw_sale(rng, number, capacity):
    """Return the buyers of one sale. Its items have new names, or those of the first sale."""
    member_share = rng.choice([0, 0.5, 0.8, 1])
    cart_share = rng.choice([0, 0.3, 1])
    simultaneous_share = rng.choice([0, 0.3, 1])
    prefix = rng.choice([0, number, number])
    items = [f"item-{prefix}-{index}" for index in range(rng.choice([1, 1, 2, 4]))]
    early_guests = rng.randint(0, capacity)
    count = early_guests + 2 * capacity + 2

    buyers = []
    for index in range(count):
        is_member = index >= early_guests and rng.random() < member_share
        cart = {rng.choice(items)}
        if rng.random() < cart_share:
            cart.add(rng.choice([f"book-{number}-{index}", f"vase-{number}-{index}", rng.choice(items)]))
        if is_member and buyers and rng.random() < cart_share:  # wants what another cart has locked first
            cart = set(buyers[max(0, early_guests - 1)].cart[:1])
        if rng.random() < 0.05:
            cart = set()
        delay = rng.choice([0, rng.randrange(count), count])
        buyers.append(Buyer(sorted(cart), is_member, delay, rng.random() < simultaneous_share))
    return buyers


class Rush:
    """Two sales on a pool that has seen a member wait. Threads and tasks share the generators of calls."""

    def __init__(self, seed, api, redis_url, path):
        rng = random.Random(seed)
        size, overflow = rng.choice([(1, 0), (2, 0), (1, 2), (2, 2), (4, 0), (3, 3), (5, 10)])
        self.capacity, self.redis_url = size + overflow, redis_url
        self.sales = [draw_sale(rng, number, self.capacity) for number in range(2)]

        options = {"pool_size": size, "max_overflow": overflow, "pool_timeout": TIMEOUT}
        if api == "threads":
            self.api, self.session_type = redbolt, Session
            self.sleep, self.event_type = time.sleep, threading.Event
            self.engine = sa.create_engine(f"sqlite:///{path}", **options)
        else:
            self.api, self.session_type = redbolt.asyncio, AsyncSession
            self.sleep, self.event_type = asyncio.sleep, asyncio.Event
            url = f"sqlite+aiosqlite:///{path}"
            self.engine = create_async_engine(url, poolclass=sa.AsyncAdaptedQueuePool, **options)
        sa.event.listen(self.engine.pool, "checkout", self.note_checkout)
        sa.event.listen(self.engine.pool, "checkin", self.note_checkin)
        idle_connections = self.engine.pool._pool
        idle_connections.get = partial(self.take_idle_connection, idle_connections.get)

        self.mutex = threading.Lock()  # keeps `owners` and `holders` still while `is_stalled` reads them
        self.owners, self.holders = {}, {}  # buyers, by connection and by item
        self.queued = set()  # the buyers that wait in the pool's queue
        self.taken, self.sold = Counter(), []  # `taken` is read and written under the lock, like a row
        self.errors, self.has_stalled = [], False

    def expected_sales(self):
        demand = Counter(item for sale in self.sales for buyer in sale for item in buyer.cart)
        return {item: min(count, STOCK) for item, count in demand.items()}

    def note_checkout(self, connection, record, proxy):
        with self.mutex:
            self.owners[record] = _current_buyer.get()

    def note_checkin(self, connection, record):
        with self.mutex:
            self.owners.pop(record, None)

    def take_idle_connection(self, get, block, timeout=None):
        if not block:
            return get(block, timeout)
        self.queued.add(buyer := _current_buyer.get())
        try:
            return get(block, timeout)
        finally:
            self.queued.remove(buyer)

    def buy(self, buyer, may_query):
        _current_buyer.set(buyer)
        session = self.session_type(self.engine)
        try:
            if buyer.is_member:
                yield partial(session.execute, QUERY)
            for item in buyer.cart:
                buyer.awaited = item
                buyer.lock = self.api.Lock(self.redis_url, item, blocking_timeout=TIMEOUT)
                yield partial(self.api.sqlalchemy.hold_until_commit, buyer.lock, session)
                with self.mutex:
                    buyer.awaited, self.holders[item] = None, buyer

            counts = {item: self.taken[item] for item in buyer.cart if self.taken[item] < STOCK}
            buyer.is_delayed = True
            yield may_query.wait
            buyer.is_delayed = False
            yield partial(session.execute, QUERY)
            for item, count in counts.items():
                self.taken[item] = count + 1
                self.sold.append(item)

            with self.mutex:
                self.holders = {item: other for item, other in self.holders.items() if other is not buyer}
            yield session.commit
        except Exception as error:
            self.errors.append(error)
        finally:
            yield session.close
            buyer.is_done = True

    def is_pool_exhausted(self):
        """Return whether buyers must wait until an owner returns its connection.

        The pool need not be full. If more than `pool_size` connections come back at once, SQLAlchemy closes
        the surplus, and wakes nobody in its queue to replace them.
        """
        pool = self.engine.pool
        has_stranded_buyers = self.queued and not pool.checkedin() and pool.checkedout() == len(self.owners)
        return len(self.owners) == self.capacity or has_stranded_buyers

    def is_settled(self, buyer):
        """Return whether a buyer has got as far as the others let it."""
        with self.mutex:
            lacks_connection = self.is_pool_exhausted() and buyer not in self.owners.values()
            return buyer.is_done or buyer.is_delayed or buyer.awaited in self.holders or lacks_connection

    def is_stalled(self):
        """Return whether every connection belongs to a buyer that waits for a holder without one."""

        def is_stuck(buyer):
            holder = self.holders.get(buyer.awaited)
            return holder is not None and (holder not in self.owners.values() or is_stuck(holder))

        with self.mutex:
            return len(self.owners) == self.capacity and all(map(is_stuck, self.owners.values()))

    def wait_until(self, condition):
        """Poll for a condition. The buyers' timeouts bound the wait."""
        while not condition():
            if self.is_stalled():
                self.has_stalled = True
                raw(self.redis_url, "FLUSHALL")  # frees the waiters, so that the test fails at once
            yield partial(self.sleep, 0.001)

    def let_a_member_wait(self, start):
        member, may_query = Buyer(["busy"], is_member=True), self.event_type()
        may_query.set()
        raw(self.redis_url, "SET", "busy", "other")
        start(self.buy(member, may_query))
        yield from self.wait_until(
            lambda: member.is_done or (member.lock and member.lock._wait_queue.waiters)
        )
        raw(self.redis_url, "DEL", "busy")
        yield from self.wait_until(lambda: member.is_done)
        self.sold.clear()

    def run_sale(self, buyers, start):
        events = [self.event_type() for _ in buyers]  # each is set when the buyer of that index has arrived
        for index, buyer in enumerate(buyers):
            start(self.buy(buyer, events[min(index + buyer.delay, len(buyers) - 1)]))
            if not buyer.is_followed_at_once:
                yield from self.wait_until(partial(self.is_settled, buyer))
            if buyer is buyers[-1]:
                yield from self.wait_until(lambda: all(map(self.is_settled, buyers)))
            events[index].set()
        yield from self.wait_until(lambda: all(buyer.is_done for buyer in buyers))

    def run_sales(self, start):
        yield from self.let_a_member_wait(start)
        for buyers in self.sales:
            yield from self.run_sale(buyers, start)
        yield self.engine.dispose

    def run(self):
        if self.api is redbolt.asyncio:
            asyncio.run(self.run_in_tasks())
            return
        with ThreadPoolExecutor(max(map(len, self.sales))) as threads:
            run_calls(self.run_sales(partial(threads.submit, run_calls)))

    async def run_in_tasks(self):
        async with asyncio.TaskGroup() as tasks:
            await await_calls(self.run_sales(lambda calls: tasks.create_task(await_calls(calls))))
