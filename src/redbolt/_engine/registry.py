"""The engines of this process, and how they are closed."""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable

from redbolt._base import process
from redbolt._engine.contract import Engine
from redbolt.node import Node

__all__ = ["close_engines", "engines", "get_or_create", "is_in_use", "on_close"]

_lock = threading.RLock()  # reentrant: a signal handler may create a lock while its thread creates one
_engines: dict[tuple[str, tuple[Node, ...]], Engine] = {}
_all: weakref.WeakSet[Engine] = weakref.WeakSet()  # includes closed engines that only older locks use
_closing: list[Callable[[], object]] = []


def get_or_create(
    kind: str, nodes: tuple[Node, ...], create: Callable[[str, tuple[Node, ...]], Engine]
) -> Engine:
    """The open engine of a kind for these nodes; ``create(kind, nodes)`` is called if there is none."""
    with _lock:
        engine = _engines.get((kind, nodes))
        if engine is None:
            engine = _engines[kind, nodes] = create(kind, nodes)
            _all.add(engine)
        return engine


def engines() -> list[Engine]:
    """All engines of this process, including closed ones that only older locks use. It acquires no mutex,
    because waiters call it and may be interrupted at any point.
    """
    while True:
        try:
            return list(_all)
        except RuntimeError:  # another thread has created an engine meanwhile
            continue


def is_in_use(node: Node) -> bool:
    """Whether an engine with this node was created or used since all engines were closed."""
    return any(engine.in_use and node in engine.nodes for engine in engines())


def close_engines() -> None:
    """Retire the connections of all engines of this process. Locks that are held expire with their lease."""
    with _lock:
        engines = list(_all)
        _engines.clear()
    for hook in _closing:
        hook()
    for engine in engines:
        engine.close()


def on_close(hook: Callable[[], object]) -> None:
    """Call ``hook()`` before all engines are closed, for modules that have connections of their own."""
    _closing.append(hook)


def _new_mutex() -> None:
    global _lock
    _lock = threading.RLock()


process.on_fork(_new_mutex)
process.on_patch(_new_mutex)  # the old one cannot distinguish greenlets
