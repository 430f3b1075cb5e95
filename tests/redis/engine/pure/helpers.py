"""Helpers for the tests of the pure engine."""

from __future__ import annotations

from redbolt import Node
from redbolt._redis.engine import engine_for
from redbolt._redis.pure import Engine


def engine_of(*urls: str) -> Engine:
    engine = engine_for(tuple(Node.from_url(url) for url in urls), "pure")
    assert isinstance(engine, Engine)
    return engine


def now() -> int:
    from redbolt._base.clock import now_ns

    return now_ns()
