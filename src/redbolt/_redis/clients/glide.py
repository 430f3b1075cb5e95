"""Converts valkey-glide client configurations to redis-py settings."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from redis.connection import Connection, SSLConnection, UnixDomainSocketConnection
from redis.exceptions import ConnectionError, RedisError, ResponseError
from redis.utils import str_if_bytes

from redbolt._base.log import warn_once
from redbolt._base.versions import require_version
from redbolt._redis.clients.cluster import ClusterSeeds, establish, open_connection
from redbolt._redis.clients.discovery import ConnectionSettings
from redbolt._redis.clients.host_lists import Address, format_addresses, identity_of
from redbolt._redis.clients.pinned import PinnedConnection
from redbolt._redis.protocol.server_errors import client_error_text
from redbolt.errors import is_setup_fault

__all__ = ["FirstPrimary", "GlideSettings", "NamedPrimary", "read_glide_settings"]


@dataclass(frozen=True, slots=True)
class FirstPrimary:
    """Finds the primary in a list of servers; see `redbolt._redis.clients.discovery.Discovery`.

    Args:
        addresses: hosts and ports.
        node: the credentials and connection settings for all servers.
    """

    addresses: tuple[Address, ...]
    node: ConnectionSettings = field(repr=False)
    is_cluster = False

    @property
    def label(self) -> str:
        """The text that identifies this primary in error and log messages."""
        return f"the primary of {format_addresses(self.addresses)}"

    @property
    def identity(self) -> tuple[str, int]:
        """A key that is equal for equal address lists."""
        return self.label, 0

    def find(self) -> Address:
        """Ask each server for its role, and return the address of the primary.

        Fall back to the first server if it does not report a role, because it may be a proxy. This is safe: a
        replica would refuse the lock.
        """
        problem = "none of them is a primary"
        fallback = None
        addresses = list(self.addresses)
        for address in addresses:
            try:
                role, reported_primary = _read_role(self.node, address)
            except (RedisError, OSError) as error:
                # Keep an earlier configuration error, which is more useful than a report that another server
                # is down.
                if not is_setup_fault(problem):
                    problem = self.node.scrubbed(client_error_text(error))
                continue
            if role == "master":
                return address
            if not role and address == addresses[0]:
                fallback = address
            if (
                reported_primary is not None
                and (extra := self._next_address(reported_primary)) is not None
                and extra not in addresses
            ):
                addresses.append(extra)
        if fallback is None:
            raise LookupError(f"no primary was found: {problem}")
        return fallback

    def _next_address(self, reported_primary: Address) -> Address | None:
        """Return an extra address to query when a replica names ``reported_primary`` as its
        primary, or None.
        """
        return None


@dataclass(frozen=True, slots=True)
class NamedPrimary(FirstPrimary):
    """Like `FirstPrimary`, but also queries the primary that each replica reports.

    Args:
        remap: maps an address that a replica reports to a reachable address; None for no mapping.
    """

    remap: Callable[[Address], Address] | None = field(default=None, repr=False)

    @property
    def identity(self) -> tuple[str, int]:
        """A key for the address list. A single address has the same identity as its plain URL."""
        return identity_of(*self.addresses[0]) if len(self.addresses) == 1 else (self.label, 0)

    def _next_address(self, reported_primary: Address) -> Address:
        return reported_primary if self.remap is None else self.remap(reported_primary)


def _read_role(node: ConnectionSettings, address: Address) -> tuple[str, Address | None]:
    """Return a server's role (empty if it reports none) and, for a replica, the address of its primary."""
    connection = open_connection(node, address)
    try:
        establish(node, connection)
        try:
            role, host, port = map(str_if_bytes, _query_role(connection))
        except ResponseError, ConnectionError:  # some proxies hang up on a command that they do not know
            return "", None
    finally:
        connection.disconnect()
    return role, (host, int(port)) if role == "slave" else None


def _query_role(connection: Any) -> list[Any]:
    """Query the role of a server and, for a replica, the host and port of its primary."""
    try:
        connection.send_command("ROLE")
        return [*connection.read_response(), ""][:3]
    except ResponseError:  # valkey-glide needs only INFO, so the ACL user may not be allowed ROLE
        connection.send_command("INFO", "REPLICATION")
        info = dict(re.findall(r"(\w+):(\S*)", str_if_bytes(connection.read_response())))
        return [info.get(name, "") for name in ("role", "master_host", "master_port")]


