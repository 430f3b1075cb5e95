"""Reads the server addresses and credentials from a URL or a ``KazooClient``."""

from __future__ import annotations

import re
from typing import Any, Final, NamedTuple
from urllib.parse import unquote

from kazoo.client import KazooClient
from kazoo.security import CREATOR_ALL_ACL

from redbolt._base.log import warn_once
from redbolt._redis.clients.host_lists import HostList, format_addresses, read_host_list
from redbolt._redis.clients.url_typos import options_may_be_secret, parse_or_explain

__all__ = ["Address", "ServersLike", "Settings", "read_address"]

type ServersLike = str | KazooClient
type Settings = tuple[tuple[str, Any], ...]
_EXAMPLE_URL: Final = "zk://host:2181"
_TLS_STRING_OPTIONS: Final = ("ca", "certfile", "keyfile", "keyfile_password")
_TLS_BOOLEAN_OPTIONS: Final = ("verify_certs", "check_hostname")
_BOOLEANS: Final = {"true": True, "1": True, "yes": True, "false": False, "0": False, "no": False}


class Address(NamedTuple):
    """The address and connection settings of a ZooKeeper ensemble.

    Attributes:
        hosts: the servers, in kazoo's format.
        chroot: the chroot path under which nodes are created; empty for the root.
        credentials: ``user:password`` for the scheme ``digest``, or empty.
        settings: further arguments of ``KazooClient``, in a hashable form.
        timeout: the default session timeout, in seconds.
    """

    hosts: str
    chroot: str
    credentials: str
    settings: Settings
    timeout: float = 10.0


def read_address(servers: str | KazooClient) -> Address:
    """Parse a URL, or read a client's settings. Error messages never include the password."""
    if isinstance(servers, KazooClient):
        return _from_client(servers)
    if not isinstance(servers, str):
        raise TypeError(
            f"the servers must be a URL such as {_EXAMPLE_URL!r} or a KazooClient,"
            f" not {type(servers).__name__}"
        )
    return parse_or_explain(_from_url, _trimmed(servers))


def _trimmed(url: str) -> str:
    """Strip the whitespace around a URL, except a final space that is valid in a path or a password."""
    url = re.sub(r"[\t-\r\x85]\s*\Z", "", url.lstrip())
    if re.fullmatch(r".*://.*/.*\s", url.partition("?")[0]):  # locks may already exist under that path
        warn_once(
            "the path of a ZooKeeper URL ends in a space, so its locks differ from those of the path without"
            " it: remove the space in all programs at once, or write it as %20"
        )
        return url
    return url if re.search(r"keyfile_password=[^&]*$", url) else url.rstrip()


def _from_url(url: str) -> Address:
    host_list = read_host_list(url, "(?:zk|zookeeper)", 2181, _EXAMPLE_URL)
    if host_list is None:
        raise ValueError(f"a ZooKeeper URL must begin with zk:// and name a server, as in {_EXAMPLE_URL}")
    credentials = unquote(host_list.credentials.removesuffix("@"))
    user, _, password = credentials.partition(":")
    mechanism = host_list.options.pop("sasl", None)
    if mechanism is not None and mechanism.upper() != "DIGEST-MD5":
        raise ValueError("sasl must be DIGEST-MD5 in a URL; pass a KazooClient for other mechanisms")
    if (credentials or mechanism) and not (user and password):
        raise ValueError("ZooKeeper credentials need a user and a password, as in zk://user:password@host")
    settings = _tls_settings(host_list, hides_names=options_may_be_secret(url))
    if mechanism:
        settings["sasl_options"] = ("mechanism", "DIGEST-MD5"), ("username", user), ("password", password)
        settings["default_acl"] = tuple(CREATOR_ALL_ACL)
        credentials = ""
    chroot = "".join(f"/{part}" for part in host_list.path)
    if re.match(r"[^?]*?://[^/?]*/[^?]*,", url):  # locks may already exist under that path
        warn_once(
            "the path of a ZooKeeper URL has a comma, so its locks differ from those of zk://host1,host2/path:"
            " correct it in all programs at once, or write a comma that you mean as %2C"
        )
    return Address(
        format_addresses(host_list.addresses), chroot, credentials, tuple(sorted(settings.items()))
    )


def _tls_settings(url: HostList, hides_names: bool) -> dict[str, Any]:
    settings: dict[str, Any] = {}
    for name, text in url.options.items():
        if not url.tls or name not in _TLS_STRING_OPTIONS + _TLS_BOOLEAN_OPTIONS:
            known = ", ".join(_TLS_STRING_OPTIONS + _TLS_BOOLEAN_OPTIONS)
            problem = "an unknown option" if hides_names else f"no option {name!r}"
            raise ValueError(
                f"this URL has {problem}; it accepts sasl, and a zks:// URL also accepts {known}"
            )
        if name in _TLS_BOOLEAN_OPTIONS and text.lower() not in _BOOLEANS:
            raise ValueError(f"{name} must be true or false")
        settings[name] = _BOOLEANS[text.lower()] if name in _TLS_BOOLEAN_OPTIONS else text
    if url.tls:
        settings["use_ssl"] = True
        if settings.pop("check_hostname", settings.get("verify_certs", True)):
            settings["check_hostname"] = True
    return settings


def _from_client(client: KazooClient) -> Address:
    names = ("use_ssl", *_TLS_STRING_OPTIONS, *_TLS_BOOLEAN_OPTIONS)
    settings = {name: getattr(client, name) for name in names if hasattr(client, name)}
    settings["auth_data"] = tuple(sorted(client.auth_data))
    settings["default_acl"] = tuple(client.default_acl or ())
    if sasl := client._connection.sasl_options:
        settings["sasl_options"] = tuple(
            (name, tuple(value) if isinstance(value, (list, set)) else value) for name, value in sasl.items()
        )
    hosts = format_addresses(sorted(client.hosts))
    timeout = client._session_timeout / 1000
    return Address(hosts, client.chroot.rstrip("/"), "", tuple(settings.items()), timeout)
