"""Which engine a lock uses: the native one or the pure one, and why."""

from __future__ import annotations

import os
import sys
import threading
import weakref
from collections.abc import Callable
from functools import partial
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple, NoReturn, Protocol, TypeGuard

from redbolt._base import process
from redbolt._base.tokens import new_token
from redbolt._engine.contract import Engine, FastPath, Votes
from redbolt._redis.commands import Command
from redbolt._redis.quorum import GRANTED
from redbolt.errors import SetupError
from redbolt.node import Node

if TYPE_CHECKING:
    from redbolt._engine.cluster import SlotEngine

__all__ = [
    "EngineChoice",
    "choose",
    "chosen",
    "close_engines",
    "engine",
    "engine_for",
    "engines",
    "fast_path",
    "is_in_use",
    "is_of_slot",
    "on_close",
]


class EngineChoice(NamedTuple):
    """Which engine is used, and why."""

    name: str
    reason: str

    def __str__(self) -> str:
        return f"{self.name} ({self.reason})"


_KINDS = {"native": "redbolt._core", "pure": "redbolt._pure"}
_lock = threading.RLock()  # reentrant: a signal handler may create a lock while its thread creates one
_engines: dict[tuple[str, tuple[Node, ...]], Engine] = {}
_loaded: set[Any] = set()  # engine modules that are completely loaded
_all: weakref.WeakSet[Engine] = weakref.WeakSet()  # includes closed engines that only older locks use
_closing: list[Callable[[], object]] = []
_native: Any = None  # the class of the native engines, once it is loaded
_native_fast_path: Any = None  # the class of their fast paths
_MOVED: Final = (
    "attempt", "key_id", "key_tracker", "look_up", "loop_connections", "pending", "post", "renew", "round",
    "unavailable", "undo", "votes", "wake_event",
)  # fmt: skip


def choose(kind: str | None = None, nodes: tuple[Node, ...] = ()) -> EngineChoice:
    """Return the engine that a lock with ``engine=kind`` would use on these nodes.

    Args:
        kind: ``"native"`` or ``"pure"`` force one; None leaves it to the environment variable
            ``REDBOLT_ENGINE``, and without it to the nodes and to what is installed.
        nodes: the lock's nodes; by default none, so that no node requires the pure engine.

    Raises:
        ValueError: no engine has that name, or the native one is forced for a node that needs the pure one,
            or where threads are greenlets.
        ImportError: the native engine is forced and cannot be loaded.
    """
    source = "forced by engine="
    needs_pure = _unfit() or next((why for node in nodes if (why := _why_pure(node))), None)
    if kind is None and (kind := os.environ.get("REDBOLT_ENGINE") or None):
        source = "forced by REDBOLT_ENGINE"
    if kind is not None:
        if kind not in _KINDS:
            raise ValueError(f"there is no engine {kind!r}; there are {' and '.join(map(repr, _KINDS))}")
        if kind == "native" and needs_pure:
            raise ValueError(
                f"the native engine is {source}, but {needs_pure}; leave that out, or force the engine 'pure'"
            )
        try:
            _load(kind)
        except ImportError as error:
            raise ImportError(f"the {kind} engine is {source}, but cannot be loaded: {error}") from error
        return EngineChoice(kind, source)
    if needs_pure:
        return EngineChoice("pure", needs_pure)
    try:
        _load("native")
    except ImportError as error:
        return EngineChoice("pure", f"the native engine cannot be loaded: {error}")
    return EngineChoice("native", "the default")


def _why_pure(node: Node) -> str:
    """Why a node needs the pure engine; empty if it does not."""
    if node.dialer is None:
        return ""
    if node.dialer.tls is None:
        return node.dialer.why
    try:
        has_tls = _load("native").has_tls()
    except ImportError:
        return ""  # the native engine is not installed at all
    return "" if has_tls else "the native engine has no TLS: it was built without OpenSSL's headers"


