"""The servers of a case, and how its two processes reach them.

A deployment has ``urls`` for the process under test, which lead through its ``routes``, and ``watcher_urls``,
which no network fault affects. Every confirmed write survives its restarts and failovers, so the guarantees
allow no second holder.
"""

import os
import signal
from contextlib import ExitStack, closing, suppress

import redis

from redbolt.local import LocalCluster, LocalNodes, LocalSentinels
from tests.support import databases
from tests.support.clients import eventually, raw
from tests.system.recovery.host_name import NAME, HostName
from tests.system.recovery.route import Route

OLD_ADDRESS, NEW_ADDRESS = "127.0.0.2", "127.0.0.3"
DOWN_AFTER = 2  # seconds until a silent primary is replaced; less would let a busy machine cause failovers
POOL_SIZE = 5


def client_of(node):
    return redis.Redis(node.host, node.port, single_connection_client=True, decode_responses=True)


def wait_for_replica(primary):
    """Wait until the replica has received all writes."""
    with client_of(primary) as client:
        client.set("{shop}:replicated", 1)
        eventually(lambda: client.wait(1, 1000), 30, "the replica has caught up")


class Deployment(ExitStack):
    """A context manager that stops what ``start()`` has started.

    Attributes:
        node_timeout: the default timeout of a request.
        environment: what the process under test needs in its environment.
    """

    node_timeout = 1.0

    def __init__(self, folder):
        super().__init__()
        self.folder = folder
        self.routes = []
        self.environment = {}


class RoutedDeployment(Deployment):
    """Servers at fixed addresses. A subclass starts them, and knows their URLs."""

    host = OLD_ADDRESS

    def start(self):
        self.servers = self.start_servers()
        self.routes = [self.enter_context(Route(server.port, OLD_ADDRESS)) for server in self.servers]
        self.watcher_routes = [self.enter_context(Route(server.port)) for server in self.servers]

    @property
    def urls(self):
        return [self.url.format(f"{self.credentials}{self.host}:{route.port}") for route in self.routes]

    @property
    def watcher_urls(self):
        return [
            self.url.format(f"{self.watcher_credentials}{route.host}:{route.port}")
            for route in self.watcher_routes
        ]

    def add_standbys(self):
        self.standbys = self.start_standbys()

    def use_host_name(self):
        self.host, self.host_name = NAME, HostName(self.folder, OLD_ADDRESS)
        self.environment = self.host_name.environment

    def switch_over(self, routes):
        """Redirect these routes to the standby servers."""
        for route, standby in zip(routes, self.standbys, strict=True):
            route.target = standby.port
            route.reset()

    def route_to_standbys(self):
        """Return new routes to the standbys, on the same ports of the new address."""
        pairs = zip(self.routes, self.standbys, strict=True)
        return [self.enter_context(Route(new.port, NEW_ADDRESS, route.port)) for route, new in pairs]

    def move_name(self):
        """Promote the standbys, and point the host name to them. Returns the routes to the old servers."""
        old, self.routes = self.routes, self.route_to_standbys()
        self.promote()
        self.switch_over(self.watcher_routes)
        self.host_name.point_to(NEW_ADDRESS)
        return old


class Redis(RoutedDeployment):
    url, credentials, watcher_credentials = "redis://{}", "", ""
    count = 1

    def start_servers(self):
        config = ("--repl-diskless-sync-delay", "0")
        return list(self.enter_context(LocalNodes(self.count, aof=True, config=config)))

    def start_standbys(self):
        standbys = list(self.enter_context(LocalNodes(self.count)))
        for standby, server in zip(standbys, self.servers, strict=True):
            raw(standby, "REPLICAOF", server.host, server.port)
        for server in self.servers:
            wait_for_replica(server)
        return standbys

    def promote(self):
        for standby, server in zip(self.standbys, self.servers, strict=True):
            wait_for_replica(server)
            raw(standby, "REPLICAOF", "NO", "ONE")

    def kill(self):
        for server in self.servers:
            server.kill()

    def restart(self):
        for server in self.servers:
            server.start(empty=False)

    def pause(self):
        for server in self.servers:
            server.pause()

    def resume(self):
        for server in self.servers:
            server.resume()

    def set_password(self, password):
        self.credentials = "shop:secret@"
        for server in self.servers:
            raw(server, "ACL", "SETUSER", "shop", "on", "resetpass", f">{password}", "~*", "&*", "+@all")

    def limit_clients(self, free_slots):
        self._admins = [self.enter_context(client_of(server)) for server in self.servers]
        for admin in self._admins:
            admin.config_set("maxclients", admin.info("clients")["connected_clients"] + free_slots)

    def lift_limit(self):
        for admin in self._admins:
            admin.config_set("maxclients", 1000)


class Quorum(Redis):
    """Three independent servers. Each fault affects all of them."""

    count = 3


