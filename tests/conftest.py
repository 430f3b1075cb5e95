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
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from types import ModuleType, SimpleNamespace
from typing import Any

import pytest

import redbolt
import redbolt.asyncio
from redbolt._base import clock as _clock
from redbolt._base import process as _process
from redbolt._engine import Engine, choose, drivers, engine_for
from redbolt._holders import loss_notifier as losses
from redbolt._local import server_program
from redbolt._waiting import outage, table, wait_loop
from redbolt.local import LocalNode, LocalNodes, find_server, server_version
from tests.support.actors import WAYS, Actors
from tests.support.clients import (
    Client,
    agents,
    describe_process,
    eventually,
    fd_count,
    thread_count,
    urls_of,
)
from tests.support.event_loops import LOOPS
from tests.support.proxy import FaultProxy
from tests.support.resp import OK
from tests.support.scripted import ScriptedNode
from tests.support.server_clock import ServerClock
from tests.support.tasks import Tasks
from tests.support.waiting import LOCK_TYPES, Deployment

pytest_plugins = ["tests.support.selection", "tests.support.real_time", "tests.support.stalls"]
# Failed assertions in the helper modules of these folders show their values too.
pytest.register_assert_rewrite(
    *(f"tests.{folder}" for folder in ("asyncio", "compat", "engine", "lock", "operations", "waiting"))
)

KINDS = os.environ.get("REDBOLT_TEST_ENGINES", "native pure").split()  # for wheels without the native engine
SERVERS = {"valkey": None, "redis": "redis-server"}

# The path of a program that takes the place of both. All servers that the test process starts run it.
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
    return [f"engines: {', '.join(map(_engine_line, KINDS))}", f"servers: {', '.join(servers)}"]


# macOS allows a process 256 file descriptors by default. The tests are written for Linux's 1024.
_soft_limit, _hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
if 0 < _soft_limit < 1024:
    with suppress(ValueError):  # the hard limit is lower too
        resource.setrlimit(resource.RLIMIT_NOFILE, (1024, _hard_limit))

# The background jobs of a script ignore SIGINT, and the programs that tests start would inherit that.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.fixture(params=KINDS)
def engine_kind(request: pytest.FixtureRequest) -> str:
    """Each engine in turn. A missing engine is an error, not a skip, so that its tests are never left out."""
    name: str = request.param
    choose(name)
    return name


