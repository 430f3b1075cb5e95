"""A cluster and a Sentinel deployment whose clients connect through stalling proxies."""

from contextlib import ExitStack

import pytest

from redbolt._base.clock import now_ns, sleep_until
from redbolt._tools.local.clients import send_command
from redbolt.local import LocalCluster, LocalSentinels
from tests.support.clients import eventually, raw
from tests.support.stalling_proxy import StallingProxy
from tests.system.late_writes.targets import Servers


@pytest.fixture(scope="module")
def proxied_cluster():
    """A cluster, and the proxies whose ports its servers announce."""
    with LocalCluster(replicas=0, node_timeout=30) as cluster, ExitStack() as stack:
        proxies = [stack.enter_context(StallingProxy(node)) for node in cluster]
        for proxy in proxies:
            raw(proxy.target, "CONFIG", "SET", "cluster-announce-port", proxy.port)

        def knows_the_others(node):  # Redis 6 keeps listing its own real port
            known = {int(owner[1]) for _, _, owner, *_ in send_command(node, "CLUSTER", "SLOTS")}
            return known >= {proxy.port for proxy in proxies if proxy.target is not node}

        eventually(lambda: all(map(knows_the_others, cluster)), 60, "the ports are known")
        yield cluster, proxies


@pytest.fixture
def prompt_slot_renewals(monkeypatch):
    """Let the thread that renews migrating keys look for them every 5 ms, however long their leases are."""

    def sleep_briefly(_deadline_ns, unless):
        sleep_until(now_ns() + 5_000_000, unless)

    monkeypatch.setattr("redbolt._redis.engine.cluster.sleep_until", sleep_briefly)


@pytest.fixture(scope="module")
def proxied_primary():
    """A primary that its sentinel knows by the address of a proxy."""
    with LocalSentinels(1, 0, down_after=60) as service, StallingProxy(service.servers[0]) as proxy:
        [sentinel] = service.sentinels
        raw(sentinel, "SENTINEL", "MONITOR", "proxied", proxy.host, proxy.port, 1)
        eventually(lambda: len(proxy.accepted) >= 2, 30, "the sentinel has connected")
        yield Servers([proxy], 1, f"sentinel://{sentinel.host}:{sentinel.port}/proxied")