class Sentinel(Deployment):
    node_timeout = 3.0

    def start(self):
        self._group = self.enter_context(LocalSentinels(sentinels=3, replicas=1, down_after=DOWN_AFTER))
        self.primary, self._replica = self._group.servers
        self.urls = self.watcher_urls = [self._group.url]

    def is_failover_complete(self):
        query = ("SENTINEL", "GET-MASTER-ADDR-BY-NAME", self._group.name)
        return all(int(raw(server, *query)[1]) == self._replica.port for server in self._group.sentinels)


class Cluster(Deployment):
    """All names have the hash tag ``{shop}``, so one primary has all locks."""

    node_timeout = 3.0

    def start(self):
        self._nodes = self.enter_context(LocalCluster(node_timeout=DOWN_AFTER))
        self._slot = raw(self._nodes[0], "CLUSTER", "KEYSLOT", "{shop}")
        self.primary = next(node for node in self._nodes if node.port == self._owner(self._nodes[0]))
        self.urls = self.watcher_urls = [self._nodes.url]

    def _owner(self, node):
        """The port of the locks' primary, as far as this node knows."""
        slots = raw(node, "CLUSTER", "SLOTS")
        return next(owner[1] for first, last, owner, *_ in slots if first <= self._slot <= last)

    def is_failover_complete(self):
        return all(
            self._owner(node) != self.primary.port and b"cluster_state:ok" in raw(node, "CLUSTER", "INFO")
            for node in self._nodes
            if node is not self.primary
        )


class Database(RoutedDeployment):
    credentials = "shop:secret@"
    node_timeout = 3.0

    def kill(self):
        self.server.crash()

    def restart(self):
        self.server.start()

    def pause(self):
        self._paused = self.processes()
        self.callback(self.resume)
        self._signal(signal.SIGSTOP)

    def processes(self):
        return [self.server.process.pid]

    def resume(self):
        self._signal(signal.SIGCONT)
        self._paused = []

    def _signal(self, number):
        for pid in self._paused:
            with suppress(ProcessLookupError):
                os.kill(pid, number)


class PostgreSQL(Database):
    url, watcher_credentials = "postgresql://{}/shop", "admin@"

    def start_servers(self):
        self.server = self.enter_context(databases.PostgreSQL())
        return [self.server]

    def processes(self):
        return [
            *super().processes(),
            *(pid for (pid,) in self.server.admin("SELECT pid FROM pg_stat_activity")),
        ]

    def start_standbys(self):
        standby = self.enter_context(databases.Standby(self.server))
        standby.become_synchronous()
        return [standby]

    def promote(self):
        assert self.standbys[0].admin("SELECT pg_promote()") == [(True,)]
        if self.server.process.poll() is None:  # the old primary must not wait for its former standby
            self.server.configure("synchronous_standby_names", "")

    def set_password(self, password):
        self.server.admin(f"ALTER USER shop PASSWORD '{password}'")

    def limit_clients(self, free_slots):
        self.server.admin(f"ALTER USER shop CONNECTION LIMIT {len(self.server.sessions()) + free_slots}")

    def lift_limit(self):
        self.server.admin("ALTER USER shop CONNECTION LIMIT -1")

    def add_pooler(self):
        """Put PgBouncer in session mode, its default, between the route and the server."""
        pool = f"[databases]\nshop = host=db pool_mode=session pool_size={POOL_SIZE}\n"
        self._pooler = self.enter_context(databases.PgBouncer(self.server, pool))
        self.routes[0].target = self._pooler.port

    def fill_pool(self):
        self._others = self.enter_context(ExitStack())
        for _ in range(POOL_SIZE - len(self.routes[0].working)):
            self._others.enter_context(closing(self._pooler.connect(autocommit=True))).execute("SELECT 1")

    def empty_pool(self):
        self._others.close()


class MariaDB(Database):
    url, watcher_credentials = "mysql://{}/shop", "watcher:secret@"

    def start_servers(self):
        self.server = self.enter_context(databases.MariaDB())
        self.server.admin("CREATE USER watcher IDENTIFIED BY 'secret'")
        self.server.admin("GRANT ALL ON shop.* TO watcher")
        return [self.server]

    def set_password(self, password):
        self.server.admin(f"ALTER USER shop IDENTIFIED BY '{password}'")

    def limit_clients(self, free_slots):
        limit = len(self.server.sessions()) + free_slots
        # 0 is unlimited; -1 is none.
        self.server.admin(f"ALTER USER shop WITH MAX_USER_CONNECTIONS {limit or -1}")

    def lift_limit(self):
        self.server.admin("ALTER USER shop WITH MAX_USER_CONNECTIONS 1000")


DEPLOYMENTS = {
    "redis": Redis,
    "quorum": Quorum,
    "sentinel": Sentinel,
    "cluster": Cluster,
    "postgresql": PostgreSQL,
    "mariadb": MariaDB,
}
