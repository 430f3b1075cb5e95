"""Under gevent and eventlet, a program exits with 0, whatever the library's threads are waiting for."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from redbolt.local import LocalCluster, LocalSentinels
from tests.long.process.test_greenlet_faults import NAME, wait_for_renewal
from tests.long.process.test_greenlets import (
    LIBRARIES,
    _no_guard_zones_on_the_stack,  # noqa: F401
    each_library,
    each_mode,
    require,
)
from tests.redis.clients.test_cluster import SlotMove
from tests.support.clients import SLACK, client_list, eventually, raw
from tests.support.databases import mariadb, postgresql  # noqa: F401
from tests.support.programs import expect, finish, program, send_line
from tests.support.programs.greenlets import REAL_THREADS, patch_first_flags
from tests.support.proxy import FaultProxy
from tests.support.timing_checks import timing_check

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="reading another thread's CPU clock needs Linux"),
]


@pytest.fixture(params=["without close", "after close"])
def holder_process(library, request):
    """``with holder_process(url, wake)`` runs a process that holds a lock during the block, and then exits.
    ``wake()`` is called while its interpreter is being finalized.
    """
    require(library)

    @contextmanager
    def run(url: str, wake: Callable[[], object], hubs: int = 1, **options: Any) -> Iterator[None]:
        flags = patch_first_flags(library)
        if "select=False" in flags[1]:
            hubs = 0  # redis-py then waits for a message outside the hub
        closes = request.param == "after close"
        with program(
            "greenlet_exits", "exit_while_holding", flags, url=url, hubs=hubs, closes=closes, **options
        ) as child:
            expect(child, "holding")
            yield
            send_line(child)
            expect(child, "finalizing")
            wake()
            send_line(child)
            assert finish(child, may_lose=NAME) == "halted"

    return run


@pytest.fixture
def sentinel() -> Iterator[tuple[LocalSentinels, FaultProxy, str]]:
    """A group of servers, a proxy in front of its sentinel, and the URL that leads through it."""
    with LocalSentinels(1, 1, down_after=20) as group, FaultProxy(group.sentinels[0]) as proxy:
        yield group, proxy, group.url.replace(f":{group.sentinels[0].port}", f":{proxy.port}")


def stall_new_connections(proxy: FaultProxy) -> None:
    """Drop all connections, and wait until a new one gets no reply."""
    before = proxy.connections
    proxy.hold()
    proxy.reset_connections()
    eventually(lambda: proxy.connections > before)


@pytest.mark.gate
@each_mode
def test_the_exit_is_clean_while_a_thread_listens_to_a_sentinel(holder_process, sentinel):
    group, proxy, url = sentinel
    with holder_process(url, proxy.reset_connections):
        eventually(lambda: any(client["sub"] != "0" for client in client_list(group.sentinels[0])))


@each_mode
def test_the_exit_is_clean_while_a_thread_connects_to_a_sentinel(holder_process, sentinel):
    _, proxy, url = sentinel
    with holder_process(url, proxy.reset_connections):
        stall_new_connections(proxy)


@each_mode
def test_the_exit_is_clean_while_a_renewal_asks_for_the_primary(holder_process, sentinel):
    group, proxy, url = sentinel
    with holder_process(url, proxy.reset_connections, hubs=2):
        wait_for_renewal(group.primary)
        proxy.hold()
        raw(group.primary, "CLIENT", "KILL", "TYPE", "normal")


@each_mode
def test_the_exit_is_clean_while_a_renewal_connects_with_the_clients_class(holder_process, valkey):
    with FaultProxy(valkey) as proxy:
        with holder_process(proxy.url, proxy.reset_connections, custom_connect=True):
            stall_new_connections(proxy)


@each_library
def test_the_exit_is_clean_while_a_lease_follows_a_moving_slot(holder_process):
    with LocalCluster() as cluster:
        move = SlotMove(cluster, NAME)
        with holder_process(cluster.url, move.target.resume):
            move.begin()
            move.keys()
            wait_for_renewal(move.target, is_importing=True)
            move.target.pause()


@pytest.mark.optional
@pytest.mark.parametrize("kind", ["postgresql", "mariadb"])
@each_library
def test_the_exit_is_clean_while_a_renewal_logs_in_to_a_database(holder_process, kind, request):
    database = request.getfixturevalue(kind)
    # The table may still contain a lease from an earlier test case.
    database.admin("DROP TABLE IF EXISTS redbolt_locks")
    with FaultProxy(("127.0.0.1", database.port)) as proxy:
        # Pass hubs=0, since under eventlet psycopg waits in C code instead of in a hub.
        with holder_process(database.url_of(port=proxy.port), proxy.reset_connections, hubs=0):
            stall_new_connections(proxy)


@each_mode
def test_short_programs_behind_sentinel_exit_with_0(library, sentinel):
    require(library)
    with program(
        "greenlet_exits", "short_programs", patch_first_flags(library), url=sentinel[0].url, runs=80
    ) as child:
        assert json.loads(finish(child, 120)) == [0] * 80


# The native engine stops renewing in its own exit handler, with or without greenlets.
@pytest.mark.parametrize("library", [*LIBRARIES, *(mode for mode in REAL_THREADS if mode.endswith("pure"))])
def test_lease_is_still_renewed_during_the_last_exit_handler(library, sentinel):
    require(library)
    group, _, url = sentinel
    with program("greenlet_exits", "locks_in_last_handler", patch_first_flags(library), url=url) as child:
        expect(child, "holding")
        for _ in range(2):
            raw(group.primary, "CLIENT", "KILL", "TYPE", "normal")
            wait_for_renewal(group.primary)
        send_line(child)
        assert finish(child) == "True\n"


@pytest.mark.timing
@each_library
def test_a_thread_that_is_stuck_delays_the_exit_no_longer_than_guaranteed(library):
    require(library)
    with program("greenlet_exits", "exit_with_stuck_thread", patch_first_flags(library)) as child:
        delay = float(finish(child))
    with timing_check():
        # The guarantee is the node timeout plus 0.5 s. The measured delay also includes part of Python's
        # shutdown.
        assert delay < 1.5 * SLACK
