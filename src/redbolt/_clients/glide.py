"""The configurations of valkey-glide's clients, as settings of redis-py."""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from redis.connection import Connection, SSLConnection, UnixDomainSocketConnection
from redis.exceptions import RedisError

from redbolt._clients.cluster import ClusterSeeds, open_connection
from redbolt._clients.discovery import Login
from redbolt._clients.host_lists import Address, listed
from redbolt._redis.server_errors import is_setup_fault, text_of

__all__ = ["FirstPrimary", "Source", "source_of_glide"]


@dataclass(frozen=True, slots=True)
class FirstPrimary:
    """The one server out of several that is the primary; see `redbolt._clients.discovery.Discovery`.

    Args:
        addresses: hosts and ports.
        node: the login and settings for all of them.
    """

    addresses: tuple[Address, ...]
    node: Login = field(repr=False)
    is_cluster = False

    @property
    def label(self) -> str:
        """The target of the lookup."""
        return f"the primary of {listed(self.addresses)}"

    @property
    def identity(self) -> tuple[str, int]:
        """A value that is the same for the same addresses."""
        return self.label, 0

    def find(self) -> Address:
        """Ask each server for its role."""
        problem = "none of them is a primary"
        for address in self.addresses:
            connection = open_connection(self.node, address)
            try:
                connection.connect()
                connection.send_command("ROLE")
                if connection.read_response()[0] in ("master", b"master"):
                    return address
            except (RedisError, OSError) as error:
                if not is_setup_fault(problem):  # else another server that is down would hide it
                    problem = self.node.scrubbed(text_of(error))
            finally:
                connection.disconnect()
        raise LookupError(f"no primary was found: {problem}")


@dataclass(frozen=True, slots=True)
class _Remap:
    """An address resolver of valkey-glide as redis-py's ``address_remap``. Equal for equal resolvers, so that
    locks share their connections.
    """

    resolve: Callable[[str, int], tuple[str, int]]

    def __call__(self, address: Address) -> Address:
        host, port = self.resolve(*address)
        return host, port


@dataclass
class Source:
    """How to connect: a class of redis-py and its arguments. With several servers also their
    addresses, or those of a cluster.
    """

    connection_class: type
    connection_kwargs: dict[str, Any]
    addresses: tuple[Address, ...] = ()
    seeds: ClusterSeeds | None = None


def source_of_glide(given: Any) -> Source:
    """Read a ``GlideClientConfiguration`` or ``GlideClusterClientConfiguration``.

    Raises:
        ValueError: a setting has no equivalent. The message says what to give instead.
    """
    resolve = getattr(given, "address_resolver", None)
    places = [(place.host, place.port) for place in given.addresses]
    if resolve is not None:
        places = [tuple(resolve(*place)) for place in places]
    settings: dict[str, Any] = {"host": places[0][0], "port": places[0][1]}
    settings |= {"db": given.database_id or 0, "client_name": given.client_name}
    if given.request_timeout is not None:
        settings["socket_timeout"] = given.request_timeout / 1000
    login = given.credentials
    if login is not None:
        if getattr(login, "iam_config", None) is not None:
            raise ValueError(
                "a lock cannot authenticate with IAM: give a redis-py client with a credential provider"
            )
        settings |= {"username": login.username, "password": login.password}
    path = getattr(given.addresses[0], "unix_socket_path", None)
    if path is not None:
        return Source(UnixDomainSocketConnection, {**settings, "path": path})
    kind: type = Connection
    if given.use_tls:
        kind = SSLConnection
        settings |= _tls(getattr(given.advanced_config, "tls_config", None))
    if "Cluster" in type(given).__name__:
        remap = None if resolve is None else _Remap(resolve)
        return Source(kind, settings, seeds=ClusterSeeds(tuple(sorted(places)), remap))
    return Source(kind, settings, tuple(places) if len(places) > 1 else ())


def _tls(given: Any) -> dict[str, Any]:
    """The TLS options of redis-py."""
    if given is None:
        return {}
    if getattr(given, "client_cert_pem", None):
        raise ValueError("a lock needs its certificate as a file: give client_cert_path and client_key_path")
    options: dict[str, Any] = {"ssl_cert_reqs": "none"} if given.use_insecure_tls else {}
    if given.root_pem_cacerts:
        options["ssl_ca_data"] = given.root_pem_cacerts.decode()
    for option, name in (("ssl_certfile", "client_cert_path"), ("ssl_keyfile", "client_key_path")):
        if getattr(given, name, None) is not None:
            options[option] = os.fspath(getattr(given, name))
    return options
