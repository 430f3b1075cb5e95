"""A primary and a standby behind proxies: at a fixed address, named by a sentinel, or as a cluster."""

from contextlib import ExitStack, contextmanager

from redbolt.local import LocalCluster, LocalNodes, LocalSentinels
from tests.compat.proxies import BlackholeProxy
from tests.support.clients import Client, eventually
from tests.support.resp import OK

SERVICE = "main"
NODE_TIMEOUT = 3600  # seconds until a server counts as down, so that only the test starts a failover
CONFIG = ("--repl-diskless-sync", "no", "--hz", "100", "--appendonly", "no")


def execute(node, *arguments):
    with Client(node) as client:
        return client.ask(*arguments)


def execute_ok(node, *arguments):
    reply = execute(node, *arguments)
    assert reply == OK, reply


class FixedAddress:
    """A failover moves the address to the standby, as hosted services do."""

    def __init__(self, stack):
        self.primary, self.standby = stack.enter_context(LocalNodes(2, aof=True, config=CONFIG))

    @property
    def proxy(self):
        return self.proxies[self.primary.port]

    @contextmanager
    def new_addresses(self):
        """Start new proxies, so that no cached state or pending work of an earlier run applies."""
        with ExitStack() as stack:
            nodes = self.primary, self.standby
            self.proxies = {node.port: stack.enter_context(BlackholeProxy(node)) for node in nodes}
            execute_ok(self.primary, "FLUSHALL")
            self.announce()
            yield

    def announce(self):
        """Tell clients where the primary is. A fixed address needs nothing."""

    def is_ready(self):
        return execute(self.primary, "DBSIZE").startswith(b":")

    def fail_over(self):
        proxy = self.proxy
        self.promote()
        self.proxies[self.primary.port] = proxy
        proxy.redirect(self.primary)
        proxy.clear_faults()

    def promote(self):
        execute_ok(self.standby, "REPLICAOF", self.primary.host, self.primary.port)
        self.wait_for_standby()
        execute_ok(self.standby, "REPLICAOF", "NO", "ONE")
        self.primary, self.standby = self.standby, self.primary

    def wait_for_standby(self):
        eventually(lambda: b"master_link_status:up" in execute(self.standby, "INFO", "replication"), 20)
        with Client(self.primary) as client:
            client.ask("INCR", "replicated")
            eventually(lambda: client.ask("WAIT", 1, 50) == b":1\r\n", 20)


class WithSentinel(FixedAddress):
    def __init__(self, stack):
        super().__init__(stack)
        [self.sentinel] = stack.enter_context(LocalSentinels(1, 0, name=SERVICE)).sentinels

    def announce(self):
        execute_ok(self.sentinel, "SENTINEL", "REMOVE", SERVICE)
        execute_ok(self.sentinel, "SENTINEL", "MONITOR", SERVICE, self.proxy.host, self.proxy.port, 2)

    def fail_over(self):
        self.promote()
        self.announce()


class Cluster(FixedAddress):
    def __init__(self, stack):
        cluster = LocalCluster(1, 1, node_timeout=NODE_TIMEOUT, config=CONFIG)
        cluster._aof = True  # lets a server keep its files over a restart
        self.primary, self.standby = stack.enter_context(cluster)
        self.wait_for_standby()
        listed = b":%d\r\n" % self.standby.port  # a client knows only the servers in CLUSTER SLOTS
        eventually(lambda: listed in execute(self.primary, "CLUSTER", "SLOTS"), 20)

    def is_ready(self):
        return b"cluster_state:ok" in execute(self.primary, "CLUSTER", "INFO")

    def fail_over(self):
        self.wait_for_standby()
        execute_ok(self.standby, "CLUSTER", "FAILOVER", "TAKEOVER")
        self.primary, self.standby = self.standby, self.primary
        eventually(self.is_ready, 20)
        self.wait_for_standby()
