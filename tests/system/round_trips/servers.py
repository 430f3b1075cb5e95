"""Servers with a password, behind a network that counts round trips."""

import shutil
from types import SimpleNamespace

import pytest

from redbolt.local import LocalNodes
from tests.support.added_rtt import DistantServers
from tests.support.round_trips import Network


class CountedServers(DistantServers):
    def __init__(self):
        super().__init__(folder=None)
        self.network = self.enter_context(Network())

    def _proxy(self, node, round_trip=0, tls=False):
        return SimpleNamespace(host="127.0.0.1", port=self.network.port_for(node.host, node.port))

    def start(self, server):
        """Start three "valkey" or "redis" servers, a "sentinel" or a "cluster". Returns the URLs."""
        if server in ("sentinel", "cluster"):
            return [getattr(self, server)(round_trip=0, tls=False)]

        program = "redis-server" if server == "redis" else None
        if program and not shutil.which(program):
            pytest.skip(f"{program} is not installed")
        nodes = self.enter_context(LocalNodes(3, server=program, password="secret"))
        return [self._url("redis", self._proxy(node), tls=False) for node in nodes]
