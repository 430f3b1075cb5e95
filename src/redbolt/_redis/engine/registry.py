"""The engines of this process, and how they are closed and freed.

Each set of credentials has its own engine, and some applications use new credentials for every request. Among
the idle engines for the same servers and databases, only the most recently used are therefore kept. The
others are disconnected, and are freed as soon as no lock refers to them.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Hashable
from contextlib import suppress
from operator import itemgetter
from typing import Final

from redbolt._base import process
from redbolt._base.background import OnDemandThread, shared_rlock
from redbolt._base.clock import now_ns, sleep_until, wake_sleepers
from redbolt._base.system import register_at_fork
from redbolt._redis.clients.node import Node
from redbolt._redis.engine import connection_log
from redbolt._redis.engine.contract import Engine

__all__ = [
    "close_engines",
    "engines",
    "fail_over",
    "get_or_create",
    "on_close",
    "on_closed",
    "on_failover",
    "on_freed",
    "on_idle",
]

# Surplus engines are freed after this idle time, when their connections would need a health check anyway.
_IDLE_TIMEOUT_NS: Final = 60_000_000_000
_SWEEP_INTERVAL_NS: Final = 2_000_000_000
_MIN_IDLE_ENGINES: Final = 3  # this many idle engines stay connected indefinitely
_MAX_CONNECTED: Final = 32  # this many idle engines stay connected for `_IDLE_TIMEOUT_NS`
# This many idle engines are kept for `_IDLE_TIMEOUT_NS`, so that credentials in regular use do not evict one
# another.
_MAX_IDLE_ENGINES: Final = 256
_JOIN_TIMEOUT_S: Final = 0.1  # timeout for joining the sweeper thread

# This mutex is reentrant, because a signal handler may create a lock while its thread is creating another.
_lock = shared_rlock()
# The open engines, grouped by engine kind, servers and database numbers.
_engines: dict[Hashable, dict[tuple[Node, ...], Engine]] = {}
# All engines, including closed ones that existing locks still refer to.
_all_engines: weakref.WeakSet[Engine] = weakref.WeakSet()
_close_hooks: list[Callable[[], object]] = []
_closed_hooks: list[Callable[[], object]] = []
_idle_hooks: list[Callable[[Callable[[Engine], bool]], object]] = []
_free_hooks: list[Callable[[], object]] = []
_failover_hooks: list[Callable[[Engine], object]] = []


def get_or_create(
    kind: str, nodes: tuple[Node, ...], create: Callable[[str, tuple[Node, ...]], Engine]
) -> Engine:
    """Return the open engine of this kind for these nodes, or call ``create(kind, nodes)`` if there is
    none.
    """
    with _lock:
        group = _engines.setdefault((kind, *[(node.identity, node.db) for node in nodes]), {})
        if (engine := group.get(nodes)) is not None:
            return engine
        engine = group[nodes] = create(kind, nodes)
        _all_engines.add(engine)
        if len(group) > _MIN_IDLE_ENGINES:
            _start_sweeper()
    if len(group) > _MAX_CONNECTED:
        _sweep(group, _MAX_CONNECTED)
    return engine


def engines() -> list[Engine]:
    """Return all engines of this process, including closed ones that only older locks use. This function
    acquires no mutex, because waiters call it and may be interrupted at any point.
    """
    return list(_all_engines)


def close_engines() -> None:
    """Close the connections of all engines in this process. Held locks expire with their lease."""
    with _lock:
        engines = list(_all_engines)
        _engines.clear()
    for hook in _close_hooks:
        hook()
    for engine in engines:
        engine.close()
    for hook in _closed_hooks:
        hook()
    connection_log.finish()
    _end_sweeper()


def fail_over(engine: Engine, discovery: object) -> None:
    """Move an engine, and the event loops that use it, away from a primary that has been replaced."""
    engine.note_move(discovery)
    for hook in _failover_hooks:
        hook(engine)


def on_failover(hook: Callable[[Engine], object]) -> None:
    """Call ``hook(engine)`` in `fail_over`, which runs in any thread."""
    _failover_hooks.append(hook)


def on_close(hook: Callable[[], object]) -> None:
    """Call ``hook()`` before all engines are closed, for modules that have connections of their own."""
    _close_hooks.append(hook)


def on_closed(hook: Callable[[], object]) -> None:
    """Call ``hook()`` after all engines are closed, to end work that an open engine would start again."""
    _closed_hooks.append(hook)


def on_idle(hook: Callable[[Callable[[Engine], bool]], object]) -> None:
    """Register ``hook(is_surplus)``, which is called from any thread when caches must drop idle engines."""
    _idle_hooks.append(hook)


def on_freed(hook: Callable[[], object]) -> None:
    """Call ``hook()`` after idle engines are freed. No engine can be created while the hook runs."""
    _free_hooks.append(hook)


# ---- surplus engines ----


def _sweep(group: dict[tuple[Node, ...], Engine], max_connected: int) -> None:
    """Disconnect the least recently used idle engines for one set of servers, and free the oldest of them."""
    cutoff_ns = now_ns() - _IDLE_TIMEOUT_NS
    surplus: weakref.WeakSet[Engine] = weakref.WeakSet()
    old = []
    for rank, (since_ns, reference) in enumerate(_idle_engines(group)[_MIN_IDLE_ENGINES:], _MIN_IDLE_ENGINES):
        is_old = rank >= _MAX_IDLE_ENGINES or since_ns <= cutoff_ns
        if (is_old or rank >= max_connected) and (engine := reference()) is not None:
            engine.disconnect()
            surplus.add(engine)
            if is_old:
                old.append(engine.nodes)
            del engine
    if surplus:
        wake_sleepers()  # their watchers end
        # A `SlotEngine` is evicted together with the per-server engine that it wraps (`inner`).
        for hook in _idle_hooks:
            hook(lambda engine: getattr(engine, "inner", engine) in surplus)
    if old:
        _free(group, old)


def _idle_engines(group: dict[tuple[Node, ...], Engine]) -> list[tuple[int, weakref.ref[Engine]]]:
    """Return the idle engines with their last use times, most recently used first."""
    idle = [
        (since_ns, weakref.ref(engine))
        for engine in list(group.values())
        if (since_ns := engine.idle_since_ns()) is not None
    ]
    return sorted(idle, key=itemgetter(0), reverse=True)


def _free(group: dict[tuple[Node, ...], Engine], old: list[tuple[Node, ...]]) -> None:
    """Free the ``old`` engines that are still idle and are not referenced elsewhere."""
    with _lock:
        for nodes in old:
            if nodes in group and group[nodes].idle_since_ns() is not None:
                still_used = weakref.ref(group.pop(nodes))()
                if still_used is not None:
                    group[nodes] = still_used
        for hook in _free_hooks:
            hook()


def _oversized_groups() -> list[dict[tuple[Node, ...], Engine]]:
    """Return the engines of each set of servers that has more than `_MIN_IDLE_ENGINES` engines."""
    return [group for group in _engines.copy().values() if len(group) > _MIN_IDLE_ENGINES]


def _sleep_and_sweep() -> None:
    sleep_until(now_ns() + _SWEEP_INTERVAL_NS, unless=_sweeper.should_stop)
    if not _sweeper.should_stop():
        for group in _oversized_groups():
            _sweep(group, _MAX_IDLE_ENGINES)


_sweeper: Final = OnDemandThread(
    "redbolt-idle", "the thread that closes idle connections", _sleep_and_sweep, _oversized_groups
)


def _start_sweeper() -> None:
    if not process.is_subinterpreter():
        with suppress(RuntimeError):  # the process can start no more threads
            _sweeper.start()


def _end_sweeper() -> None:
    """Stop the sweeper thread; the next new engine restarts it. This also runs before a fork, because Python
    warns when a multi-threaded process forks.
    """
    _sweeper.end(wake_sleepers, _JOIN_TIMEOUT_S)


def _new_mutex() -> None:
    global _lock
    _lock = shared_rlock()


register_at_fork(before=_end_sweeper)
process.on_fork(_new_mutex)
process.on_patch(_new_mutex)  # a mutex created before monkey patching cannot tell greenlets apart
