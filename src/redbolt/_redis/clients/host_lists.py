"""Parses URLs that list several addresses, such as Sentinel and cluster URLs."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import NamedTuple
from urllib.parse import parse_qsl, unquote, urlencode

from redbolt._redis.clients.urls import split_urls, warn_of_duplicate_options

__all__ = ["Address", "HostList", "format_addresses", "identity_of", "placeholder_host", "read_host_list"]

Address = tuple[str, int]

_HOST_AND_PORT = r"(\[[0-9a-fA-F:.]+\]|[\w.-]+)(?::(\d{1,5}))?"
_LOOPBACK = {"localhost": "127.0.0.1", "::1": "127.0.0.1"}


class HostList(NamedTuple):
    """A URL with several addresses.

    Args:
        tls: whether the connections are encrypted.
        credentials: the user name and password with their ``@``, as in the URL.
        addresses: the hosts and ports, sorted.
        path: the parts of the path.
        options: the names and values of the query.
    """

    tls: bool
    credentials: str
    addresses: tuple[Address, ...]
    path: list[str]
    options: dict[str, str]

    def server_url(self, host: str, db: str = "") -> str:
        """Build a single-server URL with the same credentials and options."""
        return f"redis{'s' if self.tls else ''}://{self.credentials}{host}/{db}?{urlencode(self.options)}"


def read_host_list(url: str, scheme: str, port: int, example: str) -> HostList | None:
    """Read a URL like ``scheme://[[user]:password@]host[:port][,...]/path?options``. Other libraries write
    the scheme as ``redis+scheme``, or ``rediss+scheme`` for TLS. Return None for a URL with another scheme.

    Args:
        url: the URL.
        scheme: its scheme, without TLS.
        port: the default port.
        example: an example URL for error messages.

    Raises:
        ValueError: the addresses are invalid. The message shows no part of the URL.
    """
    scheme_match = re.match(rf"(?:(?:redis|valkey)(s)?[-+])?{scheme}(s)?://", url)
    if scheme_match is None:
        return None
    if len(split_urls(url)) > 1:
        raise ValueError(f"invalid server URL: list all hosts in one URL, as in {example}")
    address, _, query = url[scheme_match.end() :].partition("?")
    authority, _, path = address.partition("/")
    credentials, at, hosts = authority.rpartition("@")
    host_matches = [re.fullmatch(_HOST_AND_PORT, host.strip()) for host in hosts.split(",")]
    addresses = {(match[1].strip("[]"), int(match[2] or port)) for match in host_matches if match}
    # A slash or a question mark in the password has ended the address too early.
    has_stray_at = "@" in path or any("@" in option.partition("=")[0] for option in query.split("&"))
    if has_stray_at or not all(host_matches) or not all(0 < port <= 65535 for _, port in addresses):
        raise ValueError(
            f"invalid server URL: its addresses cannot be read; use the form {example}, with user names"
            " and passwords percent-encoded"
        )
    warn_of_duplicate_options(query)
    return HostList(
        bool(scheme_match[1] or scheme_match[2]),
        credentials + at,
        tuple(sorted(addresses)),
        [unquote(part) for part in path.split("/") if part],
        dict(parse_qsl(query, keep_blank_values=True)),
    )


def format_addresses(addresses: Iterable[Address]) -> str:
    """Format the addresses as a comma-separated list, as in a URL."""
    return ",".join(f"[{host}]:{port}" if ":" in host else f"{host}:{port}" for host, port in addresses)


def identity_of(host: str, port: int) -> Address:
    """Normalize an address, so that different spellings of it compare equal."""
    host = host.lower()
    return _LOOPBACK.get(host, host), port


def placeholder_host(text: str) -> str:
    """Convert a string to a valid host name, for use as a placeholder that is never resolved."""
    return re.sub(r"[^a-z0-9.-]", "-", text.lower()).strip("-.") or "server"
