"""Faults and harmless events. To add one, subclass `Fault` or `HarmlessEvent`, and name it in `FAULTS`."""

from tests.recovery.sites import NEW_ADDRESS, OLD_ADDRESS, replicate
from tests.support.clients import eventually

REDIS = ("redis", "quorum")
DATABASES = ("postgresql", "mariadb")
ROUTED = (*REDIS, *DATABASES)
WITH_STANDBY = (*REDIS, "postgresql")


class Fault:
    """What happens to a site. When `end` returns, the server can be reached.

    Attributes:
        sites: the kinds of site that it can strike.
        seconds: the time between `begin` and `end`.
        is_silent: whether connections are lost without a sign, so that only a timeout can reveal it.
        spares_connections: whether it only keeps new connections out. It then lasts until the moment ends it.
        room: how many more connections a full server admits.
        old_routes: the routes to the addresses that the host name no longer stands for.
        premature_routes: the routes to addresses that DNS announces while the old server is healthy.
        is_harmless: whether callers must not notice it at all.
    """

    sites = ROUTED
    seconds = 0.0
    is_harmless = is_silent = spares_connections = False
    room = 0
    old_routes = premature_routes = ()

    def __init__(self, site):
        self.site = site

    def prepare(self):
        """Change the site before the processes start."""

    def begin(self):
        raise NotImplementedError

    def end(self):
        """Most faults leave only their damage behind."""


class Reset(Fault):
    def begin(self):
        for route in self.site.routes:
            route.reset()


class Silence(Fault):
    """A firewall forgets all connections. New ones work."""

    is_silent = True

    def begin(self):
        for route in self.site.routes:
            route.lose()


class Restart(Fault):
    seconds = 1.5

    def begin(self):
        self.site.kill()

    def end(self):
        self.site.start_again()


class Stall(Fault):
    seconds = 4.0

    def begin(self):
        self.site.pause()

    def end(self):
        self.site.resume()


class SentinelFailover(Fault):
    """The primary dies. The fault ends when all servers agree on its successor."""

    sites = ("sentinel",)

    def begin(self):
        replicate(self.site.primary)
        self.site.primary.kill()

    def end(self):
        eventually(self.site.has_agreed, 60, "the servers agree on a new primary")


class SilentSentinelFailover(SentinelFailover):
    """The primary stops answering for good."""

    is_silent = True

    def begin(self):
        replicate(self.site.primary)
        self.site.primary.pause()


class ClusterFailover(SentinelFailover):
    sites = ("cluster",)


class SilentClusterFailover(SilentSentinelFailover):
    sites = ("cluster",)


class PostgreSQLFailover(Fault):
    """The primary crashes, and its address passes to a synchronous standby."""

    sites = ("postgresql",)

    def prepare(self):
        self.site.add_standbys()

    def begin(self):
        self.site.kill()

    def end(self):
        self.site.promote()
        self.site.switch_over(self.site.routes)
        self.site.switch_over(self.site.watcher_routes)


class NameMoves(Fault):
    """The data and the host name move to another server. The old one ends its connections, and runs on."""

    sites = WITH_STANDBY

    def prepare(self):
        self.site.add_standbys()
        self.site.use_host_name()

    def begin(self):
        self.old_routes = self.site.move_name()
        for route in self.old_routes:
            self.leave(route)

    def leave(self, route):
        route.reset()


class NameLeavesDeadServer(NameMoves):
    def leave(self, route):
        route.shut()
        route.reset()


class NameLeavesSilentServer(NameMoves):
    is_silent = True

    def leave(self, route):
        route.vanish()


class ReplacedPassword(Fault):
    """Connections that have logged in stay. In the end, the old password is valid again."""

    spares_connections = True

    def prepare(self):
        self.site.set_password("secret")

    def begin(self):
        self.site.set_password("another")

    def end(self):
        self.site.set_password("secret")


