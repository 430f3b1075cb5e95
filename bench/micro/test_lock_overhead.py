"""Measures a lock's Python overhead by acquiring and releasing with a stub engine that does no I/O."""

from __future__ import annotations

from typing import Any

import pytest

import redbolt
from redbolt._base.clock import now_ns
from redbolt._redis.protocol.quorum import GRANTED, validity_end_ns

NODE = redbolt.Node.from_url("redis://127.0.0.1:1")
TOKEN = b"0" * 32


class _StubVotes:
    verdict = GRANTED
    yes = deleted = maybe_written = 1
    no = 0
    token = TOKEN
    started_ns = ended_ns = valid_until_ns = 0

    def outcomes(self) -> list[tuple[int, str]]:
        return []


class _StubEngine:
    """A stub engine that grants every request and sends nothing."""

    kind = "instant"
    slot = None
    nodes = (NODE,)

    def votes(self, *commands: object) -> _StubVotes:
        return _StubVotes()

    def attempt(self, votes: _StubVotes, *arguments: object) -> bool:
        votes.started_ns = now_ns()
        votes.valid_until_ns = validity_end_ns(votes.started_ns, 10_000, 102_000_000)
        return True

    def request(self, votes: _StubVotes, *arguments: object, **limits: int) -> int:
        return GRANTED

    def close(self) -> None:
        pass


@pytest.fixture(params=(True, False), ids=("of a thread", "of the object"))
def lock(request: pytest.FixtureRequest) -> redbolt.Lock:
    """Return a lock that uses the stub engine, with and without ``thread_local``."""
    lock = redbolt.Lock(NODE, "bench:micro", timeout=10, thread_local=request.param, engine="pure")
    object.__setattr__(lock, "_lock_engine", _StubEngine())
    return lock


@pytest.mark.benchmark(group="facade over an engine that answers at once")
def test_python_overhead_of_acquire_and_release(benchmark: Any, lock: redbolt.Lock) -> None:
    def cycle() -> bool:
        granted = lock.acquire(blocking=False)
        lock.release()
        return granted

    assert benchmark(cycle) is True
    assert lock.lease is None


@pytest.mark.benchmark(group="facade over an engine that answers at once")
def test_python_overhead_of_a_with_block(benchmark: Any, lock: redbolt.Lock) -> None:
    def cycle() -> bool:
        with lock:
            return lock.held

    assert benchmark(cycle) is True
    assert lock.lease is None
