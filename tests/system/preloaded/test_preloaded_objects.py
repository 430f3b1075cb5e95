"""Objects that are created before gevent or eventlet patches, as under gunicorn's ``--preload``.

A case's history says what happens between the creation and the patch: a first call, a fork, both or neither.
"""

import inspect
import itertools
import json
import os
import pkgutil
import signal
import socket
import subprocess
import sys
import threading
import uuid
from contextlib import contextmanager, suppress
from importlib import import_module

import pytest

import redbolt
from tests.conftest import ENGINE_KINDS
from tests.support import forked
from tests.support.processes import needs_epoll
from tests.support.programs import expect, finish, send_line
from tests.system.preloaded.table import BACKENDS, REDIS, ROWS, SQL, TIMEOUT, ZOOKEEPER

LIBRARIES = ("gevent", "eventlet")

# The fork server imports these modules, and patches nothing.
PATCHED = ("os", "select", "selectors", "socket", "ssl", "subprocess", "thread", "threading", "time")
IMPORTS = {
    "gevent": ("gevent.monkey", *(f"gevent.{name}" for name in PATCHED)),
    "eventlet": ("tests.system.preloaded.quiet_eventlet", *(f"eventlet.green.{name}" for name in PATCHED)),
}

# CI runs these cases, and the nightly tests run all others.
IN_CI = {
    "RateLimiter-server-gevent-native-used_forked",
    "compat.redis_py.Lock-server-gevent-native-forked",
    "compat.redis_py.Lock-server-eventlet-native-untouched",
    "django.hold_until_commit-server-gevent-native-untouched",
    "sqlalchemy.hold_until_commit-server-gevent-pure-forked",
    "RedLock-quorum-eventlet-pure-used_forked",
    "Lock-sentinel-gevent-pure-untouched",
    "compat.install-cluster-eventlet-native-used_forked",
    "zookeeper.Lock-zookeeper-gevent-forked",
    "zookeeper.Lock-zookeeper-eventlet-forked",
    "sql.Lock-postgresql-gevent-used",
    "sql.Lock-mariadb-gevent-used_forked",
}

# Public names that need no row. Errors need none either.
MODULES_WITHOUT_REQUESTS = {
    "errors", "lease", "local", "monitoring", "opentelemetry", "prometheus", "pytest_plugin",
}  # fmt: skip
WITHOUT_REQUESTS = {
    "Admission", "Count", "Differences", "EngineChoice", "Field", "Grant", "Holder", "Member", "Order",
    "engine",
    "admin.Held", "admin.Result", "admin.Usage",
    "sql.Lost", "zookeeper.Lost",
    "Lease", "Lost", "Node", "Retry",
}  # fmt: skip
USED_BY_ROWS = {"connect", "sql.connect", "zookeeper.connect"}
FOR_SHUTDOWN = {"close", "zookeeper.close"}
FOR_ASYNCIO = {"compat.redis_py.AsyncLock"}


def histories_for(row, library, engine):
    """The manual asks for the patch before a process's first call, so only gevent gets the history "used".

    The pure engine refuses it with a `SetupError`.
    """
    if row.needs_fork:
        return ("forked", "used_forked")
    if engine == "pure" or library == "eventlet":
        return ("forked", "used_forked", "untouched")
    return ("forked", "used", "used_forked", "untouched")


def variants(row, backend):
    """Yield four combinations of library, engine and history. The histories differ from row to row."""
    engines = ("native", "pure") if backend in REDIS else (None, None)
    start = sum(row.label.encode()) + BACKENDS.index(backend)
    for index, (library, engine) in enumerate(itertools.product(LIBRARIES, engines), start):
        histories = histories_for(row, library, engine)
        yield library, engine, histories[index % len(histories)]


def case(row, backend, library, engine, history):
    case_id = "-".join(filter(None, (row.label, backend, library, engine, history)))
    marks = []
    if case_id in IN_CI:
        marks.append(pytest.mark.gate(whole=True))
    if backend in ZOOKEEPER:
        marks.append(pytest.mark.peers)
    if backend in SQL:
        marks.append(pytest.mark.optional)
    if library == "eventlet":
        marks.append(needs_epoll)
    return pytest.param(row, backend, library, engine, history, marks=marks, id=case_id)


