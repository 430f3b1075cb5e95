"""Lock cycles over different connection types: TLS, Sentinel, cluster, and a network with latency."""

from __future__ import annotations

import shutil
from contextlib import ExitStack
from typing import Any

import redis

import redbolt
from bench.cycles.scenarios import Result, Scenario, Setup, at_least, at_most
from bench.harness.delay import start_delay_proxy
from bench.harness.runner import LEASE, Slice, latency_percentiles, ratios, summary
from bench.peers import RedisPyRow
from bench.peers.in_process import LockRow
from redbolt.local import LocalCluster, LocalNodes, LocalSentinels

__all__ = ["AddedLatency", "ConnectionTypes"]

SERVER = "redis-server"
"""The embedded Valkey has no TLS support, so all rows use this server executable."""
LATENCY = 0.0005


class ConnectionTypes(Scenario):
    """Compares redbolt with redis-py over TLS, and Sentinel and cluster connections with direct ones."""

    best_cpu_pinning = "together"
    reference_rows = {  # noqa: RUF012
        "redbolt over TLS, native": "redis-py over TLS",
        "redbolt over TLS, pure": "redis-py over TLS",
        "redbolt by sentinel://": "redbolt, plain, to the same primary",
        "redbolt by cluster://": "redbolt, plain, to the same member",
    }

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup, "ways to one server")
        self._stack = ExitStack()
        if shutil.which(SERVER) is None:
            self.skip_peer("all", f"{SERVER} is not installed")
            return
        enter = self._stack.enter_context
        node = enter(LocalNodes(1, server=SERVER, tls=True))[0]
        for engine in setup.engines:
            self._add(f"redbolt over TLS, {engine}", node.tls_url, engine=engine)
        client = redis.Redis.from_url(node.tls_url)
        self._stack.callback(client.close)
        self.rows.append(LockRow("redis-py over TLS", RedisPyRow(client, setup.key())._lock))
        group = enter(LocalSentinels(1, 0, server=SERVER))
        self._add("redbolt by sentinel://", group.url)
        self._add("redbolt, plain, to the same primary", group.servers[0].url)
        cluster = enter(LocalCluster(replicas=0, server=SERVER))
        self._add("redbolt by cluster://", cluster.url, "{b}")  # the hash tag {b} maps to the first server
        self._add("redbolt, plain, to the same member", cluster[0].url, "{b}")
        self._stack.callback(redbolt.close)  # close the connections before the servers stop

    def _add(self, title: str, url: str, prefix: str = "", **options: Any) -> None:
        self.rows.append(LockRow(title, redbolt.Lock(url, self.setup.key(), LEASE, prefix=prefix, **options)))

    def evaluate(self, name: str, slices: dict[str, list[Slice]]) -> Result:
        row_slices, other = slices[name], slices.get(self.reference_rows.get(name, ""))
        row: Result = {"row": name, **latency_percentiles(row_slices), "targets": []}
        if other is not None and "TLS" in name:
            row["speed_redis_py"] = summary(ratios(other, row_slices))
            if name.endswith("native"):
                row["targets"].append(
                    at_least(3, "faster than redis-py over TLS", row["speed_redis_py"]["median"])
                )
        elif other is not None:
            row["of_lock"] = summary(ratios(row_slices, other))
            row["targets"].append(at_most(1.05, "a plain connection", row["of_lock"]["median"]))
        return row

    def close(self) -> None:
        """Close all connections, and stop the servers."""
        super().close()
        self._stack.close()


class AddedLatency(Scenario):
    """Locks with 0.5 ms of added round-trip time. The delay must cost no more on five servers than on one."""

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup, f"{LATENCY * 1000:g} ms of latency")
        self._stack = ExitStack()
        nodes = self._stack.enter_context(LocalNodes(5))
        ports = [str(node.port) for node in nodes]
        for title, seconds in (("near", 0.0), ("far away", LATENCY)):
            urls = start_delay_proxy(self._stack, seconds, ports)
            self.rows.append(LockRow(f"Lock, {title}", redbolt.Lock(urls[0], setup.key(), LEASE)))
            self.rows.append(LockRow(f"RedLock on 5, {title}", redbolt.RedLock(urls, setup.key(), LEASE)))
        self._stack.callback(redbolt.close)

    def evaluate(self, name: str, slices: dict[str, list[Slice]]) -> Result:
        row_slices, near = slices[name], slices.get(name.replace("far away", "near"))
        row: Result = {"row": name, **latency_percentiles(row_slices), "targets": []}
        if near is not None and near is not row_slices:
            added_us = row["p50_us"] - latency_percentiles(near)["p50_us"]
            latencies = added_us / 2 / (LATENCY * 1e6)  # a cycle has two requests: acquire and release
            row["notes"] = [f"{latencies:.2f} latencies more for each call"]
            row["targets"].append(at_most(1.5, "one latency", latencies))
        return row

    def close(self) -> None:
        """Close all connections, and stop the proxies and servers."""
        super().close()
        self._stack.close()
