"""Faults and harmless events. To add one, subclass `Fault` or `HarmlessEvent`, and name it in `FAULTS`."""

from tests.support.clients import eventually
from tests.system.recovery.deployments import NEW_ADDRESS, OLD_ADDRESS, wait_for_replica

REDIS = ("redis", "quorum")
DATABASES = ("postgresql", "mariadb")
ROUTED = (*REDIS, *DATABASES)
WITH_STANDBY = (*REDIS, "postgresql")


class Fault:
    """A fault of a deployment. When `end` returns, the server is reachable.

    Attributes:
        deployments: the kinds of deployment that the fault applies to.
        seconds: the time between `begin` and `end`.
        is_silent: whether connections are dropped silently, so that only a timeout reveals the fault.
        keeps_connections: whether existing connections survive, and only new ones are blocked. Such a
            fault lasts until the case's function in `moments.py` has returned.
        free_slots: how many more connections a full server admits.
        old_routes: the routes to the addresses that the host name no longer resolves to.
        premature_routes: the routes to addresses that DNS announces while the old server is healthy.
        is_harmless: whether callers must not notice the event at all.
    """

    deployments = ROUTED
    seconds = 0.0
    is_harmless = is_silent = keeps_connections = False
    free_slots = 0
    old_routes = premature_routes = ()

    def __init__(self, deployment):
        self.deployment = deployment

    def prepare(self):
        """Set up the deployment for this fault, before the processes start."""

    def begin(self):
        raise NotImplementedError

    def end(self):
        """End the fault. Most faults are instantaneous, and need no action here."""


class Reset(Fault):
    def begin(self):
        for route in self.deployment.routes:
            route.reset()


class SilentDrop(Fault):
    """A firewall forgets all connections. New ones work."""

    is_silent = True

    def begin(self):
        for route in self.deployment.routes:
            route.drop_silently()


class Restart(Fault):
    seconds = 1.5

    def begin(self):
        self.deployment.kill()

    def end(self):
        self.deployment.restart()


class Stall(Fault):
    seconds = 4.0

    def begin(self):
        self.deployment.pause()

    def end(self):
        self.deployment.resume()


class SentinelFailover(Fault):
    """The primary dies. The fault ends when all servers agree on its successor."""

    deployments = ("sentinel",)

    def begin(self):
        wait_for_replica(self.deployment.primary)
        self.deployment.primary.kill()

    def end(self):
        eventually(self.deployment.is_failover_complete, 60, "the servers agree on a new primary")


class SilentSentinelFailover(SentinelFailover):
    """The primary stops answering permanently."""

    is_silent = True

    def begin(self):
        wait_for_replica(self.deployment.primary)
        self.deployment.primary.pause()


class ClusterFailover(SentinelFailover):
    deployments = ("cluster",)


class SilentClusterFailover(SilentSentinelFailover):
    deployments = ("cluster",)


class PostgreSQLFailover(Fault):
    """The primary crashes, and its address passes to a synchronous standby."""

    deployments = ("postgresql",)

    def prepare(self):
        self.deployment.add_standbys()

    def begin(self):
        self.deployment.kill()

    def end(self):
        self.deployment.promote()
        self.deployment.switch_over(self.deployment.routes)
        self.deployment.switch_over(self.deployment.watcher_routes)


class NameMoves(Fault):
    """The data and the host name move to a new server. The old server resets its connections but stays up."""

    deployments = WITH_STANDBY

    def prepare(self):
        self.deployment.add_standbys()
        self.deployment.use_host_name()

    def begin(self):
        self.old_routes = self.deployment.move_name()
        for route in self.old_routes:
            self.retire_route(route)

    def retire_route(self, route):
        route.reset()


class NameLeavesDeadServer(NameMoves):
    def retire_route(self, route):
        route.refuse_connects()
        route.reset()


class NameLeavesSilentServer(NameMoves):
    is_silent = True

    def retire_route(self, route):
        route.blackhole()


class ReplacedPassword(Fault):
    """The password changes, but authenticated connections stay. `end` restores the old password."""

    keeps_connections = True

    def prepare(self):
        self.deployment.set_password("secret")

    def begin(self):
        self.deployment.set_password("another")

    def end(self):
        self.deployment.set_password("secret")


class ClientLimit(Fault):
    """The server has reached its client limit, and rejects new connections with its standard error."""

    keeps_connections = True

    def begin(self):
        self.deployment.limit_clients(self.free_slots)

    def end(self):
        self.deployment.lift_limit()


