"""When a waiting acquire retries: full jitter, the backoff of a policy, the attempt count and the
deadline.
"""

from __future__ import annotations

import itertools
import math
import os
import random
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from types import SimpleNamespace
from typing import Any

import pytest

import redbolt
import redbolt._base.retry
import redbolt._locks.redis.waiting.wait_loop
from redbolt import Lock, LockTimeout, NodesUnavailable, RedLock, Retry
from redbolt._locks.redis.waiting.queue import Queue
from redbolt._locks.redis.waiting.wait_loop import WaitLoop, WaitOptions
from redbolt._locks.redis.waiting.waiter import Waiter
from redbolt._redis.engine.drivers import Attempt, LockSpec, Wait
from redbolt._redis.protocol.quorum import GRANTED, REFUSED
from redbolt.local import LocalNodes
from tests.support.clients import SLACK, eventually
from tests.support.resp import NIL, OK, reply
from tests.support.scripted_node import ScriptedNode
from tests.support.steps import Argv, Step, handshake
from tests.support.timing_checks import timing_check

TOLERANCE = 0.15 * SLACK


def reply_as_held(argv: Argv) -> bytes | None:
    """Answers for a node on which the lock is always taken. It supports tracking, but nothing changes."""
    replies = {b"SET": NIL, b"TYPE": b"+string\r\n", b"PTTL": reply(30_000)}
    return replies.get(argv[0]) or handshake(argv) or reply(0)


def attempt_times(node: ScriptedNode) -> list[float]:
    """When each attempt arrived."""
    return [command.at for command in node.received("SET")]


def gaps(node: ScriptedNode) -> list[float]:
    return [later - earlier for earlier, later in itertools.pairwise(attempt_times(node))]


class Stub(SimpleNamespace):
    """A namespace that supports weak references, also in a set."""

    __hash__ = object.__hash__


class FakeRandom:
    """A stand-in for `random` whose `uniform` records its upper bound and returns a fixed fraction of it."""

    def __init__(self, fraction: float) -> None:
        self.fraction = fraction
        self.bounds: list[float] = []

    def uniform(self, low: float, high: float) -> float:
        assert low == 0
        self.bounds.append(high)
        return self.fraction * high


@pytest.fixture
def fake_random(monkeypatch: pytest.MonkeyPatch) -> FakeRandom:
    stand_in = FakeRandom(1.0)
    monkeypatch.setattr(redbolt._base.retry, "_random", stand_in)
    return stand_in


