"""Key trackers for the tests of the engines."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack

import pytest

from redbolt._redis.engine import Engine
from redbolt._redis.engine.thread_tracker import ThreadTracker
from tests.support.key_trackers import TrackerFactory


@pytest.fixture
def make_tracker(engine_of: Callable[..., Engine]) -> Iterator[TrackerFactory]:
    """Create an engine for the given URLs, and a key tracker that is closed after the test."""
    with ExitStack() as stack:

        def make(*urls: str, tracking: bool = True) -> tuple[Engine, ThreadTracker]:
            engine = engine_of(*urls)
            tracker = ThreadTracker(engine, tracking)
            stack.callback(tracker.close)
            return engine, tracker

        yield make