ALL_CASES = [
    (row, backend, *variant)
    for backend in BACKENDS
    for row in ROWS
    if backend in row.backends
    for variant in variants(row, backend)
]
CASES = [
    case(row, backend, library, engine, history)
    for row, backend, library, engine, history in ALL_CASES
    if engine in (None, *ENGINE_KINDS)
]


class Bystander:
    """The test's end of a channel to a greenlet in the worker."""

    def __init__(self, channel):
        self._channel = channel
        self._lock = threading.Lock()

    def wait(self):
        """Return when the greenlet has run, or has ended."""
        with self._lock, suppress(ConnectionError):
            self._channel.sendall(b"?")
            self._channel.recv(1)


@contextmanager
def worker(imports, engine, **arguments):
    """Start worker.py, and yield its process and its bystander."""
    environment = dict(os.environ)
    environment.pop("REDBOLT_ENGINE", None)
    if engine == "pure":  # the native engine is the default, and must not be forced under greenlets
        environment["REDBOLT_ENGINE"] = engine

    ours, theirs = socket.socketpair()
    with ours, theirs:
        call = json.dumps(["serve", {**arguments, "channel": theirs.fileno()}])
        with forked.Popen(
            [sys.executable, "-m", "tests.system.preloaded.worker", call],
            preload=("tests.system.preloaded.table", *imports),
            pass_fds=[theirs.fileno()],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            env=environment,
            start_new_session=True,
        ) as process:
            theirs.close()
            try:
                yield process, Bystander(ours)
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)


def redis_py_lacks_poll(row, backend, library):
    """redis-py finds ``select.poll`` at its import, and eventlet removes it later; see docs/connecting.md.

    Any lock behind sentinels listens to their events through redis-py.
    """
    uses_redis_py = backend == "sentinel" or (row.uses_redis_py and backend in REDIS)
    return uses_redis_py and library == "eventlet"


@pytest.mark.slow
@pytest.mark.every_combination
@pytest.mark.parametrize(("row", "backend", "library", "engine", "history"), CASES)
def test_first_calls_after_a_late_patch_block_no_bystander_exclude_and_end(
    address, gate, row, backend, library, engine, history
):
    drivers = forked.DRIVERS if backend in SQL else ()
    with worker(
        (*IMPORTS[library], *drivers, *row.imports),
        engine,
        label=row.label,
        address=address,
        name=uuid.uuid4().hex,
        library=library,
        is_used="used" in history,
        is_forked="forked" in history,
        lacks_poll=redis_py_lacks_poll(row, backend, library),
    ) as (process, bystander):
        expect(process, "patched")
        gate.hold_until(bystander.wait)
        try:
            send_line(process)
            result = json.loads(finish(process, limit=3 * TIMEOUT))
        finally:
            gate.open()

    assert result["most_inside"] <= row.holders
    assert result["entries"] == row.entries
    assert gate.held > 0


def public_modules():
    """Yield each public module for threads, without those that are known to send no requests."""
    yield redbolt
    for module in pkgutil.walk_packages(redbolt.__path__, "redbolt."):
        parts = module.name.split(".")[1:]
        is_private = any(part.startswith("_") for part in parts)
        if not is_private and parts[0] not in {"asyncio", *MODULES_WITHOUT_REQUESTS}:
            yield import_module(module.name)


def needs_row(value):
    if inspect.isclass(value) and issubclass(value, BaseException):
        return False
    if not (inspect.isclass(value) or inspect.isfunction(value)):
        return False
    return value.__module__.removeprefix("redbolt.") not in MODULES_WITHOUT_REQUESTS


def resolve(name):
    module, _, attribute = f"redbolt.{name}".rpartition(".")
    return getattr(import_module(module), attribute)


@pytest.mark.heavy
def test_each_public_class_and_function_has_a_row():
    names = {row.subject for row in ROWS} | WITHOUT_REQUESTS | USED_BY_ROWS | FOR_SHUTDOWN | FOR_ASYNCIO
    known = [resolve(name) for name in names]
    missing = [
        f"{module.__name__}.{name}"
        for module in public_modules()
        for name in module.__all__
        if needs_row(value := getattr(module, name)) and value not in known
    ]
    assert missing == []


def test_sample_for_ci_names_existing_cases():
    existing = {case(*values).id for values in ALL_CASES}
    assert IN_CI - existing == set()