@pytest.fixture
def forced_engine(engine_kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each engine in turn, also for locks that name none."""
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
def _five(server: str | None) -> Iterator[LocalNodes]:
    with LocalNodes(5, server=server) as nodes:
        yield nodes


@pytest.fixture(scope="session")
def _five_valkeys() -> Iterator[LocalNodes]:
    with LocalNodes(5) as nodes:
        yield nodes


@pytest.fixture
def _used_servers() -> dict[LocalNode, int]:
    """The shared servers that this test uses, and their process ids at its start."""
    return {}


def _revive(nodes: Iterable[LocalNode]) -> dict[LocalNode, int]:
    """Resume or restart the servers, and let the library connect without a delay. Returns the process ids."""
    for node in nodes:
        if node.alive:
            node.resume()
        else:
            node.start(empty=True)
    _forget_backoffs()
    return {node: node.pid for node in nodes}


def _clean(nodes: LocalNodes, used: dict[LocalNode, int]) -> LocalNodes:
    used.update(_revive(nodes))
    for node in nodes:
        with Client(node) as client:
            assert client.ask("FLUSHALL") == OK
            assert client.ask("SCRIPT", "FLUSH") == OK
    return nodes


def _forget_backoffs() -> None:
    for next_connect_ns in _process._next_connects.values():
        next_connect_ns[0] = 0


@pytest.fixture
def nodes(_five: LocalNodes, _used_servers: dict[LocalNode, int]) -> LocalNodes:
    """Five empty servers, of each kind in turn. A test may pause, kill and restart them."""
    return _clean(_five, _used_servers)


@pytest.fixture
def node(nodes: LocalNodes) -> LocalNode:
    """The first of the `nodes`."""
    return nodes[0]


@pytest.fixture
def valkeys(_five_valkeys: LocalNodes, _used_servers: dict[LocalNode, int]) -> LocalNodes:
    """Five empty Valkey servers, for tests in which the kind of server makes no difference."""
    return _clean(_five_valkeys, _used_servers)


@pytest.fixture
def valkey(valkeys: LocalNodes) -> LocalNode:
    """The first of the `valkeys`."""
    return valkeys[0]


@pytest.fixture(params=[1, 5], ids=["Lock", "RedLock"])
def urls(request: pytest.FixtureRequest, valkeys: LocalNodes) -> list[str]:
    """The URLs of one server, or of five."""
    return urls_of(valkeys)[: request.param]


def _proxy_before(target: LocalNode) -> Iterator[FaultProxy]:
    with FaultProxy(target) as made:
        yield made
        made.heal()
        redbolt.close()


@pytest.fixture
def proxy(valkey: LocalNode) -> Iterator[FaultProxy]:
    """A proxy in front of `valkey`."""
    yield from _proxy_before(valkey)


@pytest.fixture
def node_proxy(node: LocalNode) -> Iterator[FaultProxy]:
    """A proxy in front of `node`."""
    yield from _proxy_before(node)


@pytest.fixture
def server_clock(node, monkeypatch):
    """A `ServerClock` in front of each kind of server. During the test, ``node.url`` leads through it."""
    direct_url = LocalNode.url.fget
    with ServerClock(node) as clock:
        monkeypatch.setattr(
            LocalNode, "url", property(lambda one: clock.url if one is node else direct_url(one))
        )
        yield clock


@pytest.fixture
def actors(request: pytest.FixtureRequest, engine_kind: str) -> Iterator[Actors]:
    """Threads, and also tasks for a test with `tests.support.actors.each_way`."""
    way = getattr(request, "param", "threads")
    made = Actors("tasks", engine_kind, loop_kind=way) if way == "uvloop" else Actors(way, engine_kind)
    with closing(made):
        yield made


@pytest.fixture(params=LOCK_TYPES)
def deployment(
    request: pytest.FixtureRequest, engine_kind: str, valkeys: LocalNodes, actors: Actors
) -> Iterator[Deployment]:
    """The servers for each kind of lock in turn. Its locks are those of the `actors`."""
    with Deployment(request.param, engine_kind, list(valkeys), classes=actors.classes) as made:
        yield made


@pytest.fixture(params=LOCK_TYPES)
def for_tasks(request: pytest.FixtureRequest, engine_kind: str, valkeys: LocalNodes) -> Iterator[Tasks]:
    """Like `deployment`, for a test that runs in an event loop itself."""
    with Tasks(request.param, engine_kind, list(valkeys)) as made:
        yield made


@pytest.fixture
def plain(engine_kind: str, valkeys: LocalNodes) -> Iterator[Tasks]:
    """Like `for_tasks`, but only for a `redbolt.asyncio.Lock`."""
    with Tasks("Lock", engine_kind, list(valkeys)) as made:
        yield made


@pytest.fixture
def reentrant(engine_kind: str, valkeys: LocalNodes) -> Iterator[Tasks]:
    """Like `for_tasks`, but only for a `redbolt.asyncio.ReentrantLock`."""
    with Tasks("ReentrantLock", engine_kind, list(valkeys)) as made:
        yield made


@pytest.fixture(params=WAYS)
def make(request: pytest.FixtureRequest, engine_kind: str) -> Iterator[Callable[..., Any]]:
    """`Actors.lock_on`, for threads or for tasks. All callers share the lease, unless it is reentrant."""
    with closing(Actors(request.param, engine_kind)) as actors:

        def make(*arguments: Any, lock_type: str | None = None, **options: Any) -> Any:
            is_per_caller = lock_type == "ReentrantLock"
            return actors.lock_on(*arguments, lock_type=lock_type, thread_local=is_per_caller, **options)

        yield make


@pytest.fixture(params=["threads", "tasks"])
def api(request: pytest.FixtureRequest) -> str:
    """Locks for threads, and those of `redbolt.asyncio`."""
    name: str = request.param
    return name


@pytest.fixture(params=[redbolt, redbolt.asyncio], ids=WAYS)
def module(request: pytest.FixtureRequest) -> ModuleType:
    """The module with the locks for threads, and that with the locks for tasks."""
    return request.param


@pytest.fixture
def task_lock(engine_kind: str, valkey: LocalNode) -> redbolt.asyncio.Lock:
    return redbolt.asyncio.Lock(valkey.url, "name", engine=engine_kind)


@pytest.fixture
def silent() -> Iterator[ScriptedNode]:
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
def quick_switches() -> Iterator[None]:
    """Threads are switched a thousand times as often as usual."""
    before = sys.getswitchinterval()
    sys.setswitchinterval(5e-6)
    yield
    sys.setswitchinterval(before)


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


@contextmanager
def _moved_clock() -> Iterator[Callable[[float], None]]:
    offset = 0

    def move(seconds: float) -> None:
        nonlocal offset
        offset += int(seconds * 1e9)
        _clock.set_offset_ns(offset)

    try:
        yield move
    finally:
        _clock.set_offset_ns(0)
        _forget_backoffs()  # these times are on the moved clock, and would delay new connections


@pytest.fixture
def clock() -> Iterator[Callable[[float], None]]:
    """Move the library's clock: ``clock(seconds)`` adds to its offset, which is reset after the test."""
    with _moved_clock() as move:
        yield move


@pytest.fixture
def pauses(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """The length in seconds of each pause of an algorithm. Pauses end immediately, also those of a waiting
    acquire, but the engines use the real clock.
    """
    taken: list[float] = []
    skipped_ns = 0

    def now_ns() -> int:
        return _clock.now_ns() + skipped_ns

    def skip(until_ns: int) -> bool:
        nonlocal skipped_ns
        taken.append((until_ns - now_ns()) / 1e9)
        skipped_ns = max(skipped_ns, until_ns - _clock.now_ns())
        return False

    def wake_event(step: drivers.Wait) -> object:
        return step[0] if inspect.iscoroutinefunction(step[0].wait) else SimpleNamespace(wait=skip)

    monkeypatch.setattr(wait_loop, "SLICE_NS", _clock.NEVER)
    monkeypatch.setattr(wait_loop, "now_ns", now_ns)
    monkeypatch.setattr(drivers.Wait, "wake_event", property(wake_event))
    monkeypatch.setattr(
        drivers, "sleep_until", lambda until_ns: taken.append((until_ns - _clock.now_ns()) / 1e9)
    )
    return taken


@pytest.fixture(scope="session", autouse=True)
def _agents_running(_five_valkeys: LocalNodes) -> None:
    """Start both agents, so that the baseline includes their threads and descriptors."""
    for engine_kind in sorted({*KINDS, "pure"}):  # some tests use the pure engine in any case
        lock = redbolt.Lock(_five_valkeys[0].url, "warm-up", engine=engine_kind)
        lock.acquire()
        lock.release()
        redbolt.close()  # hands its connections to the agent
    gc.collect()
    gc.freeze()  # so that later collections skip the objects that exist already


@pytest.fixture(autouse=True)
def _forgets_earlier_tests() -> None:
    """Tests share servers and names of locks, and the library remembers some things by these. For example,
    the turns of many tests would add up to a run, after which a lock yields and sends a further script.
    """
    for each in list(table._tables.values()):
        each.streaks.clear()
        each.leases.clear()
    outage._outages.clear()


@pytest.fixture(autouse=True)
def _leaves_signals_alone() -> Iterator[None]:
    """Check that a test restores the signal handlers. Later tests, and their programs, would get its own."""
    before = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)}
    yield
    changed = [number for number, handler in before.items() if signal.getsignal(number) is not handler]
    for number in changed:
        signal.signal(number, before[number])
    assert changed == [], "the test has changed how this process handles signals"


