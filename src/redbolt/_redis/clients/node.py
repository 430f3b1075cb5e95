"""The address and credentials of one server: an immutable, hashable `Node`."""

from __future__ import annotations

import functools
import math
import re
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from itertools import chain
from typing import Any

from redbolt._base.connected import Connected
from redbolt._base.log import warn_once
from redbolt._base.system import WINDOWS
from redbolt._redis.clients.client_types import (
    GlideConfiguration,
    RedisClient,
    describe_unsupported,
    has_client_settings,
    has_one_connection,
    is_cluster,
    unwrap_client,
)
from redbolt._redis.clients.dialer import Dialer
from redbolt._redis.clients.discovery import Discovery
from redbolt._redis.clients.host_lists import identity_of
from redbolt._redis.clients.key_names import PLAIN_KEY_FORM, KeyForm, is_for_asyncio, is_unmodified_client
from redbolt._redis.clients.server_identity import Servers, record_aliases, record_successor, servers_of
from redbolt._redis.clients.settings import settings_of_client, settings_of_url
from redbolt._redis.clients.url_typos import parse_or_explain
from redbolt._redis.clients.urls import as_server_list
lazy from redbolt._redis.clients.cluster import cluster_of_client

__all__ = ["Node", "NodeLike"]

type NodeLike = str | Node | RedisClient | GlideConfiguration | Connected
"""A URL, a `Node`, the result of `connect`, or a sync or asyncio ``redis.Redis`` or ``valkey.Valkey``."""

# Read the uptime with a script, because the full INFO reply is long.
_UPTIME_SCRIPT = b"return tonumber(string.match(redis.call('INFO','server'),'uptime_in_seconds:(-?%d+)'))"
# Old servers echo the arguments of an unknown command in the error, which for AUTH and HELLO include the
# password. This pattern matches such errors.
_ECHOED_PASSWORD_PATTERN = r"(?i:(unknown command\W+(?:AUTH|HELLO)\b\W?).*)"


