"""Servers with a password behind proxies that delay all data."""

from contextlib import ExitStack
from functools import cached_property

from redbolt._tools.local.clients import send_command
from redbolt.local import LocalCluster, LocalNodes

from .clients import eventually
from .proxy import FaultProxy
from .tls import Certificate, TlsProxy


class DistantServers(ExitStack):
    """Each method starts servers with ``round_trip`` seconds of added RTT, and returns their URLs."""

    def __init__(self, folder):
        super().__init__()
        self._folder = folder

    @cached_property
    def _certificate(self):
        return Certificate(self._folder)

    def _proxy(self, node, round_trip, tls):
        target = self.enter_context(TlsProxy(node, self._certificate)) if tls else node
        proxy = self.enter_context(FaultProxy((target.host, target.port)))
        proxy.delay(round_trip / 2, round_trip / 2)
        return proxy

    def _url(self, scheme, proxy, tls, path="", *options):
        if tls:
            scheme, options = f"{scheme}s", (*options, f"ssl_ca_certs={self._certificate.path}")
        return f"{scheme}://:secret@{proxy.host}:{proxy.port}{path}?{'&'.join(options)}".rstrip("?")

    def nodes(self, round_trip, tls=False, count=3):
        nodes = self.enter_context(LocalNodes(count, password="secret"))
        return [self._url("redis", self._proxy(node, round_trip, tls), tls, "/1") for node in nodes]

    def sentinel(self, round_trip, tls):
        """Start a primary and a sentinel that announces the primary's proxy. The sentinel cannot authenticate
        to the primary, but its ``down-after-milliseconds`` is too long for that to matter.
        """
        [node] = self.enter_context(LocalNodes(1, password="secret"))
        primary = self._proxy(node, round_trip, tls)
        sentinels = LocalNodes(1, config=("--sentinel",))
        sentinels._settings = (
            f"sentinel monitor main {primary.host} {primary.port} 1\n"
            "sentinel down-after-milliseconds main 900000\n"
        )
        [sentinel] = self.enter_context(sentinels)
        send_command(sentinel, "ACL", "SETUSER", "default", ">secret")
        proxy = self._proxy(sentinel, round_trip, tls)
        return self._url("sentinel", proxy, tls, "/main/1", "sentinel_password=secret")

    def cluster(self, round_trip, tls):
        """Each cluster node announces its proxy's port. The URL lists only the first proxy."""
        cluster = self.enter_context(LocalCluster(replicas=0, node_timeout=5))
        proxies = [self._proxy(node, round_trip, tls) for node in cluster]
        for node, proxy in zip(cluster, proxies, strict=True):
            send_command(node, "CONFIG", "SET", "cluster-announce-port", proxy.port)

        def announced_ports():
            return {int(row[2][1]) for node in cluster for row in send_command(node, "CLUSTER", "SLOTS")}

        eventually(lambda: announced_ports() == {proxy.port for proxy in proxies}, 30)
        for node in cluster:
            send_command(node, "CONFIG", "SET", "requirepass", "secret")
        return self._url("cluster", proxies[0], tls)
