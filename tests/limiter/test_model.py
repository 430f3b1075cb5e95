"""A `RateLimiter` answers random calls as a plain list of grants does.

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
NODE_TIMEOUT = 500 * HOUR  # a move of the clock must not end a request


class Model:
    """The grants so far. `limits` has pairs of a count and hours, for the calls and for each quota."""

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
        """The hours until a call fits into all windows."""
        return next(hours for hours in range(100) if self.fits(amounts, self.now + hours))

    def grant(self, amounts):
        self.grants.append((self.now, amounts))

    def windows(self):
        """Each limit of the calls: its count, what is left, and the hours until its oldest grant leaves."""
        for unit, count, hours in self.limits:
            ends = [then + hours - self.now for then, _ in self.grants if then > self.now - hours]
            if unit == CALLS:
                yield count, count - self.used(unit, hours, self.now), min(ends, default=0)


class CountingClock(ServerClock):
    """Also counts the scripts that pass."""

    scripts = 0

    def _with_clock(self, words):
        self.scripts += words[0].upper() in (b"EVAL", b"EVALSHA")
        return super()._with_clock(words)


class Game:
    """Makes each step on a limiter and on the model, and compares them."""

    def __init__(self, seed, engine_kind, server, server_clock, clock):
        self.chance = chance = random.Random(seed)
        self.server = server
        self.server_clock = server_clock
        self.clock = clock
        self.seen = Counter()

        limits = {CALLS: [(chance.randint(4, 7), 2), (chance.randint(9, 14), 7)][: 1 + seed % 2]}
        for quota in ("tokens", "images")[: seed % 3]:
            limits[quota] = [(chance.randint(40, 60), 3), (chance.randint(90, 120), 9)][
                : chance.randint(1, 2)
            ]
        self.model = Model(limits)
        self.most = {unit: min(pairs)[0] for unit, pairs in limits.items()}

        quotas = {unit: [f"{count}/{hours}h" for count, hours in pairs] for unit, pairs in limits.items()}
        arguments = (server_clock.url, "model", *quotas.pop(CALLS))
        options = {"engine": engine_kind, "node_timeout": NODE_TIMEOUT}
        self.for_threads = redbolt.RateLimiter(*arguments, quotas=quotas, **options)
        self.for_tasks = redbolt.asyncio.RateLimiter(*arguments, quotas=quotas, **options)
        self.bystander = redbolt.asyncio.RateLimiter(server_clock.url, "bystander", "1/s", **options)

    def any_limiter(self):
        return self.chance.choice([self.for_threads, self.for_tasks])

    def any_amounts(self):
        """A weight, and a use of most quotas. Some amounts are all that a limit permits."""
        chance = self.chance
        return {
            unit: most if chance.random() < 0.1 else chance.randint(1, most // 2)
            for unit, most in self.most.items()
            if unit == CALLS or chance.random() < 0.8
        }

    @staticmethod
    def arguments(amounts):
        uses = dict(amounts)
        return {"weight": uses.pop(CALLS), "uses": uses or None}

    def stored(self):
        return {key: self.server.ask("DUMP", key) for key in self.server.ask("KEYS", "*")}

    def move(self, hours):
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

        if len(self.most) == 1:
            windows = list(self.model.windows())
            assert admission.remaining == min(left for _, left, _ in windows)
            assert (admission.limit, admission.remaining, admission.reset_after / HOUR) in windows

    async def pass_time(self):
        self.move(self.chance.choice([1, 1, 1, 2, 3, 10]))

    async def acquire(self):
        amounts = self.any_amounts()
        wait = self.model.wait(amounts)
        patience = self.chance.choice([{"blocking": False}, {"blocking_timeout": max(0, wait - 0.5) * HOUR}])
        before = self.stored()

        admission = await awaited(self.any_limiter().acquire(**self.arguments(amounts), **patience))
        if wait:
            assert self.stored() == before
        else:
            self.model.grant(amounts)
        self.check(admission, wait)
        self.seen["refused" if wait else "granted"] += 1

    async def peek(self):
        amounts = self.any_amounts()
        before = self.stored()

        admission = await awaited(self.any_limiter().peek(**self.arguments(amounts)))
        self.check(admission, self.model.wait(amounts))
        assert self.stored() == before

    async def reset(self):
        await awaited(self.any_limiter().reset())
        self.model.grants.clear()

    async def ask_too_much(self):
        unit = self.chance.choice([*self.most, "unknown"])
        amounts = self.any_amounts() | {unit: self.most.get(unit, 0) + 1}
        before = self.stored()

        with pytest.raises(ValueError, match="weight" if unit == CALLS else unit):
            await awaited(self.any_limiter().acquire(**self.arguments(amounts)))
        assert self.stored() == before

    async def wait_in_line(self):
        """Tasks wait. Those that are not cancelled go in their order, as if the others had never come."""
        line = []
        for _ in range(self.chance.randint(1, 5)):
            amounts = self.any_amounts()
            line.append((asyncio.create_task(self.for_tasks.acquire(**self.arguments(amounts))), amounts))
            await self.settle()

        while line:
            first, amounts = line[0]
            wait = self.model.wait(amounts)
            if not wait:
                await asyncio.wait([first], timeout=10 * SLACK)
                assert first.done(), f"a waiter for {amounts} fits, but still waits"
                assert first.result()
                self.model.grant(amounts)
                line.pop(0)
                await self.settle()
                continue

            assert not any(task.done() for task, _ in line)
            if self.chance.random() < 0.3:
                task, _ = line.pop(self.chance.choice([0, self.chance.randrange(len(line))]))
                task.cancel()
                await asyncio.wait([task])
                assert task.cancelled()
                self.seen["cancelled"] += 1
            else:
                self.move(self.chance.choice([1, wait]))
                self.seen["waited"] += 1
            await self.settle()

    async def play(self):
        odds = {
            self.acquire: 10, self.peek: 4, self.pass_time: 3, self.wait_in_line: 2, self.ask_too_much: 1,
            self.reset: 0.5,
        }  # fmt: skip
        try:
            for step in self.chance.choices(list(odds), list(odds.values()), k=STEPS):
                await step()
        finally:
            await redbolt.asyncio.close()


@pytest.mark.parametrize("seed", range(6))
def test_each_answer_is_that_of_the_model(engine_kind, valkey, clock, monkeypatch, seed):
    # A waiter that wakes a second late books again, and a stall of the machine must not cause that.
    monkeypatch.setattr("redbolt._limiter.waiting._MAX_LATENESS_NS", HOUR * 10**9)

    with CountingClock(valkey) as server_clock, Client(valkey) as server:
        game = Game(seed, engine_kind, server, server_clock, clock)
        asyncio.run(game.play())

    assert set(game.seen) == {"granted", "refused", "waited", "cancelled"}


def test_a_small_call_does_not_pay_for_a_large_one_that_was_cancelled(engine_kind, valkey, clock):
    async def play(game):
        limiter = redbolt.asyncio.RateLimiter(
            game.server_clock.url, "sms", "10/h", engine=engine_kind, node_timeout=NODE_TIMEOUT
        )
        assert await limiter.acquire()
        large = asyncio.create_task(limiter.acquire(10))
        await game.settle()
        small = asyncio.create_task(limiter.acquire())
        await game.settle()

        large.cancel()
        admission = await asyncio.wait_for(small, 10 * SLACK)
        assert admission.remaining == 8
        await redbolt.asyncio.close()

    with CountingClock(valkey) as server_clock:
        asyncio.run(play(Game(0, engine_kind, None, server_clock, clock)))