@dataclass(frozen=True, slots=True)
class Node:
    """The address, credentials and connection settings of one Redis or Valkey server.

    Args:
        host: name or numeric address. Default ``"localhost"``.
        port: TCP port. Default 6379.
        path: path of a unix socket. It replaces host and port; giving both logs a warning. Default None.
        db: database number. Default 0.
        username: ACL user, or None for the default user.
        password: password of the user, or None.
        socket_timeout: seconds to wait for a reply if the lock has no ``node_timeout``. Default None: the
            default of the lock. Ignored in comparisons.
        client_name: name of the connections in ``CLIENT LIST``, if the server permits a name. Default None.
        protocol: 3 for RESP3 if the server supports it, 2 or None (the default) for RESP2. Locks work the
            same with both.
        connect_timeout: the connection timeout in seconds. It applies only if it is shorter than the lock's
            reply timeout. Default None: the reply timeout also applies to connecting.
        dialer: creates connections with a client's own connection class. `from_client` and `from_url` set
            it. Default None. A dialer needs the pure engine, unless it is only for TLS.
        restart_grace: seconds after startup during which the server can refuse a lock, but not grant one; see
            `Lock`. Default None: no such period.
        library: "valkey" if the node was created from a valkey-py client. Default "redis". Ignored in
            comparisons.
        key_form: how the original client rewrites and encodes key names. Default: keys are sent
            unchanged. Ignored in comparisons.
        discovery: finds the server, if its address can change; ``host`` is then only a label. `from_client`
            and `from_url` set it. Default None.

    Raises:
        ValueError, TypeError: an argument has an invalid value or type.
    """

    host: str = "localhost"
    port: int = 6379
    path: str | None = None
    db: int = 0
    username: str | None = None
    password: str | None = field(default=None, repr=False)
    socket_timeout: float | None = field(default=None, compare=False)
    client_name: str | None = None
    protocol: int | None = None
    connect_timeout: float | None = None
    dialer: Dialer | None = field(default=None, repr=False)
    restart_grace: float | None = None
    library: str = field(default="redis", compare=False, repr=False)
    key_form: KeyForm = field(default=PLAIN_KEY_FORM, compare=False, repr=False)
    discovery: Discovery | None = field(default=None, repr=False)

    def __post_init__(self) -> None:
        self._check_strings()
        self._check_integers()
        self._check_connection()
        self._check_durations()

    def _check_strings(self) -> None:
        for name in ("host", "path", "username", "password", "client_name"):
            value = getattr(self, name)
            if value is not None and not isinstance(value, str):
                raise TypeError(f"{name} must be a str, not {type(value).__name__}")

    def _check_integers(self) -> None:
        for name, minimum, maximum in (("port", 1, 65535), ("db", 0, 2**31 - 1)):
            value = getattr(self, name)
            if isinstance(value, bool) or not isinstance(value, int):
                raise TypeError(f"{name} must be an int, not {type(value).__name__}")
            if not minimum <= value <= maximum:
                raise ValueError(f"{name} must be from {minimum} to {maximum}, not {value}")

    def _check_connection(self) -> None:
        if self.path is None and not self.host:
            raise ValueError("a server address needs a host or the path of a unix socket")
        if self.path is None and self.dialer is None and "://" in self.host:
            raise ValueError("host must be a name or a numeric address: for a URL, use Node.from_url(url)")
        if self.path is not None and WINDOWS:
            raise ValueError("unix sockets do not work on Windows: give a host and a port")
        if self.path is not None and not 0 < len(self.path.encode()) <= 107:
            raise ValueError("the path of a unix socket must be from 1 to 107 bytes long")
        if self.path is not None and (self.host not in ("", "localhost") or self.port != 6379):
            warn_once("a Node with a unix socket path ignores its host and port: pass one or the other")

        protocol = self.protocol
        if protocol is not None and (isinstance(protocol, bool) or protocol not in (2, 3)):
            raise ValueError(f"protocol must be 2, 3 or None, not {protocol!r}")
        if self.dialer is not None and not isinstance(self.dialer, Dialer):
            raise TypeError(f"dialer must come from Node.from_client; got {type(self.dialer).__name__}")

    def _check_durations(self) -> None:
        for name in ("socket_timeout", "connect_timeout", "restart_grace"):
            timeout = getattr(self, name)
            if timeout is None:
                continue
            if isinstance(timeout, bool) or not isinstance(timeout, (int, float)):
                raise TypeError(f"{name} must be a number of seconds, not {type(timeout).__name__}")
            if not (timeout > 0 and math.isfinite(timeout)):
                raise ValueError(f"{name} must be a number of seconds above 0, not {timeout!r}")

    def __repr__(self) -> str:
        dialer = "" if self.dialer is None else f" by {self.dialer.name}"
        return f"<Node {self.address} db={self.db}{dialer}>"

    @property
    def address(self) -> str:
        """The server's address for messages: ``host:port`` or ``unix:path``, without credentials."""
        if self.discovery is not None:
            return self.discovery.label
        if self.path is not None:
            return f"unix:{self.path}"
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def identity(self) -> tuple[str, int]:
        """A key that is equal for nodes with the same server address. No network lookup is made."""
        if self.discovery is not None:
            return self.discovery.identity
        if self.path is not None:
            return self.path, 0
        return identity_of(self.host, self.port)

    def handshake(
        self, hello: bool = True, name: bool = True, push: bool = False, tracking: bool = False
    ) -> tuple[tuple[bytes, ...], ...]:
        """Return the commands that a new connection sends first.

        Args:
            hello: False omits the ``HELLO`` of protocol 3, for a server that does not support it. Default
                True.
            name: False omits the connection name, for a server that does not permit one. Default True.
            push: True for a connection that receives notifications: it sends ``HELLO 3`` with any
                ``protocol``. Default False.
            tracking: True adds ``CLIENT TRACKING`` at the end. Default False.
        """
        enable_tracking = ((b"CLIENT", b"TRACKING", b"ON", b"NOLOOP"),) if tracking else ()
        uptime = ((b"EVAL", _UPTIME_SCRIPT, b"0"),) if self.restart_grace is not None else ()
        if self.dialer is not None:
            return ((b"HELLO", b"3"), *uptime, *enable_tracking) if push else uptime
        commands: list[tuple[bytes, ...]] = []
        auth: tuple[bytes, ...] = ()
        if self.password is not None or self.username is not None:
            user = () if self.username is None else (self.username.encode(),)
            auth = (b"AUTH", *user, (self.password or "").encode())
        if push or (self.protocol == 3 and hello):
            if len(auth) == 2:
                auth = (b"AUTH", b"default", auth[1])
            auth = (b"HELLO", b"3", *auth)
        if auth:
            commands.append(auth)
        if self.db:
            commands.append((b"SELECT", b"%d" % self.db))
        commands += uptime
        if self.client_name and name:
            commands.append((b"CLIENT", b"SETNAME", self.client_name.encode()))
        return (*commands, *enable_tracking)

    def scrubbed(self, text: str) -> str:
        """Mask the node's passwords in a server message, because some servers echo them."""
        text = re.sub(_ECHOED_PASSWORD_PATTERN, r"\1", text, flags=re.DOTALL)
        secrets = [] if self.dialer is None else self.dialer.secrets()
        # Mask the username if there is no password, because it is then often a token: redis://TOKEN@host.
        for secret in (self.password or self.username, *secrets):
            if secret:
                text = text.replace(secret, "***")
        return text

    @classmethod
    def from_url(cls, url: str) -> Node:
        """Parse a URL: ``redis://[[user]:password@]host[:port][/db]``, the same with ``rediss://`` (TLS),
        ``unix://[[user]:password@]/path[?db=n]``; ``sentinel://[[user]:password@]host[:port],.../name`` for
        the primary of the named Sentinel service; or ``cluster://[[user]:password@]host[:port],...``.

        ``valkey://`` and ``valkeys://`` work too, and so do ``redis+sentinel://``, ``redis-sentinel://`` and
        ``?sentinelMasterId=name``. An empty host raises ``ValueError``. A password never appears in an
        error message or a log.

        Where a class takes several servers, as ``RedLock`` does, you may also pass one string that lists
        their URLs, separated by commas, semicolons or whitespace.

        With TLS, the server's certificate must name the host. These are the options:

        - ``ssl_ca_certs``, ``ssl_ca_path``, ``ssl_ca_data``: certificate authorities (CAs) to trust in
          addition to the system's.
        - ``ssl_certfile``, ``ssl_keyfile``, ``ssl_password``: the client's own certificate.
        - ``ssl_cert_reqs``, ``ssl_check_hostname``: ``none`` or ``False`` turn the checks off; Celery's
          spelling ``CERT_REQUIRED`` works too.
        - ``ssl_min_version``, ``ssl_ciphers``: the permitted versions and ciphers; by default TLS 1.2 and
          later, with Python's ciphers.
        - ``ssl_exclude_verify_flags``, ``ssl_include_verify_flags``: names of ``ssl.VerifyFlags``, separated
          by commas.

        Both engines trust the CAs that Python trusts, including ``SSL_CERT_FILE`` and ``SSL_CERT_DIR``. An
        invalid or expired certificate, a missing file, or a port without TLS makes the lock raise
        ``SetupError``. Each reconnect needs the files, and uses a replaced one, so give absolute paths.

        The native engine uses Python's OpenSSL. If Python does not expose that library, as in uv's Python
        builds, the engine uses the system's OpenSSL 3 (Debian: ``libssl3``; macOS: Homebrew's ``openssl@3``).
        If that is missing too, or the engine was compiled without OpenSSL's headers (Debian: ``libssl-dev``),
        TLS locks use the pure engine, and ``redbolt.engine(lock)`` says why.

        A trusted CA may be an intermediate one, and ``VERIFY_X509_STRICT`` applies: it
        refuses, for example, a CA made by a plain ``openssl req -x509``, which has no key usage. If you
        cannot replace such a certificate, add ``ssl_exclude_verify_flags=VERIFY_X509_STRICT`` to the URL. All
        other checks remain.

        Args:
            url: the address. The query may contain ``client_name``, ``protocol``, ``socket_timeout`` and
                ``socket_connect_timeout`` (seconds), and with TLS the ``ssl_...`` options of redis-py. Other
                options of redis-py are ignored if they do not affect which server is used. A setting that is
                given twice with different values, as in ``/1?db=2``, logs a warning.

        Raises:
            ValueError: the URL has another scheme, or an option that a lock cannot support.
            TypeError: ``url`` is not a str.
        """
        if not isinstance(url, str):
            raise TypeError(f"url must be a str, not {type(url).__name__}")
        return cls(**parse_or_explain(settings_of_url, url))

    @classmethod
    def from_client(cls, client: Any) -> Node:
        """Create a node from a client's settings. The client and its pool are not used for connections.

        The client can be a sync or asyncio ``Redis`` (also when managed by Sentinel) or ``RedisCluster`` from
        redis-py or valkey-py. You can also pass a valkey-glide client configuration. A wrapper that only
        forwards commands is treated as the client that it wraps.

        If plain connections do not support the settings (TLS, a custom connection class, a credential
        provider), the node stores them in ``dialer``.

        A custom connection class, a credential provider, a ``redis_connect_func``, OCSP, or a verify flag
        other than ``VERIFY_X509_STRICT`` and ``VERIFY_X509_PARTIAL_CHAIN`` needs the pure engine, so
        ``engine="native"`` raises ``ValueError``. The client's connection class then connects in a background
        thread.

        With a valkey-py client, you can also catch redbolt's errors by valkey-py's exception classes.

        If you pass a wrapper, its underlying client must be set before you create the lock. A wrapper with
        its own ``set``, ``get``, ``evalsha`` or ``execute_command`` raises ``TypeError``, since it may change
        keys.

        If the client would use a different key than redbolt, creating the lock raises ``ValueError``. What to
        pass depends on the client:

        - If the client prepends ``shop:`` to each key, give the lock ``prefix="shop:"``, and write the keys
          of a transaction in full.
        - If the client prepends ``shop:`` only to keys that lack it, do the same, or begin the name with
          ``shop:`` instead of passing a prefix.
        - If the client's encoding produces different bytes than UTF-8, pass the name as bytes. In a
          transaction, do the same for the keys, the name in a ``Field`` or a ``Member``, and the keys in
          ``tx.run``.

        Values are not checked, nor are the other arguments of ``tx.run``, such as the field of an ``HSET``.
        Pass them as bytes if the client has another encoding. In a transaction of a ``MultiLock``, each key
        must pass the check for the client of at least one of its locks.

        The ``address_remap`` of a ``RedisCluster`` and the ``min_other_sentinels`` of a ``Sentinel`` are
        honoured. A ``Sentinel`` with custom discovery, such as a subclass or ``force_master_ip``, is refused:
        pass a ``sentinel://`` URL instead.

        Each set of credentials, such as an IAM token or a credential provider object, gets its own
        connections, so share one provider among your clients. The three most recently used idle sets stay
        connected; the others disconnect after an idle minute, or sooner if there are more than 32. Each set
        of ``sentinel_kwargs`` also costs a thread and two connections per sentinel, without that limit.

        A streaming provider, such as that of redis-entraid, has to start renewing an asyncio client's tokens
        in that client's event loop. An asyncio lock does this automatically. Before you use a synchronous
        lock on such a client's node, call ``await client.ping()``. Otherwise the lock works and logs one
        warning, but the client's own connections get no new tokens.

        A valkey-glide client does not expose its settings, so pass its ``GlideClientConfiguration`` or
        ``GlideClusterClientConfiguration``. A lock handles each setting as follows:

        - ``addresses``, ``address_resolver``, ``credentials``, ``database_id``, ``client_name``,
          ``request_timeout``, ``connection_timeout``: honoured. A unix socket is used only if it is the first
          address; the other addresses and TLS are then ignored.
        - ``node_discovery_mode``: the lock uses the first address that is a primary, as reported by ``ROLE``,
          or else by ``INFO``. With ``DISCOVER_ALL`` it also follows a replica to its primary. If it finds no
          primary, and the first address does not report a role (as with a proxy), it uses that address.
        - ``use_tls``, ``use_insecure_tls``, ``client_cert_path``, ``client_key_path``: honoured. Without
          ``use_insecure_tls``, the server's certificate must name the host.
        - ``root_pem_cacerts``: the lock trusts these certificate authorities instead of the system's. If the
          setting is empty, it trusts the system's and logs one warning.
        - ``compression``: values are not decompressed. A transaction reads values as they are stored, and
          logs one warning.
        - ``iam_config``: raises ``ValueError``: use a redis-py client with a credential provider.
        - ``client_cert_pem``: raises ``ValueError``: give the certificate as a file.
        - all others, such as ``read_only``, ``read_from``, ``protocol``, caches and retries: ignored.

        Raises:
            TypeError: the client is of another kind, or a mock.
            ValueError: a setting is invalid; or an asyncio client has a setting that threads cannot use (a
                custom connection class, a connect function, credentials that only a coroutine returns).
        """
        return cls(**settings_of_client(unwrap_client(client) or client, Node))


