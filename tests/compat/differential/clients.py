"""The ways to create a client, and its options for timeouts and retries."""

import inspect
from importlib import import_module

from tests.compat.differential.servers import SERVICE, Cluster, FixedAddress, WithSentinel

CLIENTS = {
    "constructor": FixedAddress,
    "from_url": FixedAddress,
    "pool": FixedAddress,
    "blocking_pool": FixedAddress,
    "sentinel": WithSentinel,
    "cluster": Cluster,
}
OPTIONS = (
    "defaults",
    "socket_timeout",
    "no_timeout",
    "connect_timeout",
    "retry",
    "no_retry",
    "retry_on_timeout",
    "retry_on_error",
    "retry_on_os_error",
    "retry_on_read_only",
)


def options_for(harness, case):
    errors = import_module(f"{case.library}.exceptions")
    backoff = import_module(f"{case.library}.backoff").ExponentialBackoff()
    with_timeout = {"socket_timeout": case.timeout}
    with_retries = {**with_timeout, "retry": harness.retry(backoff, 3)}
    return {
        "defaults": {},
        "socket_timeout": with_timeout,
        "no_timeout": {"socket_timeout": None},
        "connect_timeout": {"socket_connect_timeout": case.timeout},
        "retry": with_retries,
        "no_retry": {**with_timeout, "retry": harness.retry(backoff, 0)},
        "retry_on_timeout": {**with_timeout, "retry_on_timeout": True},
        "retry_on_error": {**with_timeout, "retry_on_error": [errors.ConnectionError, errors.TimeoutError]},
        "retry_on_os_error": {**with_retries, "retry_on_error": [errors.ConnectionError, OSError]},
        "retry_on_read_only": {**with_retries, "retry_on_error": [errors.ReadOnlyError]},
    }[case.options]


def _cluster_class(harness, case):
    return getattr(harness.module, f"{case.library.title()}Cluster")


def connect(harness, case, servers):
    options = options_for(harness, case)
    address = {"host": servers.proxy.host, "port": servers.proxy.port}
    if case.client == "constructor":
        return harness.client_class(**address, **options)
    if case.client == "from_url":
        return harness.client_class.from_url(servers.proxy.url, **options)
    if case.client == "sentinel":
        sentinel = harness.module.Sentinel([(servers.sentinel.host, servers.sentinel.port)])
        harness.close_later(*sentinel.sentinels)
        return sentinel.master_for(SERVICE, **options)
    if case.client == "cluster":
        proxies = {port: (proxy.host, proxy.port) for port, proxy in servers.proxies.items()}
        seeds = [harness.module.cluster.ClusterNode(*each) for each in proxies.values()]
        cluster_class = _cluster_class(harness, case)
        # By default, redis-py 8.2 reads the slots at most once a second. Since `before_each_retry` skips the
        # backoffs, the machine's speed would decide whether a retry finds the new primary.
        if "topology_refresh_min_interval" in inspect.signature(cluster_class.__init__).parameters:
            options["topology_refresh_min_interval"] = 0
        return cluster_class(
            startup_nodes=seeds,
            address_remap=lambda found: proxies.get(found[1], found),
            **options,
        )

    kind = harness.module.ConnectionPool if case.client == "pool" else harness.module.BlockingConnectionPool
    return harness.client_class(connection_pool=kind(max_connections=4, **address, **options))


def has_timeout(harness, client):
    pool = getattr(client, "connection_pool", None)
    settings = (pool or client.nodes_manager).connection_kwargs
    default = (
        inspect.signature(harness.module.connection.AbstractConnection).parameters["socket_timeout"].default
    )
    return settings.get("socket_timeout", default) is not None


def replace_defaults(harness, case, servers, patch):
    """Patch the library's defaults: use the case's timeout, and the address of a test server."""
    connections = harness.module.connection
    for kind in (harness.client_class, connections.AbstractConnection, _cluster_class(harness, case)):
        _replace_default(patch, kind, "socket_timeout", case.timeout)
    _replace_default(patch, connections.Connection, "host", servers.standby.host)
    _replace_default(patch, connections.Connection, "port", servers.standby.port)


def _replace_default(patch, kind, name, value):
    function = inspect.unwrap(kind.__init__)
    parameters = inspect.signature(function).parameters
    if name not in parameters or parameters[name].default is None:
        return
    if parameters[name].kind is inspect.Parameter.KEYWORD_ONLY:
        patch.setitem(function.__kwdefaults__, name, value)
    else:
        defaults = list(function.__defaults__)
        defaults[list(parameters).index(name) - function.__code__.co_argcount] = value
        patch.setattr(function, "__defaults__", tuple(defaults))


def before_each_retry(harness, case, patch, notify):
    """Call ``notify`` in place of each backoff, and when a cluster client reads the slots again."""

    def compute(backoff, failures):
        notify()
        return 0

    for kind in import_module(f"{case.library}.backoff").AbstractBackoff.__subclasses__():
        patch.setattr(kind, "compute", compute)

    manager = harness.module.cluster.NodesManager
    fetch_slot_map = manager.initialize

    def initialize(*arguments, **options):
        notify()
        return fetch_slot_map(*arguments, **options)

    patch.setattr(manager, "initialize", initialize)