@dataclass(frozen=True, slots=True)
class _Remap:
    """Adapts a valkey-glide address resolver to redis-py's ``address_remap``.

    Adapters compare equal if their resolvers do, so that locks share their connections.
    """

    resolve: Callable[[str, int], tuple[str, int]]

    def __call__(self, address: Address) -> Address:
        try:
            host, port = self.resolve(*address)
        except Exception:  # valkey-glide also falls back to the original address
            return address
        return host, port


@dataclass
class GlideSettings:
    """A redis-py connection class and its arguments.

    For a list of servers, ``primary`` takes the credentials and returns an object that finds the primary. For
    a cluster, ``seeds`` holds the seed addresses.
    """

    connection_class: type
    connection_kwargs: dict[str, Any]
    primary: Callable[[ConnectionSettings], FirstPrimary] | None = None
    seeds: ClusterSeeds | None = None


def read_glide_settings(config: Any) -> GlideSettings:
    """Read a ``GlideClientConfiguration`` or ``GlideClusterClientConfiguration``.

    Raises:
        ValueError: a setting has no equivalent. The message says what to give instead.
        ImportError: valkey-glide is too old.
    """
    for module in ("glide", "glide_sync"):  # both packages provide the same configuration classes
        if module in sys.modules:
            require_version(module)
    if not config.addresses:
        raise ValueError("this configuration has no addresses: give it the NodeAddress of a server")
    settings = _convert_settings(config)
    paths = [address.unix_socket_path for address in config.addresses]
    if paths[0] is not None:
        return GlideSettings(UnixDomainSocketConnection, {**settings, "path": paths[0]})
    connection_class, tls = _convert_tls(config) if config.use_tls else (Connection, {})
    settings |= tls
    resolve = config.address_resolver
    remap = None if resolve is None else _Remap(resolve)
    tcp_addresses = [
        (address.host, address.port)
        for address, path in zip(config.addresses, paths, strict=True)
        if path is None
    ]
    addresses = tuple(tcp_addresses if remap is None else map(remap, tcp_addresses))
    settings["host"], settings["port"] = addresses[0]
    if "Cluster" in type(config).__name__:
        return GlideSettings(connection_class, settings, seeds=ClusterSeeds(tuple(sorted(addresses)), remap))
    if config.node_discovery_mode.name == "DISCOVER_ALL":
        return GlideSettings(connection_class, settings, partial(NamedPrimary, addresses, remap=remap))
    return GlideSettings(
        connection_class, settings, partial(FirstPrimary, addresses) if len(addresses) > 1 else None
    )


def _convert_settings(config: Any) -> dict[str, Any]:
    """Convert the database, client name, timeouts and credentials to redis-py options."""
    settings: dict[str, Any] = {"db": config.database_id or 0, "client_name": config.client_name}
    if config.request_timeout:
        settings["socket_timeout"] = config.request_timeout / 1000
    if connect_ms := getattr(config.advanced_config, "connection_timeout", None):
        settings["socket_connect_timeout"] = connect_ms / 1000
    credentials = config.credentials
    if credentials is not None:
        if credentials.iam_config is not None:
            raise ValueError(
                "a lock cannot authenticate with IAM: give a redis-py client with a credential provider"
            )
        settings |= {"username": credentials.username, "password": credentials.password}
    return settings


def _convert_tls(configuration: Any) -> tuple[type, dict[str, Any]]:
    """Return the redis-py connection class and TLS options for a configuration."""
    tls_config = getattr(configuration.advanced_config, "tls_config", None)
    if getattr(tls_config, "client_cert_pem", None):
        raise ValueError("a lock needs its certificate as a file: give client_cert_path and client_key_path")
    options: dict[str, Any] = {}
    for option, name in (("ssl_certfile", "client_cert_path"), ("ssl_keyfile", "client_key_path")):
        if getattr(tls_config, name, None) is not None:
            options[option] = os.fspath(getattr(tls_config, name))
    if getattr(tls_config, "use_insecure_tls", None):
        return SSLConnection, {**options, "ssl_cert_reqs": "none"}
    ca_bundle = getattr(tls_config, "root_pem_cacerts", None)
    if ca_bundle == b"":
        warn_once("root_pem_cacerts is empty, so a lock trusts the system's CA certificates")
    if not ca_bundle:
        return SSLConnection, options
    if b"-----BEGIN" not in ca_bundle:
        raise ValueError("root_pem_cacerts has no certificate: give one as PEM, or None to trust the system")
    # `ssl` accepts only ASCII, but the comments in a CA bundle may contain other characters.
    text = ca_bundle.decode("ascii", "ignore")
    return PinnedConnection, {**options, "ssl_ca_data": text}
