"""An optional library that is too old is refused with a clear message, but only if redbolt has to use it."""

import importlib
import subprocess
import sys
import tomllib
from importlib import metadata
from pathlib import Path
from types import SimpleNamespace

import pytest
from packaging.requirements import Requirement

from redbolt._base.versions import REQUIREMENTS, outdated_reason
from tests.long.interop.test_mysqlclient import PACKAGES as MYSQLCLIENT_PACKAGES

ROOT = Path(__file__).parents[2]
REDIS = "redis://127.0.0.1:1"
POSTGRESQL = "postgresql://127.0.0.1:1/shop"
MYSQL = "mysql://127.0.0.1:1/shop"

# The start of a program in which libraries claim an old version. Each argument is MODULE=VERSION.
AGE_LIBRARIES = """
import importlib, importlib.metadata, sys
from redbolt._base.versions import REQUIREMENTS
real_version = importlib.metadata.version
old = {}
for module, version in (argument.split("=") for argument in sys.argv[1:]):
    library = importlib.import_module(module)
    package, _, attribute = REQUIREMENTS[module]
    old[package] = version
    if attribute == "VERSION":
        library.VERSION = tuple(map(int, version.split(".")))
    elif attribute:
        setattr(library, attribute, version)
importlib.metadata.version = lambda package: old.get(package) or real_version(package)
del sys.argv[1:]
import redbolt, redbolt.sql
"""
DJANGO = """
from django.conf import settings
settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "shop",
                                          "HOST": "127.0.0.1", "PORT": 1}})
from django.db import connection
redbolt.sql.Lock(connection, "lock")
"""
GLIDE = "redbolt.Lock(library.GlideClientConfiguration([library.NodeAddress('127.0.0.1', 1)]), 'lock')"
COMPAT = f"from redbolt.compat.redis_py import Lock; Lock(library.from_url({REDIS!r}), 'lock')"


def lock_on_engine(url, driver):
    module, create = "sqlalchemy", "create_engine"
    if driver in ("asyncpg", "aiomysql"):
        module, create = "sqlalchemy.ext.asyncio", "create_async_engine"
    url = url.replace("://", f"+{driver}://")
    return f"from {module} import {create}; redbolt.sql.Lock({create}({url!r}), 'lock')"


USES = {
    "django-commit": ("django", "import redbolt.django"),
    "django-connection": ("django", DJANGO),
    "django-driver": ("psycopg", DJANGO),
    "sqlalchemy-commit": ("sqlalchemy", "import redbolt.sqlalchemy"),
    "sqlalchemy-async-commit": ("sqlalchemy", "import redbolt.asyncio.sqlalchemy"),
    "sqlalchemy-engine": ("sqlalchemy", lock_on_engine(POSTGRESQL, "psycopg")),
    "psycopg": ("psycopg", f"redbolt.sql.Lock({POSTGRESQL!r}, 'lock')"),
    "psycopg2": ("psycopg2", lock_on_engine(POSTGRESQL, "psycopg2")),
    "asyncpg": ("asyncpg", lock_on_engine(POSTGRESQL, "asyncpg")),
    "pymysql": ("pymysql", f"redbolt.sql.Lock({MYSQL!r}, 'lock')"),
    "aiomysql": ("aiomysql", lock_on_engine(MYSQL, "aiomysql")),
    "valkey": ("valkey", f"redbolt.Lock(library.from_url({REDIS!r}), 'lock')"),
    "valkey-compat": ("valkey", COMPAT),
    "glide": ("glide", GLIDE),
    "kazoo": ("kazoo", "import redbolt.zookeeper"),
    "click": ("click", "from redbolt._cli import main; main()"),
}


def old_version(module):
    major, minor = REQUIREMENTS[module].minimum.split(".")
    return f"{major}.{int(minor) - 1}.9"


def run_with_old(modules, code):
    arguments = [f"{module}={old_version(module)}" for module in modules]
    command = sys.executable, "-c", AGE_LIBRARIES + code, *arguments
    return subprocess.run(command, capture_output=True, text=True, timeout=120)


