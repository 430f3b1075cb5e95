"""Two bursts of buyers on one SQLAlchemy pool, for threads and for tasks. The sleeps simulate work."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import redbolt
import redbolt.asyncio.sqlalchemy
from redbolt._locks.holders.call_drivers import await_calls, run_calls

BUYERS, PAGE_VIEWS = 40, 6
QUERY = sa.text("SELECT 1")
MEMBERS = {"guests": (), "one member": (3,)}
"""The indices of the buyers that query before they lock ("members"). The others ("guests") lock first."""
CARTS = {"one item": ["hot"], "own item first": ["a{}", "hot"], "own item last": ["hot", "z{}"]}
POOLS = {
    "default pool": {"pool_size": 5, "max_overflow": 10},
    "small pool": {"pool_size": 2, "max_overflow": 2},
}


class Scenario(NamedTuple):
    """The parameters of a workload. The strings are keys of the tables above."""

    members: str
    cart: str
    has_second_session: bool
    has_pages: bool
    pool: str

    def __str__(self):
        extras = ["second session"] * self.has_second_session + ["pages"] * self.has_pages
        return ", ".join([self.members, self.cart, *extras, self.pool])


class Workload:
    """The requests of a scenario. Each is a generator of calls, so that threads and tasks share the code."""

    def __init__(self, scenario, api, redis_url, path, timeout):
        self.scenario, self.redis_url, self.path, self.timeout = scenario, redis_url, path, timeout
        options = {**POOLS[scenario.pool], "pool_timeout": timeout}
        if api == "threads":
            self.api, self.session_type, self.sleep = redbolt, Session, time.sleep
            self.engine = sa.create_engine(f"sqlite:///{path}", **options)
        else:
            self.api, self.session_type, self.sleep = redbolt.asyncio, AsyncSession, asyncio.sleep
            url = f"sqlite+aiosqlite:///{path}"
            self.engine = create_async_engine(url, poolclass=sa.AsyncAdaptedQueuePool, **options)

    def buy(self, burst, number):
        yield lambda: self.sleep(number * 0.003)
        session = self.session_type(self.engine)
        try:
            if number in MEMBERS[self.scenario.members]:
                yield lambda: session.execute(QUERY)
            for item in CARTS[self.scenario.cart]:
                name = f"{self.path}:{burst}:{item.format(number)}"
                lock = self.api.Lock(self.redis_url, name, blocking_timeout=2 * self.timeout)
                yield lambda lock=lock: self.api.sqlalchemy.hold_until_commit(lock, session)
            yield lambda: session.execute(QUERY)
            yield lambda: self.sleep(0.015)
            if self.scenario.has_second_session:
                yield from self.query(0)
            yield session.commit
        finally:
            yield session.close

    def page(self):
        yield lambda: self.sleep(0.03)
        yield from self.query(0.1)

    def query(self, seconds):
        session = self.session_type(self.engine)
        try:
            yield lambda: session.execute(QUERY)
            yield lambda: self.sleep(seconds)
        finally:
            yield session.close

    def requests(self, burst):
        return [
            *(self.buy(burst, number) for number in range(BUYERS)),
            *(self.page() for _ in range(PAGE_VIEWS * self.scenario.has_pages)),
        ]

    def errors(self):
        """Run two bursts of requests, each with new lock names, and return the errors of each burst."""
        if self.api is redbolt.asyncio:
            return asyncio.run(self.errors_of_tasks())
        with ThreadPoolExecutor(BUYERS + PAGE_VIEWS) as threads:
            bursts = []
            for burst in range(2):
                futures = [threads.submit(run_calls, request) for request in self.requests(burst)]
                bursts.append([error for future in futures if (error := future.exception())])
        self.engine.dispose()
        return bursts

    async def errors_of_tasks(self):
        bursts = []
        for burst in range(2):
            results = await asyncio.gather(*map(await_calls, self.requests(burst)), return_exceptions=True)
            bursts.append([*filter(None, results)])
        await self.engine.dispose()
        return bursts
