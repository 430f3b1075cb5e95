"""SQL locks in Django with the real mysqlclient driver, with and without a pooling backend."""

import json
import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.databases import mariadb, program  # noqa: F401
from tests.support.docs import ROOT
from tests.support.tls_databases import UNCERTIFIED, tls_mariadb  # noqa: F401

pytestmark = [pytest.mark.peers, pytest.mark.slow]

PACKAGES = "mysqlclient>=2.3", "django-db-connection-pool>=1.2.6", "sqlparams>=6.2"
ENGINES = "django.db.backends.mysql", "dj_db_conn_pool.backends.mysql"


@pytest.fixture(scope="module")
def packages():
    """Install the packages in a separate folder. In the virtual environment, they would change the driver of
    all other tests.
    """
    program("mariadb_config", "libmariadb-dev pkg-config")
    folder = ROOT / "build" / f"mysqlclient-{sys.implementation.cache_tag}"
    if not (folder / "MySQLdb").exists():
        install = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--target", folder]
        subprocess.run([*install, *PACKAGES], check=True)
    return folder


def lock_timeouts(packages, server, **changes):
    """Take a lock, and return the lock timeouts of the application's connections."""
    credentials = {
        "NAME": "shop",
        "USER": "shop",
        "PASSWORD": "secret",
        "HOST": "127.0.0.1",
        "PORT": server.port,
    }
    settings = {"ENGINE": ENGINES[0], **credentials, **changes}
    command = [sys.executable, Path(__file__).with_name("django_on_mysqlclient.py"), json.dumps(settings)]
    environment = os.environ | {"PYTHONPATH": str(packages), "MYSQL_UNIX_PORT": f"{server.home}/socket"}
    result = subprocess.run(
        command, env=environment, capture_output=True, text=True, timeout=100, check=False
    )
    assert result.returncode == 0, result.stderr
    return result.stdout.split()


@pytest.mark.parametrize("engine", ENGINES)
def test_the_connections_of_the_application_keep_their_settings(packages, mariadb, engine):  # noqa: F811
    assert lock_timeouts(packages, mariadb, ENGINE=engine) == ["50"]


def test_lock_accepts_mysqlclient_specific_options(packages, mariadb):  # noqa: F811
    options = {"init_command": "SET time_zone = '+00:00'; SET wait_timeout = 600", "compress": True}
    assert lock_timeouts(packages, mariadb, OPTIONS=options) == ["50"]


def test_localhost_connects_through_the_unix_socket(packages, mariadb):  # noqa: F811
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        assert lock_timeouts(packages, mariadb, HOST="localhost", PORT=closed.getsockname()[1]) == ["50"]


def test_credentials_are_read_from_an_option_file(packages, mariadb, tmp_path):  # noqa: F811
    (tmp_path / "my.cnf").write_text("[client]\nuser = shop\npassword = secret\ndatabase = shop\n")
    options = {"read_default_file": str(tmp_path / "my.cnf")}
    assert lock_timeouts(packages, mariadb, NAME="", USER="", PASSWORD="", OPTIONS=options) == ["50"]


def test_ssl_ca_option_alone_does_not_verify_the_host_name(packages, tls_mariadb):  # noqa: F811
    options = {"ssl": {"ca": str(tls_mariadb.certificate.path)}}
    assert lock_timeouts(packages, tls_mariadb, HOST=UNCERTIFIED, OPTIONS=options) == ["50"]