def as_node(client: NodeLike, blocking: bool = False) -> Node:
    """Convert a URL, a client or a `Node` to a `Node`; see `Node.from_url` and `Node.from_client`.

    If ``blocking`` is true, the node is for a sync lock, so an asyncio client is an error.

    Raises:
        TypeError: ``client`` has another type, or is for asyncio although ``blocking`` is true.
        ValueError: the URL or a setting of the client is invalid.
    """
    if isinstance(client, Node):
        return client
    if isinstance(client, str):
        return node_of_url(client)
    client = unwrap_client(client) or client
    if has_client_settings(client):
        node = _node_of_client(client)
        if blocking and is_for_asyncio(client):
            raise TypeError(
                f"this lock is synchronous, but {type(client).__name__} is an asyncio client: use the class"
                " of the same name in redbolt.asyncio, or give a URL"
            )
        return node
    raise TypeError(describe_unsupported(client))


_SINGLE_CONNECTION_WARNING = (
    "redbolt opens its own connections, so select() and auth() on a single-connection client do not apply to"
    " the lock. The lock may therefore use a different database than the client's own locks: create the"
    " client with db= and its credentials"
)

# Cache parsed URLs: programs often create a new lock for each use, and parsing is a large part of that cost.
node_of_url = functools.lru_cache(maxsize=256)(Node.from_url)


