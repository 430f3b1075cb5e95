"""Supports the URL options ``ssl_include_verify_flags`` and ``ssl_exclude_verify_flags``."""

from __future__ import annotations

import re
import ssl
from typing import Any, Final
from urllib.parse import unquote_plus

__all__ = [
    "FLAG_OPTIONS",
    "apply_flag_options",
    "with_flag_names",
]

FLAG_OPTIONS: Final = ("ssl_include_verify_flags", "ssl_exclude_verify_flags")
_OPTION_PATTERN: Final = r"(?<=[?&])((?:sentinel_)?ssl_(?:in|ex)clude_verify_flags)=([^&#]*)"


def with_flag_names(url: str) -> str:
    """Rewrite the verify flags in a URL to the names that redis-py expects. Repeated options are merged.

    Raises:
        ValueError: there is no such flag.
    """
    names: dict[str, list[str]] = {}
    for option, value in re.findall(_OPTION_PATTERN, url):
        words = re.findall(r"""[^\s,|\[\]()'"]+""", unquote_plus(value))
        names.setdefault(option, []).extend(_flag_name(option, word) for word in words)
    return re.sub(_OPTION_PATTERN, lambda match: f"{match[1]}={','.join(names[match[1]])}", url)


def _flag_name(option: str, word: str) -> str:
    short = word.upper().removeprefix("SSL.").removeprefix("VERIFYFLAGS.").removeprefix("VERIFY_")
    for name, flag in ssl.VerifyFlags.__members__.items():
        if name in (f"VERIFY_{short}", f"VERIFY_X509_{short}") or word == str(flag.value):
            return name
    raise ValueError(
        f"invalid server URL: the value of {option} is invalid; give names of ssl.VerifyFlags, such as"
        " VERIFY_X509_STRICT, separated by commas"
    )


def apply_flag_options(flags: int, connection: Any) -> int:
    """Apply a connection's included and excluded verify flags to ``flags``, and return the result."""
    for flag in getattr(connection, "ssl_include_verify_flags", None) or ():
        flags |= flag
    for flag in getattr(connection, "ssl_exclude_verify_flags", None) or ():
        flags &= ~int(flag)
    return int(flags)
