"""Reads TLS options and the password from an option file such as ``my.cnf``.

PyMySQL itself reads only some of these options.
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from redbolt._locks.sql.connect_interface import is_tls_option

__all__ = ["read_option_file"]

_TLS_FLAGS: Final = {"ssl": ("ssl_mode", "REQUIRED"), "skip_ssl": ("ssl_mode", "DISABLED")}
_MAX_INCLUDE_DEPTH: Final = 10  # the maximum nesting depth of !include, as in MySQL


def read_option_file(settings: Mapping[str, Any], extra_names: Container[str] = ()) -> dict[str, str]:
    """Read the option file selected by ``read_default_file`` or ``read_default_group``.

    Return the TLS options, the password, and the options named in ``extra_names``.
    """
    path = settings.get("read_default_file") or (settings.get("read_default_group") and "/etc/my.cnf")
    if not path:
        return {}

    groups = ("client", settings.get("read_default_group"))
    options: dict[str, str] = {}
    for group, name, value in _parse_entries(Path(path).expanduser(), _MAX_INCLUDE_DEPTH):
        if group not in groups:
            continue
        if name in _TLS_FLAGS and value.lower() in ("1", "on", "true"):
            options.setdefault(*_TLS_FLAGS[name])
        elif name == "ssl_password":
            options["ssl_key_password"] = value
        elif name == "password" or name in extra_names or is_tls_option(name):
            options[name] = value
    return options


def _parse_entries(path: Path, depth: int) -> Iterator[tuple[str, str, str]]:
    """Yield the group, name and value of each option."""
    if not depth or not path.is_file():
        return

    group = ""
    for line in map(str.strip, path.read_text("utf-8", "surrogateescape").splitlines()):
        directive, _, target = line.partition(" ")
        if directive == "!include":
            yield from _parse_entries(Path(target.strip()), depth - 1)
        elif directive == "!includedir":
            for included in sorted(Path(target.strip()).glob("*.cnf")):
                yield from _parse_entries(included, depth - 1)
        elif line.startswith("["):
            group = line[1:].partition("]")[0].strip()
        elif line and line[0] not in "#;":
            name, equals, value = map(str.strip, line.partition("="))
            yield group, name.replace("-", "_").removeprefix("loose_"), _unquote(value) if equals else "1"


def _unquote(value: str) -> str:
    is_quoted = len(value) > 1 and value[0] == value[-1] and value[0] in "'\""
    return value[1:-1] if is_quoted else value