def _node_of_client(client: Any) -> Node:
    pool: Any = getattr(client, "connection_pool", None)
    if pool is None and is_cluster(client):
        return _node_of_cluster(client)
    if pool is not None and has_one_connection(client):
        warn_once(_SINGLE_CONNECTION_WARNING)
    cached = getattr(pool, "_redbolt", None)
    if type(cached) is tuple:
        kind, connections, settings = cached[:3]
        node: Node = cached[3]
        if (
            kind is type(client)
            and connections is pool.connection_class
            and settings == pool.connection_kwargs
        ):
            return node
    node = Node.from_client(client)
    # Do not cache the node for a custom client class, which may rewrite keys differently on each call.
    if pool is None or not is_unmodified_client(client):
        return node
    # Cache the node on the pool. The settings refer to the pool, so a global cache would keep it alive.
    settings = dict(pool.connection_kwargs)
    # The Cython lock constructor detects changed settings by comparing this flat tuple's items by identity.
    flat = tuple(chain.from_iterable(settings.items()))
    pool._redbolt = type(client), pool.connection_class, settings, node, flat
    return node


def _node_of_cluster(client: Any) -> Node:
    found = cluster_of_client(client)
    if found is None:
        raise TypeError(describe_unsupported(client))
    source, seeds = found
    settings = seeds, source.connection_class, dict(source.connection_kwargs)
    cached: tuple[tuple[Any, ...], Node, set[Servers]] | None = getattr(client, "_redbolt", None)
    # Do not reuse the cached node if the client rewrites keys, because its key prefix may have changed.
    if cached is None or cached[0] != settings or cached[1].key_form.is_changed:
        node = Node.from_client(client)
        # redis-py replaces the seed addresses with discovered servers, but it is still the same cluster.
        earlier = cached[2] if cached is not None and cached[1].db == node.db else set()
        record_aliases(servers := servers_of([node]), earlier)
        # A seed list that is replaced as a whole was an endpoint, which may lead to another cluster later.
        if cached is not None and earlier and set(cached[0][0].addresses) & set(seeds.addresses):
            record_successor(servers, servers_of([cached[1]]))
        cached = client._redbolt = settings, node, earlier | {servers}
    return cached[1]


