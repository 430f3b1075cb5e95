"""Fixtures for both engines and real servers, and a check for descriptors and threads that a test leaks."""

from __future__ import annotations

import asyncio.constants
import gc
import inspect
import os
import resource
import shutil
import signal
import sys
import tempfile
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from types import ModuleType, SimpleNamespace
from typing import Any

import pytest

import redbolt
import redbolt.asyncio
from redbolt._base import clock as _clock
from redbolt._locks.redis.waiting import wait_loop
from redbolt._redis.engine import Engine, choose, drivers, engine_for
from redbolt._tools.local import server_program
from redbolt.local import LocalNode, LocalNodes, find_server, server_version
from tests.support.actors import APIS, Actors
from tests.support.clients import (
    urls_of,
)
from tests.support.deployments import LOCK_TYPES, Deployment
from tests.support.event_loops import LOOPS
from tests.support.isolation import (
    SharedServers,
    moved_clock,
    no_leaks,
    reset_library_state,
    unchanged_signals,
)
from tests.support.proxy import FaultProxy
from tests.support.scripted_node import ScriptedNode
from tests.support.server_clock import ServerClock
from tests.support.tasks import AsyncDeployment

pytest_plugins = [
    f"tests.support.{name}" for name in ("selection", "shards", "parts", "timing_retries", "stalls")
]
# Failed assertions in the helper modules of these folders show their values too.
pytest.register_assert_rewrite(*(f"tests.{folder}" for folder in ("compat", "locks.redis", "redis.engine")))

# The engines to test. The variable lets a wheel without the native engine run the tests.
ENGINE_KINDS = os.environ.get("REDBOLT_TEST_ENGINES", "native pure").split()
SERVERS = {"valkey": None, "redis": "redis-server"}

# REDBOLT_TEST_REDIS names a server binary to use instead of both Valkey and Redis, for all servers that the
# test process starts.
if _ONLY_SERVER := os.environ.get("REDBOLT_TEST_REDIS"):
    SERVERS["redis"] = _ONLY_SERVER
    server_program._embedded_server = lambda: _ONLY_SERVER

# In debug mode, asyncio records a traceback for each future and callback, which takes most of a test's time.
asyncio.constants.DEBUG_STACK_DEPTH = 2


def _engine_line(engine_kind: str) -> str:
    try:
        return str(choose(engine_kind))
    except ImportError as error:
        return f"{engine_kind} MISSING ({error})"


def pytest_report_header() -> list[str]:
    servers = [
        server_version(find_server(path)) for path in SERVERS.values() if path is None or shutil.which(path)
    ]
    return [f"engines: {', '.join(map(_engine_line, ENGINE_KINDS))}", f"servers: {', '.join(servers)}"]


# macOS allows a process 256 file descriptors by default. The tests are written for Linux's 1024.
_soft_limit, _hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
if 0 < _soft_limit < 1024:
    with suppress(ValueError):  # the hard limit is below 1024 too
        resource.setrlimit(resource.RLIMIT_NOFILE, (1024, _hard_limit))

# A shell script starts background jobs with SIGINT ignored. Restore the handler, or the programs that tests
# start would ignore SIGINT too.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)
# Child processes inherit an ignored signal, as under nohup, but not a handler that does nothing.
for _name in "SIGHUP", "SIGQUIT":
    if hasattr(signal, _name) and signal.getsignal(getattr(signal, _name)) is signal.SIG_IGN:
        signal.signal(getattr(signal, _name), lambda *_: None)


@pytest.fixture(params=ENGINE_KINDS)
def engine_kind(request: pytest.FixtureRequest) -> str:
    """Each engine in turn. A missing engine is an error, not a skip, so that its tests are never left out."""
    name: str = request.param
    choose(name)
    return name


