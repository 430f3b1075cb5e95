"""The minimum versions of optional libraries, which pip enforces only through an extra, if at all.

A library is checked when redbolt is about to use it, so an old one that is merely installed does no harm.
"""

from __future__ import annotations

import re
from functools import cache
from importlib import import_module
from typing import Final, NamedTuple
lazy from importlib import metadata

__all__ = ["REQUIREMENTS", "outdated_reason", "require_version"]


class Requirement(NamedTuple):
    """The oldest release of a library that redbolt works with.

    Attributes:
        package: the library's name for pip.
        minimum: the major and the minor version.
        attribute: the module's version attribute. If None, the version comes from the package's metadata,
            which a frozen program may lack.
    """

    package: str
    minimum: str
    attribute: str | None = "__version__"


REQUIREMENTS: Final = {
    "django": Requirement("Django", "6.1"),
    "sqlalchemy": Requirement("SQLAlchemy", "2.1"),
    "psycopg": Requirement("psycopg[binary]", "3.3"),
    "psycopg2": Requirement("psycopg2-binary", "2.9"),
    "asyncpg": Requirement("asyncpg", "0.32"),
    "pymysql": Requirement("PyMySQL[rsa]", "1.2", "VERSION"),  # its __version__ imitates mysqlclient's
    "aiomysql": Requirement("aiomysql", "0.3"),
    "MySQLdb": Requirement("mysqlclient", "2.3", "version_info"),
    "valkey": Requirement("valkey", "6.2"),
    "glide": Requirement("valkey-glide", "2.7", None),
    "glide_sync": Requirement("valkey-glide-sync", "2.7", None),
    "kazoo": Requirement("kazoo", "2.11"),
    "click": Requirement("click", "8.5", None),
}
"""The requirement for each top-level module."""


@cache
def require_version(module: str) -> None:
    """Raise ``ImportError`` if a library is too old. One that is not in `REQUIREMENTS` passes."""
    if reason := outdated_reason(module):
        raise ImportError(reason, name=module)


def outdated_reason(module: str) -> str:
    """Return an error message if a library is known to be too old, or else an empty string."""
    requirement = REQUIREMENTS.get(module)
    if requirement is None:
        return ""
    found = _installed_version(module, requirement)
    release = _major_and_minor(found)
    is_known = any(release)  # without its metadata, psycopg calls itself 0.0.0.0
    if not is_known or release >= _major_and_minor(requirement.minimum):
        return ""
    name = requirement.package.partition("[")[0]
    return (
        f"redbolt needs {name} {requirement.minimum} or later, but {found} is installed:"
        f' run `pip install "{requirement.package}>={requirement.minimum}"`'
    )


def _installed_version(module: str, requirement: Requirement) -> str:
    """Return a library's version, or an empty string if it is unknown."""
    if requirement.attribute is None:
        try:
            return metadata.version(requirement.package)
        except metadata.PackageNotFoundError:
            return ""
    version = getattr(import_module(module), requirement.attribute, "")
    if isinstance(version, tuple):
        return ".".join(map(str, version[:3]))
    return str(version).partition(" ")[0]  # psycopg2 appends its build options


def _major_and_minor(version: str) -> tuple[int, ...]:
    match = re.match(r"(\d+)\.(\d+)", version)
    return tuple(map(int, match.groups())) if match else ()
