"""Reads the URL of a node.

No error message shows a part of the URL that may be secret. No error is raised while another error that shows
such a part is being handled, because a traceback prints both.
"""

from __future__ import annotations

import re
from typing import Any
from urllib.parse import urlsplit

from redis.connection import parse_url

__all__ = ["option_names", "read_url"]

_ENCODE = (
    "if its user name or password has any of / ? # @ : [ ] % in it, give it percent-encoded, as"
    " urllib.parse.quote(password, safe='') makes it"
)


def read_url(url: str) -> dict[str, Any]:
    """Return the settings that redis-py reads from a URL.

    Raises:
        ValueError: the URL is invalid, or has a password with special characters that are not encoded.
    """
    problem = _problem(url)
    if not problem:
        try:
            settings: dict[str, Any] = parse_url(url)  # type: ignore[no-untyped-call]
            return settings
        except ValueError as error:
            option = re.fullmatch(r"Invalid value for .([a-z_]+). in connection URL\.", str(error))
            problem = (
                f"the value of {option[1]} cannot be used" if option else f"it cannot be read; {_ENCODE}"
            )
    raise ValueError(f"not the URL of a node: {problem}")


def _problem(url: str) -> str:
    """Return what is wrong with a URL, or an empty string if it is valid."""
    scheme, _, rest = url.partition("://")
    if scheme not in ("redis", "rediss", "unix") or not url.startswith(f"{scheme}://"):
        if "sentinel" in scheme:
            return "it leads to sentinels; give that of the server itself"
        also = ", also for Valkey" if scheme in ("valkey", "valkeys") else ""
        return f"it has to begin with redis://, rediss:// (for TLS) or unix://{also}"
    try:
        parts = urlsplit(url)
    except ValueError:
        return f"it cannot be read; {_ENCODE}"
    try:
        port = parts.port
    except ValueError:
        port = 0
    if scheme != "unix" and port == 0:
        return f"its port must be a number from 1 to 65535; {_ENCODE}"
    if "@" not in rest[len(parts.netloc) :]:
        return ""
    # After the address, an @ is valid only in the path of a socket and in the value of an option.
    odd = "@" in parts.fragment
    odd = odd or any("@" in word and not re.match(r"[a-z_]+=", word) for word in parts.query.split("&"))
    if scheme == "unix":
        odd = odd or (bool(parts.netloc) and "@" not in parts.netloc)
    else:
        odd = odd or "@" in parts.path or not parts.hostname
    return f"there is an @ behind its address; {_ENCODE}" if odd else ""


def option_names(url: str, unknown: set[str]) -> str:
    """Return the names of unknown options as text, but not if they may be part of a password."""
    if "@" in urlsplit(url).query or not all(re.fullmatch(r"[a-z_]{1,40}", name) for name in unknown):
        return f"unknown ones; {_ENCODE}"
    return ", ".join(sorted(unknown))
