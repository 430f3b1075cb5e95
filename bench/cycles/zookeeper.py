"""Compares lock cycles on ZooKeeper with those on Redis or Valkey."""

from __future__ import annotations

from contextlib import ExitStack
from statistics import median

from bench.cycles.scenarios import Result, Scenario, Setup, at_most
from bench.harness.runner import LEASE, Slice, latency_percentiles, ratios, summary
from bench.peers import RedboltRow
from bench.peers.in_process import LockRow
from tests.support.zookeeper import ZooKeepers, missing

__all__ = ["ZooKeeperLocks"]


class ZooKeeperLocks(Scenario):
    """Compares Lock and RedLock with locks on a single ZooKeeper server and on a three-server ensemble."""

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup, "where the lock is")
        self._servers = ExitStack()
        for lock_type, urls in (("Lock", setup.urls[:1]), ("RedLock", setup.urls)):
            self.add_redbolt(lock_type, urls)
        reason = missing()
        if reason is not None:
            self.skip_peer("ZooKeeper", reason)
            return
        from kazoo.client import KazooClient

        import redbolt.zookeeper

        for count in (1, 3):
            servers = self._servers.enter_context(ZooKeepers(count))
            # Both redbolt and kazoo connect to this server.
            url = servers.url_of(servers.modes().index("follower" if count > 1 else "standalone"))
            lock = redbolt.zookeeper.Lock(url, "bench", LEASE)
            client = KazooClient(url.removeprefix("zk://"), LEASE)
            client.start()
            self._servers.callback(client.close)
            self._servers.callback(client.stop)
            where = f"{count} server{'s' if count > 1 else ''}"
            self.rows.append(LockRow(f"ZooKeeper Lock, {where}", lock))
            self.rows.append(LockRow(f"kazoo Lock, {where}", client.Lock("/kazoo/bench")))
        self._servers.callback(redbolt.zookeeper.close)  # runs before the ZooKeeper servers stop

    def evaluate(self, name: str, slices: dict[str, list[Slice]]) -> Result:
        row_slices, plain = slices[name], slices.get(RedboltRow.title("Lock", self.setup.engines[0]))
        row: Result = {"row": name, **latency_percentiles(row_slices), "targets": []}
        if plain is not None and plain is not row_slices:
            row["of_lock"] = summary(ratios(row_slices, plain))
        kazoo = slices.get(name.replace("ZooKeeper", "kazoo"), row_slices)
        if kazoo is not row_slices:
            row["targets"].append(at_most(1.0, "kazoo", median(ratios(row_slices, kazoo))))
        return row

    def close(self) -> None:
        """Close all connections, and stop the servers."""
        super().close()
        self._servers.close()