def as_nodes(clients: Iterable[NodeLike], blocking: bool = False) -> tuple[Node, ...]:
    """Convert each item with `as_node` and return the nodes in the given order. A string that lists
    several URLs counts as a sequence.

    Raises:
        TypeError: ``clients`` is not a sequence of nodes, but for example a single URL.
        ValueError: the sequence is empty, or the same server is given twice.
    """
    if isinstance(clients, str):
        clients = as_server_list(clients) or clients
    if isinstance(clients, (str, bytes, Node)) or has_client_settings(clients):
        raise TypeError(
            f"nodes must be a sequence of URLs, clients or Nodes, not one {type(clients).__name__}"
        )
    if not isinstance(clients, Iterable) and not hasattr(clients, "__getitem__"):
        raise TypeError(describe_unsupported(clients))
    nodes = tuple(as_node(client, blocking) for client in clients)
    if not nodes:
        raise ValueError("a lock needs at least one server")
    seen: dict[tuple[str, int], Node] = {}
    for node in nodes:
        if (duplicate := seen.get(node.identity)) is not None:
            raise ValueError(f"the same server is listed twice: {duplicate.address} and {node.address}")
        seen[node.identity] = node
    return nodes


def with_own_names(nodes: Iterable[Node]) -> tuple[Node, ...]:
    """Return the nodes whose clients rewrite keys or use an encoding other than UTF-8; see `check_key`."""
    return tuple([node for node in nodes if node.key_form.is_changed or node.key_form.encoding != "utf-8"])