@pytest.fixture
def forced_engine(engine_kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Select each engine through the environment, so that it also applies to locks without ``engine=``."""
    monkeypatch.setenv("REDBOLT_ENGINE", engine_kind)


@pytest.fixture(params=LOOPS)
def loop_kind(request: pytest.FixtureRequest) -> str:
    """Each kind of event loop in turn; see `tests.support.event_loops.on_loop`."""
    name: str = request.param
    return name


@pytest.fixture(scope="session", params=SERVERS)
def server(request: pytest.FixtureRequest) -> str | None:
    """Each kind of server in turn; None is the Valkey server from the wheel."""
    path = SERVERS[request.param]
    if path is not None and shutil.which(path) is None:
        pytest.skip(f"{path} is not installed (Debian: apt-get install {path})")
    return path


@pytest.fixture(scope="session")
def _five_servers(server: str | None) -> Iterator[LocalNodes]:
    with LocalNodes(5, server=server) as nodes:
        yield nodes


@pytest.fixture(scope="session")
def _five_valkeys() -> Iterator[LocalNodes]:
    with LocalNodes(5) as nodes:
        yield nodes


@pytest.fixture
def _used_servers() -> SharedServers:
    return SharedServers()


@pytest.fixture
def nodes(_five_servers: LocalNodes, _used_servers: SharedServers) -> LocalNodes:
    """Five empty servers, of each kind in turn. A test may pause, kill and restart them."""
    _used_servers.use(_five_servers)
    return _five_servers


@pytest.fixture
def node(_five_servers: LocalNodes, _used_servers: SharedServers) -> LocalNode:
    """The first of the `nodes`."""
    _used_servers.use([_five_servers[0]])
    return _five_servers[0]


@pytest.fixture
def valkeys(_five_valkeys: LocalNodes, _used_servers: SharedServers) -> LocalNodes:
    """Five empty Valkey servers, for tests in which the kind of server makes no difference."""
    _used_servers.use(_five_valkeys)
    return _five_valkeys


@pytest.fixture
def valkey(_five_valkeys: LocalNodes, _used_servers: SharedServers) -> LocalNode:
    """The first of the `valkeys`."""
    _used_servers.use([_five_valkeys[0]])
    return _five_valkeys[0]


@pytest.fixture(params=[1, 5], ids=["Lock", "RedLock"])
def urls(request: pytest.FixtureRequest, valkeys: LocalNodes) -> list[str]:
    """The URLs of one server, or of five."""
    return urls_of(valkeys)[: request.param]


def _proxy_for(target: LocalNode) -> Iterator[FaultProxy]:
    with FaultProxy(target) as fault_proxy:
        yield fault_proxy
        fault_proxy.clear_faults()
        redbolt.close()


@pytest.fixture
def proxy(valkey: LocalNode) -> Iterator[FaultProxy]:
    """A proxy in front of `valkey`."""
    yield from _proxy_for(valkey)


@pytest.fixture
def node_proxy(node: LocalNode) -> Iterator[FaultProxy]:
    """A proxy in front of `node`."""
    yield from _proxy_for(node)


@pytest.fixture
def server_clock(node, monkeypatch):
    """A `ServerClock` in front of each kind of server. During the test, ``node.url`` leads through it."""
    direct_url = LocalNode.url.fget
    with ServerClock(node) as clock:
        monkeypatch.setattr(
            LocalNode, "url", property(lambda target: clock.url if target is node else direct_url(target))
        )
        yield clock


@pytest.fixture
def actors(request: pytest.FixtureRequest, engine_kind: str) -> Iterator[Actors]:
    """Actors for the thread API, or for both APIs if the test uses `tests.support.actors.each_api`."""
    api = getattr(request, "param", "threads")
    actors = Actors("tasks", engine_kind, loop_kind=api) if api == "uvloop" else Actors(api, engine_kind)
    with closing(actors):
        yield actors


@pytest.fixture(params=LOCK_TYPES)
def deployment(
    request: pytest.FixtureRequest, engine_kind: str, valkeys: LocalNodes, actors: Actors
) -> Iterator[Deployment]:
    """A deployment for each lock type in turn. Its locks use the API of the `actors` fixture."""
    with Deployment(request.param, engine_kind, list(valkeys), classes=actors.classes) as deployment:
        yield deployment


@pytest.fixture(params=LOCK_TYPES)
def async_deployment(
    request: pytest.FixtureRequest, engine_kind: str, valkeys: LocalNodes
) -> Iterator[AsyncDeployment]:
    """Like `deployment`, for a test that runs in an event loop itself."""
    with AsyncDeployment(request.param, engine_kind, list(valkeys)) as deployment:
        yield deployment


@pytest.fixture
def plain_deployment(engine_kind: str, valkeys: LocalNodes) -> Iterator[AsyncDeployment]:
    """Like `async_deployment`, but only for a `redbolt.asyncio.Lock`."""
    with AsyncDeployment("Lock", engine_kind, list(valkeys)) as deployment:
        yield deployment


@pytest.fixture
def reentrant_deployment(engine_kind: str, valkeys: LocalNodes) -> Iterator[AsyncDeployment]:
    """Like `async_deployment`, but only for a `redbolt.asyncio.ReentrantLock`."""
    with AsyncDeployment("ReentrantLock", engine_kind, list(valkeys)) as deployment:
        yield deployment


@pytest.fixture(params=APIS)
def make(request: pytest.FixtureRequest, engine_kind: str) -> Iterator[Callable[..., Any]]:
    """`Actors.lock_on`, for threads or for tasks. All callers share the lease, unless it is reentrant."""
    with closing(Actors(request.param, engine_kind)) as actors:

        def make(*arguments: Any, lock_type: str | None = None, **options: Any) -> Any:
            is_per_caller = lock_type == "ReentrantLock"
            return actors.lock_on(*arguments, lock_type=lock_type, thread_local=is_per_caller, **options)

        yield make


@pytest.fixture(params=["threads", "tasks"])
def api(request: pytest.FixtureRequest) -> str:
    """Each API: "threads" for `redbolt`, and "tasks" for `redbolt.asyncio`."""
    name: str = request.param
    return name


@pytest.fixture(params=[redbolt, redbolt.asyncio], ids=APIS)
def module(request: pytest.FixtureRequest) -> ModuleType:
    """Each API module: `redbolt` and `redbolt.asyncio`."""
    return request.param


@pytest.fixture
def task_lock(engine_kind: str, valkey: LocalNode) -> redbolt.asyncio.Lock:
    return redbolt.asyncio.Lock(valkey.url, "name", engine=engine_kind)


@pytest.fixture
def unused_node() -> Iterator[ScriptedNode]:
    """A node that must not get any connection."""
    with ScriptedNode() as node:
        yield node
        assert node.peers == []


@pytest.fixture
def socket_path() -> Iterator[str]:
    """An unused path for a Unix socket. On macOS, `tmp_path` exceeds the limit of 103 bytes."""
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:
        yield f"{folder}/socket"


@pytest.fixture
def frequent_thread_switches() -> Iterator[None]:
    """Threads are switched a thousand times as often as usual."""
    before = sys.getswitchinterval()
    sys.setswitchinterval(5e-6)
    yield
    sys.setswitchinterval(before)


@pytest.fixture
def manual_gc() -> Iterator[None]:
    """Disable automatic garbage collection, for tests that destroy a pending task.

    A collection while the task starts can make CPython finalize an inner coroutine before the outer one. That
    fails with "coroutine already executing", or crashes, even in a program that uses only asyncio.
    """
    gc.disable()
    yield
    gc.enable()


@pytest.fixture
def background() -> Iterator[ThreadPoolExecutor]:
    """Threads for calls that run at the same time as the test."""
    with ThreadPoolExecutor(4) as pool:
        yield pool


@pytest.fixture
def engine_of(engine_kind: str) -> Callable[..., Engine]:
    """Make an engine for some URLs: ``engine_of(url, ...)``."""

    def make(*urls: str) -> Engine:
        return engine_for(tuple(redbolt.Node.from_url(url) for url in urls), engine_kind)

    return make


@pytest.fixture
def clock() -> Iterator[Callable[[float], None]]:
    """Move the library's clock: ``clock(seconds)`` adds to its offset, which is reset after the test."""
    with moved_clock() as move:
        yield move


@pytest.fixture
def untimed_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    """Remove the time limit of a turn, so that only the hand-off count ends it, however slow the
    machine is.
    """
    monkeypatch.setattr("redbolt._locks.redis.waiting.queue.turn_limit_ns", lambda *_: 1 << 62)


@pytest.fixture
def backoffs(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Records each backoff, in seconds. Backoffs end immediately, including those of a waiting acquire, but
    the engines use the real clock.
    """
    delays: list[float] = []
    skipped_ns = 0

    def now_ns() -> int:
        return _clock.now_ns() + skipped_ns

    def skip(until_ns: int) -> bool:
        nonlocal skipped_ns
        delays.append((until_ns - now_ns()) / 1e9)
        skipped_ns = max(skipped_ns, until_ns - _clock.now_ns())
        return False

    def wake_event(step: drivers.Wait) -> object:
        return step[0] if inspect.iscoroutinefunction(step[0].wait) else SimpleNamespace(wait=skip)

    monkeypatch.setattr(wait_loop, "MAX_WAIT_SLICE_NS", _clock.NEVER)
    monkeypatch.setattr(wait_loop, "now_ns", now_ns)
    monkeypatch.setattr(drivers.Wait, "wake_event", property(wake_event))
    monkeypatch.setattr(
        drivers, "sleep_until", lambda until_ns: delays.append((until_ns - _clock.now_ns()) / 1e9)
    )
    return delays


@pytest.fixture(scope="session", autouse=True)
def _engines_loaded(_five_valkeys: LocalNodes) -> None:
    """Use both engines, so that the baseline includes their process-wide descriptors."""
    for engine_kind in sorted({*ENGINE_KINDS, "pure"}):  # some tests use the pure engine in any case
        lock = redbolt.Lock(_five_valkeys[0].url, "warm-up", engine=engine_kind)
        lock.acquire()
        lock.release()
        redbolt.close()  # starts the watchdog, which closes the connections
    gc.collect()
    gc.freeze()  # so that later collections skip the objects that exist already


@pytest.fixture(autouse=True)
def _isolate_test(_used_servers: SharedServers) -> Iterator[None]:
    """Isolate each test from the others; see `tests.support.isolation`."""
    reset_library_state()
    with no_leaks(_used_servers), unchanged_signals():
        yield
