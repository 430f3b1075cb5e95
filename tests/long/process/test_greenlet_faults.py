"""Faults under gevent and eventlet, while the greenlets are busy and while they are all blocked."""

from __future__ import annotations

import json
import shutil
from contextlib import contextmanager

import pytest

from redbolt.local import LocalCluster, LocalNode, LocalNodes, LocalSentinels
from tests.long.process.test_greenlets import (
    _no_guard_zones_on_the_stack,  # noqa: F401
    each_library,
    each_mode,
    require,
)
from tests.redis.clients.test_cluster import SlotMove
from tests.support.clients import Client, eventually, raw
from tests.support.programs import expect, finish, program, send_line
from tests.support.programs.greenlets import patch_first_flags

pytestmark = pytest.mark.slow
NAME = "invoice"
SHORT_LIVED_LOCKS = r"\{invoice\}:\d+:\d+"
"""Matches the names of the busy greenlets' locks, which a failover may lose before they are replicated."""


@pytest.fixture(params=["busy", "blocked"])
def holder(library, request):
    """``with holder(url)`` runs a process that must keep its lock, and meet no unexpected error."""
    require(library)

    @contextmanager
    def hold(url: str):
        arguments = {"url": url, "key": NAME, "is_blocked": request.param == "blocked"}
        with program("greenlet_faults", "holds", patch_first_flags(library), **arguments) as process:
            expect(process, "holding")
            yield
            send_line(process)
            assert json.loads(finish(process, may_lose=SHORT_LIVED_LOCKS)) is True

    return hold


def wait_for_renewal(node: LocalNode, is_importing: bool = False) -> None:
    def ttl_ms() -> int:
        if is_importing:
            client.ask("ASKING")
        return int(client.ask("PTTL", NAME).removeprefix(b":"))

    def is_renewed_or_gone() -> bool:
        ttls_ms.append(ttl_ms())
        return not 0 < ttls_ms[-1] <= min(ttls_ms)

    ttls_ms: list[int] = []
    with Client(node) as client:
        eventually(is_renewed_or_gone, 15)
    assert ttls_ms[-1] > 0, "the lease has expired"


@pytest.mark.parametrize("mode", ["address", "host name", pytest.param("TLS", marks=pytest.mark.optional)])
@each_mode
def test_lease_survives_killed_connections(holder, mode):
    if mode == "TLS" and not (shutil.which("redis-server") and shutil.which("openssl")):
        pytest.skip("TLS needs redis-server and openssl")
    with LocalNodes(tls=True, server="redis-server") if mode == "TLS" else LocalNodes() as nodes:
        node = nodes[0]
        url = node.tls_url if mode == "TLS" else node.url
        with holder(url.replace("127.0.0.1", "localhost") if mode == "host name" else url):
            for _ in range(3):
                assert int(raw(node, "CLIENT", "KILL", "TYPE", "normal"))
                wait_for_renewal(node)


@each_mode
def test_a_lease_follows_a_planned_failover(holder):
    with LocalSentinels(1, 1, down_after=5) as group, holder(group.url):
        old = group.primary
        eventually(lambda: all(int(raw(server, "EXISTS", NAME)) for server in group.servers), 15)
        group.fail_over()
        eventually(lambda: group.primary is not old, 15)
        for _ in range(2):
            wait_for_renewal(group.primary)


@each_mode
def test_a_lease_follows_a_moving_slot(holder):
    with LocalCluster() as cluster, holder(cluster.url):
        move = SlotMove(cluster, NAME)
        move.begin()
        wait_for_renewal(move.source)
        move.keys()
        for _ in range(2):
            wait_for_renewal(move.target, is_importing=True)
        move.end()
        wait_for_renewal(move.target)


@pytest.mark.parametrize("scenario", ["starts_from_background", "wakes_without_switching", "shares_a_mutex"])
@each_library
def test_real_threads_and_greenlets_work_together(library, scenario):
    require(library)
    with program("greenlet_faults", scenario, patch_first_flags(library)) as process:
        assert json.loads(finish(process)) is True