@pytest.mark.slow
@pytest.mark.parametrize("use", USES)
def test_using_an_old_library_says_what_to_install(use):
    module, code = USES[use]
    package, minimum, _ = REQUIREMENTS[module]
    result = run_with_old([module], code)
    assert result.stderr.endswith(
        f"redbolt needs {Requirement(package).name} {minimum} or later, but {old_version(module)} is"
        f' installed: run `pip install "{package}>={minimum}"`\n'
    )


@pytest.mark.slow
def test_the_command_reports_an_old_driver_without_a_traceback():
    code = f"from redbolt._cli import main; sys.argv += ['ls', '--node', {POSTGRESQL!r}]; main()"
    result = run_with_old(["psycopg"], code)
    assert "redbolt needs psycopg" in result.stderr
    assert "Traceback" not in result.stderr


@pytest.mark.slow
def test_old_libraries_that_redbolt_is_not_given_are_ignored(valkey):
    code = f"""
import redis, redbolt.compat
redbolt.compat.install()
client = redis.from_url({valkey.url!r})
with redbolt.Lock(client, "one", node_timeout=60), client.lock("two"):
    print(client.exists("one", "two"))
"""
    result = run_with_old(REQUIREMENTS.keys() - {"MySQLdb", "glide_sync"}, code)
    assert result.stdout == "2\n", result.stderr


@pytest.mark.parametrize(
    ("module", "attributes", "found"),
    [
        ("django", {"__version__": "6.0.12"}, "6.0.12"),
        ("django", {"__version__": "6.1a1"}, None),
        ("django", {"__version__": "10.0"}, None),
        ("django", {}, None),
        ("kazoo", {"__version__": "2.9.0"}, "2.9.0"),
        ("psycopg", {"__version__": "0.0.0.0"}, None),  # in a frozen program
        ("psycopg2", {"__version__": "2.8.6 (dt dec pq3 ext lo64)"}, "2.8.6"),
        ("pymysql", {"VERSION": (1, 1, 1, "final", 1), "__version__": "1.4.6"}, "1.1.1"),
        ("MySQLdb", {"version_info": (2, 2, 7, "final", 0)}, "2.2.7"),
    ],
)
def test_versions_are_read_in_each_librarys_format(monkeypatch, module, attributes, found):
    monkeypatch.setitem(sys.modules, module, SimpleNamespace(**attributes))
    reason = outdated_reason(module)
    assert f"but {found} is installed" in reason if found else reason == ""


def test_a_frozen_program_without_metadata_is_not_refused(monkeypatch):
    monkeypatch.setattr(sys, "path", [])
    with pytest.raises(metadata.PackageNotFoundError):
        metadata.version("click")
    assert outdated_reason("click") == ""


@pytest.mark.parametrize("module", sorted(REQUIREMENTS.keys() - {"MySQLdb", "glide_sync"}))
def test_the_installed_release_has_a_readable_version(monkeypatch, module):
    requirement = REQUIREMENTS[module]
    importlib.import_module(module)
    assert outdated_reason(module) == ""
    monkeypatch.setitem(REQUIREMENTS, module, requirement._replace(minimum="99.0"))
    assert f"but {metadata.version(Requirement(requirement.package).name)} is" in outdated_reason(module)


@pytest.mark.parametrize("module", REQUIREMENTS)
def test_the_minimum_is_the_version_that_the_project_requires(module):
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    groups = [*project["project"]["optional-dependencies"].values(), *project["dependency-groups"].values()]
    # These two are installed outside the environment of the tests.
    groups += [MYSQLCLIENT_PACKAGES, (ROOT / "bench/pins/valkey-glide-sync.txt").read_text().split()]
    declared = [Requirement(line) for group in groups for line in group if isinstance(line, str)]

    name = Requirement(REQUIREMENTS[module].package).name.lower()
    bounds = [bound for one in declared if one.name.lower() == name for bound in one.specifier]
    minimums = {".".join(bound.version.split(".")[:2]) for bound in bounds if bound.operator != "<"}
    assert minimums == {REQUIREMENTS[module].minimum}
