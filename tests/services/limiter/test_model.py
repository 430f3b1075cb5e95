"""Model-based test: a `RateLimiter` handles random calls like a simple list of grants.

The server's clock stands still between the steps. All times are whole hours, so the real time that passes on
the library's clock makes no difference.
"""

import asyncio
import random
from collections import Counter

import pytest

import redbolt
import redbolt.asyncio
from tests.support.clients import SLACK, Client
from tests.support.event_loops import awaited
from tests.support.server_clock import ServerClock

HOUR = 3600
CALLS = "calls"
STEPS = 80
NODE_TIMEOUT = 500 * HOUR  # advancing the clock must not time out a request


class Model:
    """Records all grants. `limits` maps "calls" and each quota name to a list of (count, hours) limits."""

    def __init__(self, limits):
        self.limits = [(unit, count, hours) for unit, pairs in limits.items() for count, hours in pairs]
        self.grants = []
        self.now = 0

    def used(self, unit, hours, at):
        return sum(amounts.get(unit, 0) for then, amounts in self.grants if then > at - hours)

    def fits(self, amounts, at):
        return all(
            self.used(unit, hours, at) + amounts.get(unit, 0) <= count for unit, count, hours in self.limits
        )

    def wait(self, amounts):
        """Return the hours until a call fits into all windows."""
        return next(hours for hours in range(100) if self.fits(amounts, self.now + hours))

    def grant(self, amounts):
        self.grants.append((self.now, amounts))

    def windows(self):
        """Yield for each call limit: its count, the remainder, and the hours until its oldest grant
        expires.
        """
        for unit, count, hours in self.limits:
            ends = [then + hours - self.now for then, _ in self.grants if then > self.now - hours]
            if unit == CALLS:
                yield count, count - self.used(unit, hours, self.now), min(ends, default=0)


class CountingClock(ServerClock):
    """A server clock that also counts script calls."""

    scripts = 0

    def _edited(self, arguments):
        self.scripts += arguments[0].upper() in (b"EVAL", b"EVALSHA")
        return super()._edited(arguments)