class ClientLimitHangsUp(Fault):
    """A full server closes new connections without an error, as twemproxy does."""

    keeps_connections = True

    def begin(self):
        for route in self.deployment.routes:
            route.limit(self.free_slots, self.refuse)

    def end(self):
        for route in self.deployment.routes:
            route.lift_limit()

    def refuse(self, transport):
        transport.close()


class ClientLimitCustomError(ClientLimitHangsUp):
    """A full server sends a non-standard error, as a managed service does."""

    deployments = REDIS

    def refuse(self, transport):
        transport.write(b"-ERR your plan allows no further connection\r\n")
        transport.close()


class ClientLimitBacklog(ClientLimitHangsUp):
    """A full server leaves new connections in its listen backlog."""

    def refuse(self, transport):
        """Leave the connection waiting; it is served when the fault ends."""


class FullPooler(Fault):
    """PgBouncer's pool is full: a new client can authenticate, but its first statement blocks."""

    deployments = ("postgresql",)
    keeps_connections = True

    def prepare(self):
        self.deployment.add_pooler()

    def begin(self):
        self.deployment.fill_pool()

    def end(self):
        self.deployment.empty_pool()


class HarmlessEvent(Fault):
    """The server stays healthy and reachable. The change lasts until the end of the run.

    Attributes:
        moments: the moments at which it can matter; by default those that open an additional connection.
    """

    is_harmless = True
    moments = ("burst", "holds", "waits")


class OneFailedConnect(HarmlessEvent):
    """A load balancer closes one new connection during the handshake."""

    def prepare(self):
        self.deployment.set_password("secret")  # forces a handshake; otherwise the close would hit a request

    def begin(self):
        for route in self.deployment.routes:
            route.hang_ups = 1


class NamePointsToReplica(HarmlessEvent):
    """DNS is changed ahead of a planned switchover."""

    deployments = WITH_STANDBY
    addresses = (NEW_ADDRESS,)

    def prepare(self):
        self.deployment.add_standbys()
        self.deployment.use_host_name()
        self.premature_routes = self.deployment.route_to_standbys()

    def begin(self):
        self.deployment.host_name.point_to(*self.addresses)


class NamePointsToOtherPrimary(NamePointsToReplica):
    """The new server accepts writes, while the watcher stays on the old one."""

    # Database drivers resolve the name for each connection; docs/sql.md forbids two primaries.
    deployments = REDIS

    def prepare(self):
        super().prepare()
        self.deployment.promote()  # later, the loss of the replica would stall the writes


class NameGainsAddress(NamePointsToReplica):
    addresses = (NEW_ADDRESS, OLD_ADDRESS)


class SlowNameServer(HarmlessEvent):
    def prepare(self):
        self.deployment.use_host_name()

    def begin(self):
        self.deployment.host_name.point_to(OLD_ADDRESS, delay=5)


class IdleClose(HarmlessEvent):
    """The server's idle timeout closes the connections."""

    moments = ("quiet", "holds", "releases")

    def begin(self):
        for route in self.deployment.routes:
            route.close_connections()


class IdleCloseWithSlowNameServer(SlowNameServer, IdleClose):
    deployments = REDIS  # database drivers cache no address
    moments = ("quiet", "releases")

    def begin(self):
        SlowNameServer.begin(self)
        IdleClose.begin(self)


FAULTS = {
    "reset": Reset,
    "silence": SilentDrop,
    "restart": Restart,
    "stall": Stall,
    "sentinel_failover": SentinelFailover,
    "sentinel_failover_silent": SilentSentinelFailover,
    "cluster_failover": ClusterFailover,
    "cluster_failover_silent": SilentClusterFailover,
    "postgresql_failover": PostgreSQLFailover,
    "name_moves": NameMoves,
    "name_moves_dead": NameLeavesDeadServer,
    "name_moves_silent": NameLeavesSilentServer,
    "password": ReplacedPassword,
    "full": ClientLimit,
    "full_other_words": ClientLimitCustomError,
    "full_hangs_up": ClientLimitHangsUp,
    "full_keeps_waiting": ClientLimitBacklog,
    "full_pooler": FullPooler,
    "harmless_failed_connect": OneFailedConnect,
    "harmless_dns_to_replica": NamePointsToReplica,
    "harmless_dns_to_primary": NamePointsToOtherPrimary,
    "harmless_dns_gains_address": NameGainsAddress,
    "harmless_slow_dns": SlowNameServer,
    "harmless_idle_close": IdleClose,
    "harmless_idle_close_slow_dns": IdleCloseWithSlowNameServer,
}
