"""Parses and validates server URLs.

Error messages never include a part of the URL that may be secret. Errors are raised outside the ``except``
block if the original error may contain a secret, because a traceback would print both.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any
from urllib.parse import parse_qs, unquote, urlencode, urlsplit

from redis.connection import parse_url

from redbolt._base.log import warn_once
from redbolt._redis.clients.client_types import is_database, unwrap_client
from redbolt._redis.clients.url_typos import fold_to_ascii, options_may_be_secret
from redbolt._redis.clients.verify_flags import FLAG_OPTIONS, with_flag_names

__all__ = [
    "HIDDEN_OPTIONS",
    "as_server_list",
    "check_single_url",
    "normalize_url",
    "option_names",
    "read_url",
    "split_urls",
    "warn_of_conflicts",
    "warn_of_duplicate_options",
]

_PERCENT_ENCODING_HINT = (
    "if its user name or password has any of / ? # @ : [ ] % & or a full-width character in it, give it"
    " percent-encoded, as urllib.parse.quote(password, safe='') does"
)
HIDDEN_OPTIONS = (
    f"unknown ones (names hidden, since they may be part of a password); {_PERCENT_ENCODING_HINT}"
)
_SEPARATORS = ",;| \t\r\n"
_URL_BOUNDARY = re.compile(rf"[{_SEPARATORS}](?=[A-Za-z][A-Za-z+-]*://)")
_CERT_REQS = re.compile(
    r"([?&](?:sentinel_)?ssl_cert_reqs=)(?i:(?:ssl\.)?(?:CERT_)?(none|optional|required))(?=&|$)"
)
_PRINTABLE_OPTIONS = frozenset({
    "client_name", "db", "host", "password", "port", "protocol", "socket_connect_timeout", "socket_timeout",
    "ssl_ca_certs", "ssl_cert_reqs", "ssl_certfile", "ssl_check_hostname", "ssl_keyfile", "username",
})  # fmt: skip
_SERVER_LIST_HINT = (
    "it lists several servers where one is expected; for a quorum, pass a complete URL for each to RedLock"
    " (on the command line, a --node each), and for a cluster use cluster://host,host"
)
_SENTINEL_LIST_HINT = (
    "it lists several servers where one is expected; sentinels go into one URL with the name of their"
    " primary, as in sentinel://host1,host2,host3/name"
)


def split_urls(text: str) -> list[str]:
    """Split a string into URLs. Split only before a scheme, since passwords and host lists contain commas."""
    parts = _URL_BOUNDARY.split(text)
    if len(parts) == 1:
        return parts
    return [url for part in parts if (url := part.strip(_SEPARATORS))]


def as_server_list(servers: object) -> tuple[Any, ...] | None:
    """Return the servers of a collection, or of a string that lists URLs. None for a single server."""
    if isinstance(servers, str):
        urls = split_urls(servers)
        return tuple(urls) if len(urls) > 1 else None
    if isinstance(servers, bytes) or not isinstance(servers, Iterable):
        return None
    return tuple(servers) if unwrap_client(servers) is None else None  # a lazy proxy claims to be iterable


def normalize_url(url: str) -> str:
    """Convert a URL from a .env file, a Valkey client or Celery to redis-py's syntax."""
    scheme, separator, rest = url.strip().partition("://")
    scheme = re.sub(r"^valkey(?=s?$)", "redis", scheme.lower())
    rest = _CERT_REQS.sub(lambda match: f"{match[1]}{match[2].lower()}", rest)
    return f"{scheme}{separator}{with_flag_names(rest)}"


def check_single_url(url: str) -> None:
    """Raise `ValueError` for a list of URLs."""
    urls = split_urls(url)
    if len(urls) > 1:
        are_sentinels = all("sentinel" in part.partition("://")[0] for part in urls)
        raise ValueError(f"invalid server URL: {_SENTINEL_LIST_HINT if are_sentinels else _SERVER_LIST_HINT}")