class ModelChecker:
    """Applies each random step to a limiter and to the model, and compares the results."""

    def __init__(self, seed, engine_kind, server, server_clock, clock):
        self.rng = rng = random.Random(seed)
        self.server = server
        self.server_clock = server_clock
        self.clock = clock
        self.outcomes = Counter()

        limits = {CALLS: [(rng.randint(4, 7), 2), (rng.randint(9, 14), 7)][: 1 + seed % 2]}
        for quota in ("tokens", "images")[: seed % 3]:
            limits[quota] = [(rng.randint(40, 60), 3), (rng.randint(90, 120), 9)][: rng.randint(1, 2)]
        self.model = Model(limits)
        self.max_amounts = {unit: min(pairs)[0] for unit, pairs in limits.items()}

        quotas = {unit: [f"{count}/{hours}h" for count, hours in pairs] for unit, pairs in limits.items()}
        arguments = (server_clock.url, "model", *quotas.pop(CALLS))
        options = {"engine": engine_kind, "node_timeout": NODE_TIMEOUT}
        self.sync_limiter = redbolt.RateLimiter(*arguments, quotas=quotas, **options)
        self.async_limiter = redbolt.asyncio.RateLimiter(*arguments, quotas=quotas, **options)
        self.bystander = redbolt.asyncio.RateLimiter(server_clock.url, "bystander", "1/s", **options)

    def random_limiter(self):
        return self.rng.choice([self.sync_limiter, self.async_limiter])

    def random_amounts(self):
        """Return a random weight and uses for most quotas. Some amounts equal the whole limit."""
        rng = self.rng
        return {
            unit: max_amount if rng.random() < 0.1 else rng.randint(1, max_amount // 2)
            for unit, max_amount in self.max_amounts.items()
            if unit == CALLS or rng.random() < 0.8
        }

    @staticmethod
    def arguments(amounts):
        uses = dict(amounts)
        return {"weight": uses.pop(CALLS), "uses": uses or None}

    def dump_keys(self):
        return {key: self.server.ask("DUMP", key) for key in self.server.ask("KEYS", "*")}

    def advance_clock(self, hours):
        self.model.now += hours
        self.server_clock.ms += int(hours * HOUR * 1000)
        self.clock(hours * HOUR)

    async def settle(self):
        """Return when all waiters sleep: only the bystander has sent requests for some round trips."""
        quiet = 0
        while quiet < 3:
            before = self.server_clock.scripts
            await self.bystander.peek()
            quiet = quiet + 1 if self.server_clock.scripts == before + 1 else 0

    def check(self, admission, wait):
        assert bool(admission) == (wait == 0)
        assert admission.retry_after == wait * HOUR
        assert ("Retry-After" in admission.headers) == (wait > 0)

        if len(self.max_amounts) == 1:
            windows = list(self.model.windows())
            assert admission.remaining == min(left for _, left, _ in windows)
            assert (admission.limit, admission.remaining, admission.reset_after / HOUR) in windows

    async def pass_time(self):
        self.advance_clock(self.rng.choice([1, 1, 1, 2, 3, 10]))

    async def acquire(self):
        amounts = self.random_amounts()
        wait = self.model.wait(amounts)
        wait_options = self.rng.choice([{"blocking": False}, {"blocking_timeout": max(0, wait - 0.5) * HOUR}])
        before = self.dump_keys()

        admission = await awaited(self.random_limiter().acquire(**self.arguments(amounts), **wait_options))
        if wait:
            assert self.dump_keys() == before
        else:
            self.model.grant(amounts)
        self.check(admission, wait)
        self.outcomes["refused" if wait else "granted"] += 1

    async def peek(self):
        amounts = self.random_amounts()
        before = self.dump_keys()

        admission = await awaited(self.random_limiter().peek(**self.arguments(amounts)))
        self.check(admission, self.model.wait(amounts))
        assert self.dump_keys() == before

    async def reset(self):
        await awaited(self.random_limiter().reset())
        self.model.grants.clear()

    async def acquire_over_limit(self):
        unit = self.rng.choice([*self.max_amounts, "unknown"])
        amounts = self.random_amounts() | {unit: self.max_amounts.get(unit, 0) + 1}
        before = self.dump_keys()

        with pytest.raises(ValueError, match="weight" if unit == CALLS else unit):
            await awaited(self.random_limiter().acquire(**self.arguments(amounts)))
        assert self.dump_keys() == before

    async def wait_in_queue(self):
        """Queue some tasks and cancel a few. The cancelled tasks must not delay the others."""
        queue = []
        for _ in range(self.rng.randint(1, 5)):
            amounts = self.random_amounts()
            queue.append(
                (asyncio.create_task(self.async_limiter.acquire(**self.arguments(amounts))), amounts)
            )
            await self.settle()

        while queue:
            first, amounts = queue[0]
            wait = self.model.wait(amounts)
            if not wait:
                await asyncio.wait([first], timeout=10 * SLACK)
                assert first.done(), f"a waiter for {amounts} fits, but still waits"
                assert first.result()
                self.model.grant(amounts)
                queue.pop(0)
                await self.settle()
                continue

            assert not any(task.done() for task, _ in queue)
            if self.rng.random() < 0.3:
                task, _ = queue.pop(self.rng.choice([0, self.rng.randrange(len(queue))]))
                task.cancel()
                await asyncio.wait([task])
                assert task.cancelled()
                self.outcomes["cancelled"] += 1
            else:
                self.advance_clock(self.rng.choice([1, wait]))
                self.outcomes["waited"] += 1
            await self.settle()

    async def run(self):
        odds = {
            self.acquire: 10, self.peek: 4, self.pass_time: 3, self.wait_in_queue: 2,
            self.acquire_over_limit: 1, self.reset: 0.5,
        }  # fmt: skip
        try:
            for step in self.rng.choices(list(odds), list(odds.values()), k=STEPS):
                await step()
        finally:
            await redbolt.asyncio.close()


@pytest.mark.parametrize("seed", range(6))
@pytest.mark.heavy
def test_random_calls_give_the_same_results_as_the_model(engine_kind, valkey, clock, monkeypatch, seed):
    # A waiter that wakes a second late books again, and a stall of the machine must not cause that.
    monkeypatch.setattr("redbolt._services.limiter.waiting._MAX_LATENESS_NS", HOUR * 10**9)

    with CountingClock(valkey) as server_clock, Client(valkey) as server:
        checker = ModelChecker(seed, engine_kind, server, server_clock, clock)
        asyncio.run(checker.run())

    assert set(checker.outcomes) == {"granted", "refused", "waited", "cancelled"}


def test_cancelled_heavy_waiter_uses_no_quota_and_unblocks_the_next(engine_kind, valkey, clock):
    async def run(checker):
        limiter = redbolt.asyncio.RateLimiter(
            checker.server_clock.url, "sms", "10/h", engine=engine_kind, node_timeout=NODE_TIMEOUT
        )
        assert await limiter.acquire()
        large = asyncio.create_task(limiter.acquire(10))
        await checker.settle()
        small = asyncio.create_task(limiter.acquire())
        await checker.settle()

        large.cancel()
        admission = await asyncio.wait_for(small, 10 * SLACK)
        assert admission.remaining == 8
        await redbolt.asyncio.close()

    with CountingClock(valkey) as server_clock:
        asyncio.run(run(ModelChecker(0, engine_kind, None, server_clock, clock)))
