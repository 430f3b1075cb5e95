"""Real PostgreSQL, PgBouncer and MariaDB servers. Each has the database ``shop``, whose owner ``shop`` has
the password ``secret``. REDBOLT_TEST_MYSQLD names a ``mysqld`` of MySQL to use in place of MariaDB, and
REDBOLT_TEST_INITDB the ``initdb`` of another PostgreSQL.
"""

import fcntl
import hashlib
import os
import shutil
import signal
import socket
import subprocess
import tempfile
from contextlib import closing, suppress
from pathlib import Path

import psycopg
import pymysql
import pytest

from . import peers
from .clients import eventually
from .optional_programs import find_program
from .ports import free_port

# The servers refuse to run as root.
AS_USER = {"user": "nobody", "group": "nogroup"} if os.geteuid() == 0 else {}

TEMPLATES = Path(__file__).parents[2] / "build" / "databases"


def program(name, package):
    """The path of a program. Without it the test is skipped; in CI that is an error."""
    if found := find_program(name):
        return found
    reason = f"{name} is not installed (Debian: apt-get install {package})"
    if os.environ.get("CI") or os.environ.get("REDBOLT_REQUIRE_PEERS"):
        raise RuntimeError(reason)
    pytest.skip(reason)


def _initdb():
    """The path of ``initdb``. The other PostgreSQL programs are in the same folder."""
    return Path(os.environ.get("REDBOLT_TEST_INITDB") or program("initdb", "postgresql")).resolve()


