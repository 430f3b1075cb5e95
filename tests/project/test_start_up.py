"""A process loads what its locks need when it starts, and leaves the costly rest unloaded."""

import os
import subprocess
import sys

import pytest

from tests.support.clients import SLACK

OTHER_LIBRARIES = {"valkey", "glide", "django", "sqlalchemy", "kazoo", "psycopg", "pymysql"}
UNUSED_PARTS = {
    "redbolt.asyncio",
    "redbolt.monitoring",
    "redbolt._locks.redis.transaction",
    "redbolt._locks.sql",
    "redbolt._services.idempotent",
    "redbolt._services.stock",
    "redbolt._tools.local",
}
INSTALL = "import redbolt.compat; redbolt.compat.install()"


def modules_added_by(code, after="import redis"):
    program = f"import sys\n{after}\nbefore = set(sys.modules)\n{code}\nprint(*sys.modules.keys() - before)"
    environment = {name: value for name, value in os.environ.items() if name != "PYTHON_LAZY_IMPORTS"}
    command = sys.executable, "-c", program
    return set(subprocess.check_output(command, env=environment, text=True, timeout=60 * SLACK).split())


def test_install_leaves_heavy_modules_unloaded():
    modules = modules_added_by(INSTALL)
    standard = {"decimal", "difflib", "email.message", "multiprocessing", "zipfile"}
    assert "redbolt.compat" in modules
    assert not modules & (OTHER_LIBRARIES | UNUSED_PARTS | standard | {"click", "redbolt._services"})


def test_the_command_leaves_heavy_modules_unloaded():
    modules = modules_added_by("import redbolt._cli.commands")
    assert "click" in modules
    assert not modules & (OTHER_LIBRARIES | UNUSED_PARTS | {"redbolt._cli.demo", "redbolt._cli.doctor"})


@pytest.mark.slow
def test_a_preloaded_worker_imports_no_lock_code(valkey):
    code = f"""
client = redis.from_url({valkey.url!r})
with client.lock("installed", 60), redbolt.Lock(client, "own", node_timeout=60):
    pass
"""
    modules = modules_added_by(code, after=f"import redis; {INSTALL}")
    assert not {name for name in modules if name.startswith(("redbolt._locks.", "redbolt.compat."))}