class Full(Fault):
    """The server itself has reached its limit of clients, and says so."""

    spares_connections = True

    def begin(self):
        self.site.limit_clients(self.room)

    def end(self):
        self.site.lift_limit()


class FullAndHangsUp(Fault):
    """As twemproxy does."""

    spares_connections = True

    def begin(self):
        for route in self.site.routes:
            route.limit(self.room, self.refuse)

    def end(self):
        for route in self.site.routes:
            route.lift_limit()

    def refuse(self, transport):
        transport.close()


class FullInOtherWords(FullAndHangsUp):
    """As a managed service does."""

    sites = REDIS

    def refuse(self, transport):
        transport.write(b"-ERR your plan allows no further connection\r\n")
        transport.close()


class FullAndKeepsWaiting(FullAndHangsUp):
    """As a server does whose connections stay in the backlog."""

    def refuse(self, transport):
        """The connection is served when the fault ends."""


class FullPooler(Fault):
    """PgBouncer accepts the login, and lets the first statement wait."""

    sites = ("postgresql",)
    spares_connections = True

    def prepare(self):
        self.site.add_pooler()

    def begin(self):
        self.site.fill_pool()

    def end(self):
        self.site.empty_pool()


class HarmlessEvent(Fault):
    """The server stays healthy and reachable. The change lasts until the end of the trial.

    Attributes:
        moments: the moments at which it can matter; by default those that open an additional connection.
    """

    is_harmless = True
    moments = ("burst", "holds", "waits")


class OneFailedConnect(HarmlessEvent):
    """A load balancer closes one new connection during the handshake."""

    def prepare(self):
        self.site.set_password("secret")  # without a handshake, the close would lose a request instead

    def begin(self):
        for route in self.site.routes:
            route.hang_ups = 1


class NamePointsToReplica(HarmlessEvent):
    """DNS is changed ahead of a planned switchover."""

    sites = WITH_STANDBY
    addresses = (NEW_ADDRESS,)

    def prepare(self):
        self.site.add_standbys()
        self.site.use_host_name()
        self.premature_routes = self.site.route_to_standbys()

    def begin(self):
        self.site.host_name.point_to(*self.addresses)


class NamePointsToOtherPrimary(NamePointsToReplica):
    """The new server accepts writes, while the watcher stays on the old one."""

    sites = REDIS  # database drivers resolve the name for each connection; docs/sql.md forbids two primaries

    def begin(self):
        self.site.promote()
        super().begin()


class NameGainsAddress(NamePointsToReplica):
    addresses = (NEW_ADDRESS, OLD_ADDRESS)


class SlowNameServer(HarmlessEvent):
    def prepare(self):
        self.site.use_host_name()

    def begin(self):
        self.site.host_name.point_to(OLD_ADDRESS, delay=5)


class IdleClose(HarmlessEvent):
    """The server's idle timeout closes the connections."""

    moments = ("quiet", "holds", "releases")

    def begin(self):
        for route in self.site.routes:
            route.close_connections()


class IdleCloseWithSlowNameServer(SlowNameServer, IdleClose):
    sites = REDIS  # database drivers cache no address
    moments = ("quiet", "releases")

    def begin(self):
        SlowNameServer.begin(self)
        IdleClose.begin(self)


FAULTS = {
    "reset": Reset,
    "silence": Silence,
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
    "full": Full,
    "full_other_words": FullInOtherWords,
    "full_hangs_up": FullAndHangsUp,
    "full_keeps_waiting": FullAndKeepsWaiting,
    "full_pooler": FullPooler,
    "harmless_failed_connect": OneFailedConnect,
    "harmless_dns_to_replica": NamePointsToReplica,
    "harmless_dns_to_primary": NamePointsToOtherPrimary,
    "harmless_dns_gains_address": NameGainsAddress,
    "harmless_slow_dns": SlowNameServer,
    "harmless_idle_close": IdleClose,
    "harmless_idle_close_slow_dns": IdleCloseWithSlowNameServer,
}