class Server:
    """A database server process that runs for the duration of a ``with`` block."""

    def __init__(self):
        self.port, self.process = free_port(), None
        # Root's TMPDIR may be inaccessible to the unprivileged user that runs the server.
        self._folder = tempfile.TemporaryDirectory(dir="/tmp" if AS_USER else None)
        self.home = Path(self._folder.name)
        if AS_USER:
            shutil.chown(self.home, **AS_USER)
        self.url = self.url_of()

    def url_of(self, login="shop:secret", port=None):
        return f"{self.kind}://{login}@127.0.0.1:{port or self.port}/shop"

    def __enter__(self):
        try:
            self.create()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *error):
        if self.process is not None:
            self.crash()
        self._folder.cleanup()

    def _popen(self, *command):
        environment = peers.environment()  # initdb hangs under AddressSanitizer
        with (self.home / "log").open("ab") as log:
            return subprocess.Popen(
                command, stdout=log, stderr=log, cwd=self.home, env=environment, **AS_USER
            )

    def _call(self, *command):
        assert self._popen(*command).wait() == 0, (self.home / "log").read_text()

    def _initialize(self, installer, *options, paths):
        """Create the folder ``data``. The installer runs once for its options; later servers get a copy.

        ``paths`` are the installer's first arguments, which name this server's own folders.
        """
        version = Path(installer).stat()
        key = repr((str(installer), version.st_size, version.st_mtime, options))
        template, data = TEMPLATES / hashlib.sha256(key.encode()).hexdigest()[:16], self.home / "data"
        TEMPLATES.mkdir(parents=True, exist_ok=True)
        with template.with_suffix(".lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if not template.exists():
                self._call(installer, *paths, *options)
                with tempfile.TemporaryDirectory(dir=TEMPLATES) as scratch:
                    shutil.copytree(data, Path(scratch, "data")).rename(template)
                return

        subprocess.run(["cp", "-R", template, data], check=True)
        data.chmod(0o700)
        if AS_USER:
            subprocess.run(["chown", "-R", "{user}:{group}".format(**AS_USER), data], check=True)

    def start(self):
        def is_ready():
            assert self.process.poll() is None, (self.home / "log").read_text()
            with suppress(OSError, psycopg.OperationalError, pymysql.OperationalError):
                return self.admin("SELECT 1")

        self.process = self._popen(*self.command)
        eventually(is_ready, 120, "the database answers")

    def crash(self):
        self.process.send_signal(self.crash_signal)
        self.process.wait()

    def admin(self, statement, *values):
        """Run a statement as the administrator, and return its rows."""
        with closing(self.connect(admin=True, autocommit=True)) as connection:
            cursor = connection.cursor()
            cursor.execute(statement, values or None)
            return list(cursor.fetchall()) if cursor.description else []


class PostgreSQL(Server):
    kind, crash_signal, _database = "postgresql", signal.SIGQUIT, "postgres"  # SIGQUIT skips the checkpoint
    now = "extract(epoch FROM statement_timestamp())"

    def __init__(self, fsync=False, options=()):
        """``options`` are further arguments for the server's command line."""
        super().__init__()
        self._fsync = fsync
        self._options = options

    def create(self):
        initdb = _initdb()
        self._initialize(
            initdb, "-U", "admin", "--no-sync", "--no-locale", "-E", "UTF8", paths=["-D", "data"]
        )
        rules = "host all,replication admin 127.0.0.1/32 trust\nhost all all 127.0.0.1/32 scram-sha-256\n"
        (self.home / "data/pg_hba.conf").write_text(rules)
        self._start_from(initdb.parent)
        self.admin("CREATE USER shop PASSWORD 'secret'")
        self.admin("CREATE DATABASE shop OWNER shop")
        self._database = "shop"

    def _start_from(self, programs):
        self.command = [programs / "postgres", "-D", "data", "-h", "127.0.0.1", "-p", str(self.port)]
        self.command += ["-k", "", "-N", "200", *([] if self._fsync else ["-F"]), *self._options]
        self.start()

    def configure(self, setting, value):
        """Change a setting of the running server."""
        self.admin(f"ALTER SYSTEM SET {setting} = '{value}'")
        self.admin("SELECT pg_reload_conf()")

    def connect(self, admin=False, autocommit=False):
        as_admin = f"postgresql://admin@127.0.0.1:{self.port}/{self._database}"
        return psycopg.connect(as_admin if admin else self.url, autocommit=autocommit)

    def sessions(self):
        return [pid for (pid,) in self.admin("SELECT pid FROM pg_stat_activity WHERE usename = 'shop'")]

    def end_sessions(self):
        self.admin("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'shop'")


class Standby(PostgreSQL):
    """Follows a primary by streaming replication, which is asynchronous at first."""

    _database = "shop"

    def __init__(self, primary):
        super().__init__()
        self.primary = primary

    def create(self):
        programs = _initdb().parent
        source = ["-h", "127.0.0.1", "-p", str(self.primary.port), "-U", "admin", "--checkpoint=fast"]
        self._call(programs / "pg_basebackup", *source, "-D", "data", "--write-recovery-conf", "--no-sync")
        self._start_from(programs)
        self._wait_for_replication([("streaming", "async")])

    def _wait_for_replication(self, wanted):
        query = "SELECT state, sync_state FROM pg_stat_replication"
        eventually(lambda: self.primary.admin(query) == wanted, 30, f"the replication is {wanted}")

    def catch_up(self):
        [(position,)] = self.primary.admin("SELECT pg_current_wal_lsn()")
        query = "SELECT 1 WHERE pg_last_wal_replay_lsn() >= %s"
        eventually(lambda: self.admin(query, position), 30, "the standby has caught up")

    def fall_behind(self):
        """Stop replicating from the primary."""
        self.configure("primary_conninfo", "")
        self._wait_for_replication([])

    def become_synchronous(self):
        self.primary.configure("synchronous_standby_names", "*")
        self._wait_for_replication([("streaming", "sync")])

    def take_over(self):
        """Crash the primary, and promote this standby."""
        self.primary.crash()
        assert self.admin("SELECT pg_promote()") == [(True,)]


class PgBouncer(Server):
    """A pooler with four server connections, which is fewer than it has clients."""

    kind, crash_signal = "postgresql", signal.SIGKILL

    def __init__(self, server, databases="[databases]\nshop = host=db\n", mode="transaction"):
        """``databases`` is PgBouncer's config section; ``host=db`` is replaced by the server's address."""
        super().__init__()
        self._mode = mode
        self._databases = databases.replace("host=db", f"host=127.0.0.1 port={server.port}")

    def create(self):
        (self.home / "users").write_text('"shop" "secret"\n')
        (self.home / "ini").write_text(
            f"{self._databases}[pgbouncer]\nmax_client_conn = 200\n"
            f"listen_addr = 127.0.0.1\nlisten_port = {self.port}\nunix_socket_dir =\nauth_file = users\n"
            f"auth_type = scram-sha-256\npool_mode = {self._mode}\n"
            "default_pool_size = 4\nserver_login_retry = 1\n"
        )
        for name in ("users", "ini"):
            (self.home / name).chmod(0o644)
        self.command = [program("pgbouncer", "pgbouncer"), "ini"]
        self.start()

    def connect(self, admin=False, autocommit=False):
        return psycopg.connect(self.url, autocommit=autocommit, prepare_threshold=None)


class MariaDB(Server):
    kind, crash_signal, _database = "mysql", signal.SIGKILL, None
    now = "UNIX_TIMESTAMP(NOW(6))"

    def __init__(self, fsync=False, options=()):
        """``options`` are further arguments for the server's command line."""
        super().__init__()
        self._fsync = fsync
        self._options = options

    def create(self):
        mysqld = os.environ.get("REDBOLT_TEST_MYSQLD")
        paths = ["--no-defaults", f"--datadir={self.home}/data", f"--tmpdir={self.home}"]
        log_size = "--innodb-redo-log-capacity=8M" if mysqld else "--innodb-log-file-size=8M"
        if mysqld:
            self._initialize(shutil.which(mysqld), log_size, "--initialize-insecure", paths=paths)
        else:
            install = program("mariadb-install-db", "mariadb-server")
            options = log_size, "--auth-root-authentication-method=normal", "--skip-test-db"
            self._initialize(install, *options, paths=paths)
        self.command = [
            mysqld or program("mariadbd", "mariadb-server"),
            *paths,
            log_size,
            f"--port={self.port}",
        ]
        self.command += ["--bind-address=127.0.0.1", f"--socket={self.home}/socket", "--loose-mysqlx=0"]
        self.command += [f"--innodb-flush-log-at-trx-commit={1 if self._fsync else 2}", "--skip-log-bin"]
        self.command += self._options
        self.start()
        for step in (
            "CREATE DATABASE shop",
            "CREATE USER shop IDENTIFIED BY 'secret'",
            "GRANT ALL ON shop.* TO shop",
        ):
            self.admin(step)
        self._database = "shop"

    def connect(self, admin=False, autocommit=False):
        settings = {"host": "127.0.0.1", "port": self.port, "database": self._database}
        if not admin:
            return pymysql.connect(user="shop", password="secret", autocommit=autocommit, **settings)

        # Preparing TLS takes PyMySQL a tenth of a second, and no server demands it on its Unix socket.
        connection = pymysql.connect(
            user="root", ssl_disabled=True, defer_connect=True, autocommit=autocommit, **settings
        )
        with socket.socket(socket.AF_UNIX) as sock:  # PyMySQL leaks its own socket if the connect fails
            sock.connect(f"{self.home}/socket")
            connection.connect(sock.dup())
        return connection

    def sessions(self):
        return [
            id for (id,) in self.admin("SELECT id FROM information_schema.processlist WHERE user = 'shop'")
        ]

    def end_sessions(self):
        for session in self.sessions():
            with suppress(pymysql.Error):  # the session has just ended
                self.admin(f"KILL {session}")


@pytest.fixture(scope="session")
def postgresql():
    with PostgreSQL() as server:
        yield server


@pytest.fixture(scope="session")
def mariadb():
    with MariaDB() as server:
        yield server