def read_url(url: str) -> dict[str, Any]:
    """Return the settings that redis-py reads from a URL.

    Raises:
        ValueError: the URL is invalid, or has a password with special characters that are not encoded.
    """
    problem = _url_problem(url) or _db_number_problem(url)
    if not problem:
        try:
            settings: dict[str, Any] = parse_url(url)  # type: ignore[no-untyped-call]
            if "host" in settings:  # Python's resolver does the same, but the native engine's does not
                settings["host"] = fold_to_ascii(settings["host"])
            return settings | {name: tuple(settings[name]) for name in FLAG_OPTIONS if name in settings}
        except ValueError as error:
            option = re.fullmatch(r"Invalid value for .([a-z_]+). in connection URL\.", str(error))
            problem = (
                f"the value of {option[1]} is invalid"
                if option
                else f"it cannot be read; {_PERCENT_ENCODING_HINT}"
            )
    if "@" not in url and url.count(":") <= 2:  # only the scheme and a port, so there is no password
        problem = problem.removesuffix(f"; {_PERCENT_ENCODING_HINT}")
    raise ValueError(f"invalid server URL: {problem}")


def warn_of_conflicts(url: str) -> None:
    """Warn if the valid URL of one server gives a setting twice, with different values."""
    parts = urlsplit(url)
    address = {"username": parts.username, "password": parts.password}
    if parts.scheme in ("redis", "rediss"):
        address |= {"host": parts.hostname, "port": str(parts.port or ""), "db": parts.path.strip("/")}
    as_options = urlencode({name: unquote(value) for name, value in address.items() if value})
    warn_of_duplicate_options(f"{parts.query}&{as_options}")


def warn_of_duplicate_options(query: str) -> None:
    """Warn if the query of a URL has different values for one option."""
    for name, values in parse_qs(query).items():
        if len({value.lower() if name == "host" else value for value in values}) > 1:
            # Any other name may be part of a password.
            label = name if name in _PRINTABLE_OPTIONS else "an option"
            warn_once(f"a URL gives {label} twice, with different values, and one is ignored: give it once")


def _url_problem(url: str) -> str:
    """Return what is wrong with a URL, or an empty string if it is valid."""
    scheme, _, rest = url.partition("://")
    if scheme not in ("redis", "rediss", "unix") or not url.startswith(f"{scheme}://"):
        if url.startswith(("'", '"')):
            return "it begins with a quote; remove the quotes, which `docker run --env-file` keeps"
        if is_database(url):
            return "it points to a database; use a lock of redbolt.sql, or redbolt.connect(url)"
        if re.fullmatch("(zk|zookeeper)s?", scheme):
            return "it points to ZooKeeper; use a lock of redbolt.zookeeper, or redbolt.connect(url)"
        if "sentinel" in scheme:
            return "it points to sentinels; write it as sentinel://host1,host2,host3/name"
        return "it has to begin with redis://, rediss:// (for TLS) or unix://"
    try:
        parts = urlsplit(url)
    except ValueError:
        return f"it cannot be read; {_PERCENT_ENCODING_HINT}"
    address = fold_to_ascii(parts.netloc.rpartition("@")[2]).strip()
    if scheme != "unix" and re.search(f"[{_SEPARATORS}]", address):
        return f"{_SERVER_LIST_HINT}; {_PERCENT_ENCODING_HINT}"
    try:
        port = parts.port
    except ValueError:
        port = 0
    if scheme != "unix" and port == 0:
        return f"its port must be a number from 1 to 65535; {_PERCENT_ENCODING_HINT}"
    if "@" not in rest[len(parts.netloc) :]:
        return ""
    # After the address, an @ is valid only in the path of a socket and in the value of an option.
    has_stray_at = "@" in parts.fragment
    has_stray_at = has_stray_at or any(
        "@" in option and not re.match(r"[a-z_]+=", option) for option in parts.query.split("&")
    )
    if scheme == "unix":
        has_stray_at = has_stray_at or (bool(parts.netloc) and "@" not in parts.netloc)
    else:
        has_stray_at = has_stray_at or "@" in parts.path or not parts.hostname
    return f"there is an @ after its address; {_PERCENT_ENCODING_HINT}" if has_stray_at else ""


def _db_number_problem(url: str) -> str:
    """Return an error message if the URL path is not a database number; redis-py would silently use 0."""
    parts = urlsplit(url)
    if parts.scheme == "unix" or re.fullmatch(r"([-+]?\d+)?", unquote(parts.path).strip("/ \t\r\n")):
        return ""
    return "its path must be a database number, as in redis://host:6379/0; to group locks, use prefix="


def option_names(url: str, unknown: set[str]) -> str:
    """Return the names of unknown options as text, but not if they may be part of a password."""
    if options_may_be_secret(url) or not all(re.fullmatch(r"[a-z_]{1,40}", name) for name in unknown):
        return HIDDEN_OPTIONS
    return ", ".join(sorted(unknown))