def _unfit() -> str:
    """Why the native engine cannot be used in this process at the moment; empty if it can."""
    library = process.patched_by()
    return library and (
        f"{library} has patched threads, and a greenlet that waits in the native engine blocks all others"
    )


def engine_for(nodes: tuple[Node, ...], kind: str | None = None) -> Engine:
    """The process's one engine of a kind for these nodes; created if there is none. Sends nothing."""
    return chosen(nodes, kind)[0]


def chosen(
    nodes: tuple[Node, ...], kind: str | None = None, key: bytes | None = None
) -> tuple[Engine, EngineChoice]:
    """The engine for these nodes, as `engine_for` returns it, and why it was chosen. In a cluster it is that
    of the ``key``.

    Raises:
        ValueError: one of several nodes is a cluster, or there is no key for a cluster.
    """
    choice = choose(kind, nodes)
    if any(node.discovery is not None and node.discovery.is_cluster for node in nodes):
        if len(nodes) > 1:
            raise ValueError("a quorum needs servers that are independent, and one of these is a cluster")
        if not key:
            raise ValueError("in a cluster, each lock object has one name: use a Lock with a name")
        from redbolt._engine.cluster import cluster_of  # here: few programs need it

        make = partial(_engine_of_server, choice.name)
        return cluster_of(nodes[0]).engine(key, choice.name, make), choice
    name = choice.name
    with _lock:
        engine = _engines.get((name, nodes))
        if engine is None:
            kind_of = _class_of(name)
            if process.patched_by():
                _suit_greenlets()
            engine = _engines[name, nodes] = kind_of(nodes)
            _all.add(engine)
            if any(node.discovery is not None for node in nodes):
                from redbolt._engine.primaries import expect_switches  # here: few programs need it

                expect_switches(nodes)
        return engine, choice


def _engine_of_server(kind: str, node: Node) -> Engine:
    """The engine for one server of a cluster."""
    return engine_for((node,), kind)


def _class_of(kind: str) -> Any:
    """The class of an engine. For the native engine it is a Python subclass, so that `_move_to_pure` can
    change it.
    """
    global _native, _native_fast_path
    module = _load(kind)
    if kind == "pure":
        return module.Engine
    if _native is None:
        names = {"__slots__": (), "__module__": module.__name__}
        _native_fast_path = type("FastPath", (module.FastPath,), names)
        _native = type("Engine", (module.Engine,), names)
    return _native


def fast_path(
    engine: Engine,
    key: bytes,
    lease_ms: int,
    quorum: int,
    drift_ns: int,
    node_timeout_ns: int,
    command: Command,
    extra: tuple[bytes, ...],
    delete: Command,
    latch: Command | None = None,
) -> FastPath:
    """The fast path for a lock that is always acquired by the same attempt and released by ``delete``, after
    which ``latch`` is posted for the key that is the third argument of the release.
    """
    arguments = key, lease_ms, quorum, drift_ns, node_timeout_ns, command, extra, delete, latch
    if is_of_slot(engine):
        from redbolt._engine.slot_calls import SlotFastPath  # here: few programs need it

        return SlotFastPath(engine, fast_path, arguments)
    kind = _native_fast_path if engine.kind == "native" else _PythonFastPath
    path: FastPath = kind(engine, *arguments)
    return path


def is_of_slot(engine: Any) -> TypeGuard[SlotEngine]:
    """Whether an engine is for one slot of a cluster."""
    return hasattr(engine, "slot")


