"""Threads, asyncio, gevent and eventlet on each backend, with and without TLS."""

import json
import os
from collections import Counter
from contextlib import ExitStack
from typing import NamedTuple

import pytest

from tests.conftest import ENGINE_KINDS
from tests.support.processes import needs_epoll
from tests.support.programs import finish, program
from tests.support.programs.concurrent_callers import CALLERS, PROCESSES, ROUNDS
from tests.support.programs.greenlets import patch_first_flags

GREENLETS = ("gevent", "eventlet")
LIBRARIES = ("threads", "asyncio", *GREENLETS)

# Each lock type and its servers, which name fixtures of conftest.py. "install" is redis-py's own lock.
ON_REDIS = {
    "Lock": ("server", "server_tls", "sentinel", "sentinel_tls", "cluster", "cluster_tls"),
    "RedLock": ("quorum", "quorum_tls"),
    "install": ("server", "server_tls", "sentinel", "sentinel_tls", "cluster", "cluster_tls"),
}
WITHOUT_ENGINE = {
    "zookeeper.Lock": ("zookeeper", "zookeeper_tls", "zookeeper_tls_proxy"),
    "sql.Lock": ("postgresql", "postgresql_tls", "mariadb", "mariadb_tls"),
}

# CI runs these cases, and the nightly tests run all others.
IN_CI = {
    ("Lock", "server_tls", "threads", "native"),
    ("RedLock", "quorum", "asyncio", "pure"),
    ("install", "server", "eventlet", None),
    ("zookeeper.Lock", "zookeeper", "eventlet", None),
    ("zookeeper.Lock", "zookeeper_tls_proxy", "threads", None),
    ("sql.Lock", "postgresql_tls", "gevent", None),
}


class Event(NamedTuple):
    action: str
    caller: str


def forced_engines(lock_type, library):
    """Greenlets get no forced engine, since they must choose the pure one by themselves."""
    return ENGINE_KINDS if lock_type in ON_REDIS and library not in GREENLETS else [None]


def case(lock_type, servers, library, engine):
    row = lock_type, servers, library, engine
    marks = []
    if row in IN_CI:
        marks.append(pytest.mark.gate(whole=True))
    if lock_type == "zookeeper.Lock":
        marks.append(pytest.mark.peers)
    if lock_type == "sql.Lock" or "tls" in servers:
        marks.append(pytest.mark.optional)
    if library == "eventlet":
        marks.append(needs_epoll)
    return pytest.param(*row, marks=marks, id="-".join(filter(None, row)))


CASES = [
    case(lock_type, servers, library, engine)
    for lock_type, all_servers in (ON_REDIS | WITHOUT_ENGINE).items()
    for servers in all_servers
    for library in LIBRARIES
    for engine in forced_engines(lock_type, library)
]


def run_processes(library, **arguments):
    """Return the result of each process. Each must exit with 0, without a warning or other error output."""
    flags = patch_first_flags(library) if library in GREENLETS else ()
    with ExitStack() as stack:
        processes = [
            stack.enter_context(program("concurrent_callers", "count", flags, library=library, **arguments))
            for _ in range(PROCESSES)
        ]
        return [json.loads(finish(process, limit=90)) for process in processes]


def check_exclusion(events):
    holder = None
    for action, caller in events:
        if action == "enters":
            assert holder is None, f"{caller} has entered while {holder} holds the lock"
            holder = caller
        elif action == "leaves":
            holder = None


def callers_before(events, action, first):
    """The callers that have done ``action`` before anybody has done ``first``."""
    end = [event.action for event in events].index(first)
    return {event.caller for event in events[:end] if event.action == action}


@pytest.mark.slow
@pytest.mark.every_combination
@pytest.mark.parametrize(("lock_type", "servers", "library", "engine"), CASES)
def test_concurrent_callers_take_turns_and_all_finish(
    address, lock_type, library, engine, tmp_path_factory, monkeypatch
):
    monkeypatch.setenv("SSL_CERT_FILE", os.devnull)  # redis-py parses the system's CAs for each connection
    monkeypatch.delenv("REDBOLT_ENGINE", raising=False)
    if engine:
        monkeypatch.setenv("REDBOLT_ENGINE", engine)
    folder = tmp_path_factory.mktemp("callers")  # its unique name is also the prefix of the locks
    (folder / "counter").write_text("0")
    (folder / "journal").touch()
    has_engine = lock_type in ON_REDIS

    try:
        results = run_processes(
            library, lock_type=lock_type, address=address, folder=str(folder), reports_engine=has_engine
        )
    finally:  # a timeout must not hide a second holder
        events = [Event(*line.split()) for line in (folder / "journal").read_text().splitlines()]
        check_exclusion(events)

    assert int((folder / "counter").read_text()) == CALLERS * ROUNDS
    rounds = Counter(event.caller for event in events if event.action == "leaves")
    assert list(rounds.values()) == [ROUNDS] * CALLERS
    # All callers have held their own locks at the same time, and then all have waited for the first holder.
    assert callers_before(events, "holds", first="asks") == rounds.keys()
    assert callers_before(events, "asks", first="leaves") == rounds.keys()
    if has_engine:
        assert results == [{"engine": engine or "pure"}] * PROCESSES
