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


def options_for(side, case):
    errors = import_module(f"{case.library}.exceptions")
    backoff = import_module(f"{case.library}.backoff").ExponentialBackoff()
    limited = {"socket_timeout": case.timeout}
    retrying = {**limited, "retry": side.retry(backoff, 3)}
    return {
        "defaults": {},
        "socket_timeout": limited,
        "no_timeout": {"socket_timeout": None},
        "connect_timeout": {"socket_connect_timeout": case.timeout},
        "retry": retrying,
        "no_retry": {**limited, "retry": side.retry(backoff, 0)},
        "retry_on_timeout": {**limited, "retry_on_timeout": True},
        "retry_on_error": {**limited, "retry_on_error": [errors.ConnectionError, errors.TimeoutError]},
        "retry_on_os_error": {**retrying, "retry_on_error": [errors.ConnectionError, OSError]},
        "retry_on_read_only": {**retrying, "retry_on_error": [errors.ReadOnlyError]},
    }[case.options]


def _cluster_class(side, case):
    return getattr(side.module, f"{case.library.title()}Cluster")


def connect(side, case, servers):
    options = options_for(side, case)
    address = {"host": servers.proxy.host, "port": servers.proxy.port}
    if case.client == "constructor":
        return side.client_class(**address, **options)
    if case.client == "from_url":
        return side.client_class.from_url(servers.proxy.url, **options)
    if case.client == "sentinel":
        sentinel = side.module.Sentinel([(servers.sentinel.host, servers.sentinel.port)])
        side.keep(*sentinel.sentinels)
        return sentinel.master_for(SERVICE, **options)
    if case.client == "cluster":
        proxies = {port: (proxy.host, proxy.port) for port, proxy in servers.proxies.items()}
        seeds = [side.module.cluster.ClusterNode(*each) for each in proxies.values()]
        return _cluster_class(side, case)(
            startup_nodes=seeds,
            address_remap=lambda found: proxies.get(found[1], found),
            **options,
        )

    kind = side.module.ConnectionPool if case.client == "pool" else side.module.BlockingConnectionPool
    return side.client_class(connection_pool=kind(max_connections=4, **address, **options))


def has_timeout(side, client):
    pool = getattr(client, "connection_pool", None)
    settings = (pool or client.nodes_manager).connection_kwargs
    default = (
        inspect.signature(side.module.connection.AbstractConnection).parameters["socket_timeout"].default
    )
    return settings.get("socket_timeout", default) is not None


def replace_defaults(side, case, servers, patch):
    """Make the library's default timeout that of the case, and its default address one of the test."""
    connections = side.module.connection
    for kind in (side.client_class, connections.AbstractConnection, _cluster_class(side, case)):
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


def before_each_retry(side, case, patch, notify):
    """Call ``notify`` in place of each backoff, and when a cluster client reads the slots again."""

    def compute(backoff, failures):
        notify()
        return 0

    for kind in import_module(f"{case.library}.backoff").AbstractBackoff.__subclasses__():
        patch.setattr(kind, "compute", compute)

    manager = side.module.cluster.NodesManager
    read_slots = manager.initialize

    def initialize(*arguments, **options):
        notify()
        return read_slots(*arguments, **options)

    patch.setattr(manager, "initialize", initialize)