class _PythonFastPath:
    """The fast path of the pure engine."""

    __slots__ = ("arguments", "engine")

    def __init__(self, engine: Engine, *arguments: Any) -> None:
        self.engine = engine
        self.arguments = arguments

    def acquire(self, votes: Votes, token: bytes | None = None, label: bytes = b"") -> bool | None:
        key, lease_ms, quorum, drift_ns, node_timeout_ns, command, extra, _, _ = self.arguments
        if not key or process.fork_is_pending():
            return None
        if token is None and label:
            token = new_token(label)
        return self.engine.attempt(
            votes, key, token, lease_ms, quorum, drift_ns, node_timeout_ns, command, extra
        )

    def release(self, args: tuple[bytes, ...], maybe_written: int) -> Votes | Literal[True] | None:
        if process.fork_is_pending():
            return None
        key, _, quorum, _, node_timeout_ns, _, _, delete, latch = self.arguments
        votes = self.engine.votes()
        self.engine.round(votes, delete, key, args, quorum, node_timeout_ns, maybe_written)
        if votes.verdict != GRANTED or not votes.deleted:
            return votes
        if latch is not None:
            self.engine.post(latch, args[2], ())
        return True


def _move_to_pure() -> None:
    """Threads are greenlets from now on: calls that older locks make to a native engine go to the pure engine
    for the same nodes.
    """
    global _lock
    library = process.patched_by()
    if not library:
        return
    _lock = threading.RLock()  # the old one cannot distinguish greenlets
    agent = sys.modules.get("redbolt._pure.agent")
    if agent is not None and agent.AGENT._only_one.locked():
        # The agent's thread and the greenlets could not wait for each other.
        _load("pure").Engine.attempt = _refuse
    _suit_greenlets()
    if _native is not None:
        for name in _MOVED:
            setattr(_native, name, _forward(name))
        for name in ("acquire", "release"):
            setattr(_native_fast_path, name, getattr(_PythonFastPath, name))
        _native.kind = "pure"


def _suit_greenlets() -> None:
    """Have the pure engine wait without blocking other greenlets."""
    from redbolt._base import greenlets  # imported here: few programs need it

    greenlets.install()


def _refuse(*args: Any, **options: Any) -> NoReturn:
    raise SetupError(
        f"{process.patched_by()} has patched threads after locks of the pure engine were used; it has to"
        " patch first"
    )


def _forward(name: str) -> Callable[..., Any]:
    def method(self: Engine, *args: Any, **options: Any) -> Any:
        return getattr(engine_for(self.nodes, "pure"), name)(*args, **options)

    return method


def _load(kind: str) -> Any:
    """The module of an engine."""
    module = sys.modules.get(_KINDS[kind])
    if module is None or module not in _loaded:  # also while another thread is loading it
        if kind == "native" and process.is_subinterpreter():
            # A process can load it only once.
            raise ImportError("it is for the main interpreter, and this is another one")
        try:
            module = import_module(_KINDS[kind])
        except ModuleNotFoundError as error:
            if error.name != _KINDS[kind]:
                raise
            from redbolt._base.installed import how_to_compile  # imported here: seldom needed

            raise ImportError(how_to_compile()) from error
        _loaded.add(module)
    return module


class Choosing(Protocol):
    """A lock that knows which engine it uses and why."""

    @property
    def engine_choice(self) -> EngineChoice: ...


def engine(lock: Choosing | str | None = None, kind: str | None = None) -> EngineChoice:
    """Return which engine is used, and why.

    Args:
        lock: the lock to ask about. Default None: what a lock on plain nodes would use. A str is taken as
            ``kind``.
        kind: as the ``engine=`` argument of a lock.

    Raises:
        ValueError, ImportError: as the constructor of such a lock.
        TypeError: ``lock`` is not a lock.
    """
    if lock is None or isinstance(lock, str):
        return choose(lock or kind)
    choice = getattr(lock, "engine_choice", None)
    if not isinstance(choice, EngineChoice):
        raise TypeError(f"a lock is wanted, not {type(lock).__name__}")
    if choice.name == "native" and (unfit := _unfit()):
        return EngineChoice("pure", unfit)  # the lock was created before threads were patched
    return choice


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
    """Whether an engine with this node was made or used since all engines were closed."""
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


def _after_fork() -> None:
    global _lock
    _lock = threading.RLock()


process.on_fork(_after_fork)
process.on_patch(_move_to_pure)
