"""Deployments in which a primary is replaced, but keeps its data and goes on granting locks.

The servers are real and independent. The test scripts which of them is named as the primary, because real
sentinels and cluster nodes would demote the old one as soon as it resumes.
"""

import logging

import redis
import redis.asyncio
from redis.crc import key_slot

import redbolt
from tests.support.clients import eventually
from tests.support.middlebox import Middlebox
from tests.support.resp import command
from tests.support.scripted_sentinels import ScriptedSentinel
from tests.support.tls import TlsProxy
from tests.system.old_primary.relay import Relay

TAG = "{shop}"
"""The prefix of all keys on the primary that is replaced."""


class Deployment:
    """Two primaries, with TLS if there is a ``certificate``. They end with ``stack``.

    Attributes:
        old_server, new_server: the primaries.
        old, new: the relays through which the application reaches them.
    """

    def __init__(self, servers, certificate, caplog, stack):
        self.old_server = servers[0]
        self.new_server = servers[1]
        self._certificate = certificate
        self._caplog = caplog
        self._stack = stack
        caplog.set_level(logging.INFO, "redbolt")
        self.old = self._relay_to(self.old_server)
        self.new = self._relay_to(self.new_server)

    def _relay_to(self, server):
        if self._certificate:
            server = self._stack.enter_context(TlsProxy(server, self._certificate))
        return self._stack.enter_context(Relay((server.host, server.port)))

    def _client_options(self, options):
        if self._certificate:
            options = {"ssl": True, "ssl_ca_certs": self._certificate.path, **options}
        # The name gives each new connection a handshake.
        return {"protocol": 2, "client_name": "shop", **options}

    def _is_change_logged(self):
        change = f"the primary has changed from {self.old.host}:{self.old.port} to"
        return any(change in message for message in self._caplog.messages)


class Sentinel(Deployment):
    """A sentinel announces the failover."""

    longest_timeout = 60  # of `install` for a client that has none
    keeps_loop_waiting = False

    def __init__(self, servers, certificate, caplog, stack):
        super().__init__(servers, certificate, caplog, stack)
        self.sentinel = stack.enter_context(ScriptedSentinel(f"shop{self.old.port}", self.old))
        self.to_sentinel = stack.enter_context(Relay(self.sentinel))

    def connect(self, api, **options):
        module = redis.asyncio if api == "tasks" else redis
        patient = {"protocol": 2, "socket_timeout": 30, "socket_connect_timeout": 30}
        sentinels = module.Sentinel([(self.to_sentinel.host, self.to_sentinel.port)], sentinel_kwargs=patient)
        return sentinels.master_for(self.sentinel.service, **self._client_options(options))

    def prepare(self, app):
        """Nothing is needed before the old primary hangs."""

    def fail_over(self, app):
        """Replace the primary, and return once the process has learnt of that."""
        self.sentinel.name_primary(self.new, epoch=2)
        self.to_sentinel.resume()

        def has_learnt():
            self.sentinel.announce()  # again, since the process may have only just subscribed
            return self._is_change_logged()

        eventually(has_learnt, 10, "the process has learnt of the failover")


class ClusterNode(Middlebox):
    """Lets a plain server answer as a node of a cluster. ``rewrite`` replaces such commands by scripts."""

    def __init__(self, server, rewrite):
        self._rewrite = rewrite
        super().__init__(server)

    def _rewrite_request(self, client, data):
        return self._rewrite(data)


class Cluster(Deployment):
    """Two shards. The process learns of the failover when the healthy one replies with CLUSTERDOWN."""

    longest_timeout = 10
    keeps_loop_waiting = True
    _HEALTHY_KEY = "{b}healthy"

    def __init__(self, servers, certificate, caplog, stack):
        super().__init__(servers, certificate, caplog, stack)
        self._healthy = self._relay_to(servers[2])
        self._primary = self.old
        self._is_down = False

    def _relay_to(self, server):
        return super()._relay_to(self._stack.enter_context(ClusterNode(server, self._rewrite)))

    def _rewrite(self, data):
        if self._is_down and self._HEALTHY_KEY.encode() in data:
            self._is_down = False
            return command("EVAL", "return {err = 'CLUSTERDOWN The cluster is down'}", 0)
        question = command("CLUSTER", "SLOTS")
        return data.replace(question, command("EVAL", self._slot_map(), 0)) if question in data else data

    def _slot_map(self):
        def shard(first, last, primary):
            return f"{{{first}, {last}, {{'{primary.host}', {primary.port}, 'id{primary.port}'}}}}"

        last_healthy = key_slot(self._HEALTHY_KEY.encode())
        assert last_healthy < key_slot(TAG.encode())
        shards = shard(0, last_healthy, self._healthy), shard(last_healthy + 1, 16383, self._primary)
        return f"return {{{', '.join(shards)}}}"

    def connect(self, api, **options):
        module = redis.asyncio if api == "tasks" else redis
        seed = self._healthy
        # Otherwise the client replaces its seed by all nodes, and the process would see two clusters.
        return module.RedisCluster(
            seed.host, seed.port, dynamic_startup_nodes=False, **self._client_options(options)
        )

    def prepare(self, app):
        """Let the process fetch the slot map."""
        app.probe(self._HEALTHY_KEY, node_timeout=30)

    def fail_over(self, app):
        """Replace the primary, and return once the process has learnt of that."""
        self._primary = self.new

        def has_learnt():
            self._provoke_lookup(app)
            return self._is_change_logged()

        eventually(has_learnt, 10, "the process has learnt of the failover")

    def _provoke_lookup(self, app):
        self._is_down = True
        app.probe(self._HEALTHY_KEY, node_timeout=30)


class ClusterAfterTimeout(Cluster):
    """The process learns of the failover when another call times out at the old primary."""

    def fail_over(self, app):
        super().fail_over(app)
        eventually(lambda: self._is_answered(app, node_timeout=30), 10, "the new primary has answered")

    def _provoke_lookup(self, app):
        self._is_answered(app, node_timeout=0.02)

    def _is_answered(self, app, node_timeout):
        try:
            app.probe(f"{TAG}other", node_timeout)
        except redbolt.NodesUnavailable:
            return False
        return True
