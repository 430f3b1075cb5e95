"""At the server's connection limit, a process keeps working with the one connection that it has."""

from contextlib import ExitStack, closing, contextmanager, suppress

import psycopg
import pymysql
import pytest

import redbolt
from redbolt.sql import Lock
from tests.support.clients import eventually
from tests.support.databases import MariaDB, PostgreSQL
from tests.support.programs import finish, program, send_line

pytestmark = [pytest.mark.optional, pytest.mark.gate]


@pytest.fixture(scope="module", params=["postgresql", "mariadb"])
def small_server(request):
    kind = PostgreSQL if request.param == "postgresql" else MariaDB
    with kind(options=["--max_connections=10"]) as server:
        yield server


@pytest.fixture(params=["server", "user"])
def database(request, small_server):
    """A server whose lowest connection limit is either the global limit or the per-user limit."""
    clause = "CONNECTION LIMIT" if small_server.kind == "postgresql" else "WITH MAX_USER_CONNECTIONS"
    small_server.admin(f"ALTER USER shop {clause} {3 if request.param == 'user' else 100}")
    yield small_server
    redbolt.close()
    eventually(lambda: not small_server.sessions(), 20)


@contextmanager
def exhaust_connections(database):
    """Open connections until the server refuses one, and keep them open during the block."""
    with ExitStack() as others:
        with suppress(psycopg.OperationalError, pymysql.OperationalError):
            while True:
                others.enter_context(closing(database.connect()))
        yield


def test_renewal_uses_the_call_connection_at_the_connection_limit(database, clock):
    with Lock(database.url, "job", 600) as lock, closing(database.connect(autocommit=True)) as observer:

        def expires():
            cursor = observer.cursor()
            cursor.execute("SELECT max(expires) FROM redbolt_locks")
            return cursor.fetchone()[0]

        before = expires()
        with exhaust_connections(database):
            clock(201)
            eventually(lambda: expires() > before, 20, "the lease is renewed")
            assert lock.owned()


@pytest.mark.parametrize("library", ["threads", "gevent", "eventlet"])
@pytest.mark.parametrize("surviving", ["calls", "renewals"])
def test_calls_releases_and_renewals_share_one_connection(database, library, surviving):
    with program(
        "sql_connection_limit", "share", url=database.url, library=library, needs_both=surviving != "calls"
    ) as child:
        call_session = int(child.stdout.readline() or finish(child))
        if surviving == "renewals":
            end = "SELECT pg_terminate_backend(%s)" if database.kind == "postgresql" else "KILL %s"
            database.admin(end, call_session)
            eventually(lambda: call_session not in database.sessions(), 20)

        with exhaust_connections(database):
            send_line(child)
            finish(child, 60)


def test_without_a_connection_the_error_names_the_limit(database):
    lock = Lock(database.url, "other job", blocking=False)
    with (
        exhaust_connections(database),
        pytest.raises(redbolt.NodesUnavailable, match="raise max_connections"),
    ):
        lock.acquire()