class VirtualAcquire:
    """Runs a polling acquire in virtual time, with votes that are given in advance."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now_s = 0.0
        self.attempts_s: list[float] = []
        monkeypatch.setattr(redbolt._locks.redis.waiting.wait_loop, "now_ns", lambda: int(self.now_s * 1e9))

    def run(
        self, verdicts: list[int], retry: Retry, deadline_s: float | None, round_trip_s: float, yes: int = 0
    ) -> bool:
        node = redbolt.Node()
        left = iter(verdicts)

        def votes(verdict: int) -> Any:
            end = int(self.now_s * 1e9)
            return SimpleNamespace(
                verdict=verdict, yes=yes, no=5 - yes, started_ns=end - int(round_trip_s * 1e9), ended_ns=end,
                outcomes=lambda: [(2, "")] * 5, replies=lambda: [[]] * 5,
            )  # fmt: skip

        engine: Any = Stub(
            nodes=(node,) * 5, votes=lambda *further: votes(0), pending=lambda token: False,
            wake_event=lambda: SimpleNamespace(wake=lambda: None),
        )  # fmt: skip
        target = LockSpec(b"name", 10_000, 3, 0, 50_000_000)
        deadline_ns = None if deadline_s is None else int(deadline_s * 1e9)
        terms = WaitOptions(retry, lambda votes: None, 0, deadline_ns, waiting="polling")
        wait_loop = WaitLoop(engine, Queue(Stub(nodes=engine.nodes)), Waiter(target, engine), terms)
        steps = wait_loop.wait(votes(next(left)))
        try:
            outcome = None
            while True:
                step = steps.send(outcome)
                if isinstance(step, Wait):
                    self.now_s = max(self.now_s, step.until_ns / 1e9)
                elif isinstance(step, Attempt):
                    self.attempts_s.append(self.now_s)
                    self.now_s += round_trip_s
                    vars(step.votes).update(vars(votes(next(left))))
                    outcome = step.votes.verdict == GRANTED
        except StopIteration as end:
            result: bool = end.value
            return result


@pytest.fixture
def virtual(monkeypatch: pytest.MonkeyPatch) -> VirtualAcquire:
    return VirtualAcquire(monkeypatch)


# ---- the policy by itself ----


def test_retry_without_a_backoff_factor_has_a_fixed_delay() -> None:
    assert [Retry().pause(n) for n in (1, 2, 50)] == [0.1] * 3
    assert [Retry(delay=2).pause(n) for n in (1, 2, 50)] == [2] * 3
    assert Retry(delay=0).pause(1) == 0


def test_exponential_backoff_has_full_jitter(fake_random: FakeRandom) -> None:
    retry = Retry(delay=0.1, backoff=2, max_delay=1)
    assert [retry.pause(n) for n in range(1, 8)] == fake_random.bounds
    assert fake_random.bounds == pytest.approx([0.1, 0.2, 0.4, 0.8, 1, 1, 1])
    fake_random.fraction = 0.0
    assert retry.pause(3) == 0


def test_jitter_is_uniform_between_zero_and_the_bound() -> None:
    drawn = [Retry(delay=1, backoff=2, max_delay=8).pause(4) for _ in range(4000)]
    assert 0 <= min(drawn) < 0.1
    assert 7.9 < max(drawn) <= 8
    assert sum(drawn) / len(drawn) == pytest.approx(4, abs=0.3)


def test_backoff_is_capped_at_max_delay_after_very_many_attempts(fake_random: FakeRandom) -> None:
    for huge in (10_000, 10**9):
        assert Retry(delay=0.1, backoff=10, max_delay=3).pause(huge) == 3
    assert Retry(delay=0.1, backoff=1).pause(10**9) == pytest.approx(0.1)


def test_seeding_the_random_module_does_not_affect_the_jitter() -> None:
    import random

    retry = Retry(delay=1, backoff=2)
    random.seed(1)
    first = [retry.pause(5) for _ in range(3)]
    random.seed(1)
    assert [retry.pause(5) for _ in range(3)] != first


def test_retry_policy_is_immutable_and_hashable() -> None:
    with pytest.raises(AttributeError):
        Retry().count = 2  # type: ignore[misc]
    assert Retry(3, 0.1) == Retry(3)
    assert hash(Retry(3)) == hash(Retry(3, 0.1))


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"count": 0}, ValueError),
        ({"count": -1}, ValueError),
        ({"count": True}, TypeError),
        ({"count": 2.0}, TypeError),
        ({"count": "2"}, TypeError),
        ({"delay": -0.1}, ValueError),
        ({"delay": math.nan}, ValueError),
        ({"delay": math.inf}, ValueError),
        ({"delay": True}, TypeError),
        ({"delay": b"1"}, TypeError),
        ({"delay": None}, TypeError),
        ({"backoff": 0.5}, ValueError),
        ({"backoff": 0}, ValueError),
        ({"backoff": math.nan}, ValueError),
        ({"backoff": math.inf}, ValueError),
        ({"backoff": True}, TypeError),
        ({"max_delay": 0}, ValueError),
        ({"max_delay": -1}, ValueError),
        ({"max_delay": math.inf}, ValueError),
        ({"max_delay": None}, TypeError),
    ],
)
def test_retry_rejects_invalid_options(options: dict[str, Any], error: type[Exception]) -> None:
    with pytest.raises(error) as caught:
        Retry(**options)
    assert caught.type is error
    assert next(iter(options)) in str(caught.value)


# ---- the attempt count ----


@pytest.mark.parametrize("count", [1, 2, 5])
def test_acquire_makes_exactly_the_configured_number_of_attempts(engine_kind: str, count: int) -> None:
    with ScriptedNode(answer=reply_as_held) as node:
        lock = Lock(node.url, "name", retry=Retry(count, 0.01), engine=engine_kind)
        assert lock.acquire() is False
        assert len(attempt_times(node)) == count
        with pytest.raises(LockTimeout):
            with lock:
                pytest.fail("this block must not run")
        assert len(attempt_times(node)) == 2 * count


@pytest.mark.timing
def test_the_retry_count_limits_attempts_on_unreachable_nodes(engine_kind: str, valkeys: LocalNodes) -> None:
    for node in valkeys:
        node.kill()
    started = time.monotonic()
    with pytest.raises(NodesUnavailable):
        RedLock([node.url for node in valkeys], "name", retry=Retry(3, 0.02), engine=engine_kind).acquire()
    took = time.monotonic() - started
    assert took >= 0.04
    with timing_check():
        assert took < 0.04 + TOLERANCE


@pytest.mark.timing
def test_retry_count_ends_the_wait_before_a_longer_timeout(engine_kind: str) -> None:
    with ScriptedNode(answer=reply_as_held) as node:
        started = time.monotonic()
        lock = Lock(node.url, "name", retry=Retry(2, 0.01), engine=engine_kind)
        assert lock.acquire(blocking_timeout=5) is False
        with timing_check():
            assert time.monotonic() - started < 0.01 + TOLERANCE
        assert len(attempt_times(node)) == 2


@pytest.mark.timing
def test_timeout_ends_the_wait_before_the_retry_count_is_reached(engine_kind: str) -> None:
    with ScriptedNode(answer=reply_as_held) as node:
        started = time.monotonic()
        lock = Lock(node.url, "name", retry=Retry(1000, 0.02), engine=engine_kind)
        assert lock.acquire(blocking_timeout=0.1) is False
        took = time.monotonic() - started
        assert took >= 0.1
        with timing_check():
            assert took < 0.1 + TOLERANCE
        assert len(attempt_times(node)) < 10


@pytest.mark.timing
def test_retry_overrides_sleep_and_an_argument_of_acquire_overrides_both(
    engine_kind: str, fake_random: FakeRandom
) -> None:
    with ScriptedNode(answer=reply_as_held) as node:
        lock = Lock(node.url, "name", sleep=30, retry=Retry(3, 0.02), engine=engine_kind)
        assert lock.acquire() is False
        assert min(gaps(node)) >= 0.019
        with timing_check():
            assert max(gaps(node)) < 0.02 + TOLERANCE
        assert fake_random.bounds == []  # a policy's delays are jittered only with a backoff factor
        assert lock.acquire(sleep=0.06) is False
        assert len(attempt_times(node)) == 6  # the attempt count still applies
        assert set(fake_random.bounds) == {0.06}  # ``sleep`` is the upper bound of each random backoff
        assert min(gaps(node)[3:]) >= 0.059


# ---- backoff ----


@pytest.mark.timing
def test_backoff_between_attempts_follows_the_retry_policy(engine_kind: str, fake_random: FakeRandom) -> None:
    with ScriptedNode(answer=reply_as_held) as node:
        lock = Lock(node.url, "name", retry=Retry(5, 0.01, 2, 0.05), engine=engine_kind)
        assert lock.acquire() is False
        for gap, wanted in zip(gaps(node), (0.01, 0.02, 0.04, 0.05), strict=True):
            assert gap >= wanted - 0.001
            with timing_check():
                assert gap < wanted + TOLERANCE
    assert fake_random.bounds[:4] == pytest.approx([0.01, 0.02, 0.04, 0.05])


def test_granted_attempt_ends_the_retries(engine_kind: str) -> None:
    answers = iter([NIL, NIL, OK])

    def grant_third_attempt(argv: Argv) -> bytes | None:
        return next(answers) if argv[0] == b"SET" else reply_as_held(argv)

    with ScriptedNode(answer=grant_third_attempt) as node:
        lock = Lock(node.url, "name", retry=Retry(delay=0.01), engine=engine_kind, waiting="polling")
        assert lock.acquire() is True
        assert len(attempt_times(node)) == 3
        tokens = {command.argv[2] for command in node.received("SET")}
        assert len(tokens) == 3  # each attempt has its own token
        assert lock.lease is not None
        assert lock.lease.token == node.received("SET")[-1].argv[2]
        redbolt.close()


# ---- the deadline ----


@pytest.mark.timing
@pytest.mark.parametrize("delay", [0.0, 0.013, 60.0])
@pytest.mark.parametrize("backoff", [None, 3])
@pytest.mark.parametrize("waiting", ["tracking", "polling"])
def test_failed_acquire_returns_exactly_at_its_blocking_timeout(
    engine_kind: str, delay: float, backoff: float | None, waiting: str
) -> None:
    with ScriptedNode(answer=reply_as_held) as node:
        lock = Lock(node.url, "name", retry=Retry(None, delay, backoff), engine=engine_kind, waiting=waiting)
        started = time.monotonic()
        assert lock.acquire(blocking_timeout=0.1) is False
        ended = time.monotonic()
        assert ended - started >= 0.1
        with timing_check():
            assert ended - started < 0.1 + TOLERANCE
            # The last attempt starts before the deadline, and arrives a moment later.
            assert attempt_times(node)[-1] <= started + 0.1 + TOLERANCE
            if waiting == "tracking":  # the key never changes, so only the first and last attempts are sent
                assert len(attempt_times(node)) <= 2


def test_last_attempt_is_sent_just_before_the_deadline(virtual: VirtualAcquire) -> None:
    """A lock that is released during a long backoff is still acquired in time."""
    answers = virtual.run([REFUSED] * 9, Retry(delay=60), deadline_s=0.3, round_trip_s=0.001)
    assert answers is False
    assert virtual.attempts_s == pytest.approx([0.297])  # two round trips and 1 ms before the deadline
    assert virtual.now_s == pytest.approx(0.3)


def test_no_attempt_is_sent_after_the_clock_jumps_past_the_deadline(engine_kind: str, clock: Any) -> None:
    with ScriptedNode(answer=reply_as_held) as node, ThreadPoolExecutor(1) as pool:
        lock = Lock(node.url, "name", retry=Retry(delay=50), waiting="polling", engine=engine_kind)
        waiting = pool.submit(lock.acquire, blocking_timeout=100)
        eventually(lambda: lock.waiting == "polling")
        clock(200)  # as if the machine had been suspended
        assert waiting.result(2 * SLACK) is False
        assert len(attempt_times(node)) == 1


# ---- a split vote ----


@contextmanager
def split_vote_nodes(yes: int, no: int, times: int) -> Iterator[list[ScriptedNode]]:
    """Nodes of which a minority grants and a majority refuses the first attempts. After that, all grant."""
    lock = threading.Lock()
    counts: dict[int, int] = {}

    def answers(number: int) -> Any:
        def answer(argv: Argv) -> bytes | None:
            if argv[0] != b"SET":
                return reply_as_held(argv)
            with lock:
                counts[number] = counts.get(number, 0) + 1
                return OK if number < yes or counts[number] > times else late_refusal
            return None

        return answer

    def run(peer: Any) -> None:
        time.sleep(0.005)  # so that the grants of the others arrive before the vote is decided
        peer.send(NIL)

    late_refusal: Any = Step("a late no", run)
    with ExitStack() as stack:
        yield [stack.enter_context(ScriptedNode(answer=answers(i))) for i in range(yes + no)]


def test_a_split_vote_is_retried_sooner_than_a_held_lock(
    virtual: VirtualAcquire, fake_random: FakeRandom
) -> None:
    """The maximum backoff starts at four round trips and doubles. After three retries, the lock counts as
    held.
    """
    assert virtual.run([REFUSED] * 6 + [GRANTED], Retry(delay=1), None, round_trip_s=0.01, yes=2)
    backoffs = [later - earlier for earlier, later in itertools.pairwise([0, *virtual.attempts_s])]
    assert backoffs == pytest.approx([0.04, 0.09, 0.17, 1, 1, 1], rel=0.2)


def test_a_split_vote_is_undone_before_the_next_attempt(engine_kind: str, backoffs: list[float]) -> None:
    with split_vote_nodes(yes=2, no=3, times=2) as nodes:
        urls = [node.url for node in nodes]
        lock = RedLock(urls, "name", sleep=60, node_timeout=5, engine=engine_kind, waiting="polling")
        assert lock.acquire(blocking_timeout=50) is True
        eventually(lambda: all(len(attempt_times(node)) == 3 for node in nodes))
        for node in nodes[:2]:
            writes = [
                command
                for command in node.received()
                if command.name in ("SET", "EVAL", "EVALSHA", "DELIFEQ")
            ]
            names = [command.name for command in writes]
            assert names[0::2] == ["SET"] * 3
            assert "SET" not in names[1::2]
            for command, undo in zip(writes[0::2], writes[1::2], strict=False):
                assert command.argv[2] in undo.argv  # each undo names the token of the attempt before it


def test_forked_workers_with_the_same_seed_draw_different_jitter() -> None:
    reader, writer = os.pipe()
    for _ in range(3):
        if (child := os.fork()) == 0:
            random.seed(0)
            os.write(writer, b"%r " % Retry(backoff=2).pause(1))
            os._exit(0)
        os.waitpid(child, 0)
    os.close(writer)
    with open(reader) as backoffs:
        assert len(set(backoffs.read().split())) == 3