def check_key(nodes: Iterable[Node], name: str | bytes, key: bytes) -> None:
    """Check that each node's original client would use the same key for a lock as redbolt does.

    Args:
        nodes: the nodes that `as_node` returned. An engine's nodes compare equal to these, but may have a
            different ``key_form``.
        name: the name that the user gave, without the prefix.
        key: the prefix and the name.

    Raises:
        ValueError: a client would use another key, for example because it adds a prefix.
    """
    for node in nodes:
        if node.key_form is not PLAIN_KEY_FORM:
            node.key_form.check(name, key)


def _with_client_settings(shared: Iterable[Node], given: Iterable[Node]) -> tuple[Node, ...]:
    """Return the ``given`` nodes with the restart grace of the ``shared`` nodes, which are an engine's.

    Locks with equal nodes share an engine, and comparisons ignore the socket timeout, library and key form.
    So the engine's nodes have those of the first lock that used these servers.
    """
    return tuple(
        own if own.restart_grace == node.restart_grace else replace(own, restart_grace=node.restart_grace)
        for node, own in zip(shared, given, strict=True)
    )


def with_grace(nodes: tuple[Node, ...], restart_grace: float) -> tuple[Node, ...]:
    """Return copies of the nodes with this ``restart_grace``, in seconds."""
    return tuple([replace(node, restart_grace=restart_grace) for node in nodes])
