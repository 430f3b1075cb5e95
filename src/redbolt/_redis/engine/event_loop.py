"""Looks up the running event loop's state and engines, and closes the connections of all loops."""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from redbolt._base import process
from redbolt._base.clock import on_wake_sleepers
from redbolt._base.interpreter import running_loop
from redbolt._redis.clients.providers import record_event_loop
from redbolt._redis.engine import (
    Engine,
    is_slot_engine,
    on_close,
    on_idle,
)
from redbolt._redis.engine.loop_engine import LoopEngine
from redbolt._redis.engine.loop_state import Loop
from redbolt._redis.engine.registry import on_failover
lazy from redbolt._redis.engine.slot_loop_engine import SlotLoopEngine

__all__ = ["STATE_ATTRIBUTE", "Loop", "LoopEngine", "close", "current", "loop_engine"]

STATE_ATTRIBUTE: Final = "_redbolt"
"""The attribute of an event loop that holds its `Loop`, so that both are freed together."""

_loops: weakref.WeakSet[Loop] = weakref.WeakSet()
_is_patched = False


def current() -> Loop:
    """Return the `Loop` state of the running event loop, creating it on first use.

    Raises:
        RuntimeError: no event loop runs.
    """
    loop = asyncio.get_running_loop()
    found: Loop | None = getattr(loop, STATE_ATTRIBUTE, None)
    if found is None or found.generation != process.generation:
        _clean_up_closed_loops()
        found = Loop(loop)
        setattr(loop, STATE_ATTRIBUTE, found)
        _loops.add(found)
        found.close_at_shutdown()
    return found


def loop_engine(engine: Engine) -> LoopEngine:
    """Return the running event loop's asynchronous wrapper for ``engine``, creating it on first use."""
    loop = current()
    found: Any = loop.engines.get(engine)
    if found is None:
        record_event_loop(engine.nodes)
        if is_slot_engine(engine):
            found = loop.engines[engine] = SlotLoopEngine(loop, engine, loop_engine)
        else:
            found = loop.engines[engine] = LoopEngine(loop, engine)
    return found  # type: ignore[no-any-return]


async def close() -> None:
    """Close the running loop's connections. Locks that are still held expire with their lease. Cleanup
    deletes are already being sent, so there is no need to await them.
    """
    current().close()


def _clean_up_closed_loops() -> None:
    """Close the connections of event loops that are closed but still referenced."""
    for loop in list(_loops):
        if loop.loop is None:
            _loops.discard(loop)
            loop.end()


def _close() -> None:
    """Close the connections of all event loops. `close_engines` calls this hook."""
    _clean_up_closed_loops()
    running = running_loop()
    for loop in list(_loops):
        event_loop = loop.loop
        if event_loop is not None and event_loop is not running and event_loop.is_running():
            loop.call_in_loop(loop.close)
        else:
            loop.close()


def _evict_engines(is_surplus: Callable[[Engine], bool]) -> None:
    """Make the event loops drop their references to the idle engines that are being evicted."""
    _clean_up_closed_loops()
    for loop in list(_loops):
        event_loop = loop.loop
        if event_loop is not None and event_loop.is_running():
            loop.call_in_loop(partial(loop.evict_engines, is_surplus))


def _replace_connections(engine: Engine) -> None:
    """After a failover, keep the loops' new calls from waiting behind a request to the former primary."""
    for loop in list(_loops):
        loop.call_in_loop(partial(loop.replace_connections, engine))


def _after_patch() -> None:
    """Close the loops' connections after monkey patching, so that they reconnect with the pure engine."""
    global _is_patched
    if process.patched_by() and not _is_patched:
        _is_patched = True  # set this first, because creating connections runs this hook again
        _close()


def _run_all_timers() -> None:
    for loop in list(_loops):
        loop.call_in_loop(loop.run_timers)


on_close(_close)
on_idle(_evict_engines)
on_failover(_replace_connections)
process.on_patch(_after_patch)
on_wake_sleepers(_run_all_timers)
process.on_fork(_loops.clear)