@contextmanager
def _without_lingering() -> Iterator[None]:
    """Let the thread that reports lost leases end at once if it has no lease, and not after a second."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(losses, "_LINGER_NS", 1_000_000)
        for each in list(losses._all.values()):
            each.wake_event.wake()
        yield


@pytest.fixture(autouse=True)
def _leaves_nothing(_agents_running: None, _used_servers: dict[LocalNode, int]) -> Iterator[None]:
    """Check that the number of descriptors and threads returns to the baseline after every test.

    For a second, a closed engine tries to reach nodes to which it owes an undo. That must not go on in the
    next test: the shared servers get their undos now, and for all other nodes the second is cut short.
    """
    gc.collect()
    descriptors, threads = fd_count(), thread_count()
    yield
    was_restarted = _revive(_used_servers) != _used_servers
    redbolt.close()
    gc.collect()
    if was_restarted:
        with suppress(AssertionError):  # a leak is reported below
            eventually(lambda: not any(map(agents, KINDS)), 1)

    def settled() -> Any:
        assert fd_count() <= descriptors
        assert thread_count() <= threads
        return True

    try:
        with _without_lingering():
            eventually(settled, 0.05)
    except AssertionError:
        with _moved_clock() as move:
            move(-1)  # so that the second is still over when the clock is reset
            redbolt.close()  # again, for connections that a background thread was using the first time
            gc.collect()
            move(2)
            try:
                eventually(settled, 5, "descriptors and threads are back at the baseline")
            except AssertionError as leak:
                leak.add_note(describe_process())
                raise
    gc.freeze()  # pytest keeps a report of each test, and a scan of thousands takes longer than a test
