"""Locks in a process that has set up Django. Arguments: the backend, the port and the scenario name."""

import pickle
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import django
import psycopg
import pymysql
from django.conf import settings
from django.db import connection, connections, transaction
from django.db.backends.signals import connection_created

import redbolt
from redbolt._base.clock import now_ns
from redbolt.sql import Lock, ReentrantLock

BACKEND, PORT, SCENARIO = sys.argv[1:]
IS_MYSQL = BACKEND != "postgresql"
TIMEOUT = 30


def admin(statement, database="shop"):
    if IS_MYSQL:
        opened = pymysql.connect(host="127.0.0.1", port=int(PORT), user="root", database=database)
    else:
        opened = psycopg.connect(host="127.0.0.1", port=PORT, user="admin", dbname=database, autocommit=True)
    with closing(opened):
        cursor = opened.cursor()
        cursor.execute(statement)
        return list(cursor.fetchall()) if cursor.description else []


def set_up(**options):
    pymysql.install_as_MySQLdb()
    # Mysqlclient has no wheels, so imitate it with a module that is distinct from PyMySQL.
    if BACKEND == "mysqlclient":
        sys.modules["MySQLdb"] = type(sys)("MySQLdb")
        vars(sys.modules["MySQLdb"]).update(vars(pymysql), connect=None)

    engine = f"django.db.backends.{'mysql' if IS_MYSQL else 'postgresql'}"
    credentials = {"NAME": "shop", "USER": "visitor", "PASSWORD": "secret", "HOST": "127.0.0.1", "PORT": PORT}
    settings.configure(DATABASES={"default": {"ENGINE": engine, **credentials, "OPTIONS": options}})
    django.setup()


def held_lock_names(database):
    return sorted(
        bytes(name) for (name,) in admin("SELECT name FROM redbolt_locks WHERE token <> ''", database)
    )


def switched_database():
    admin("GRANT ALL ON test_shop.* TO visitor" if IS_MYSQL else "ALTER USER visitor CREATEDB")
    set_up()
    lock = ReentrantLock(connection, "module", blocking_timeout=TIMEOUT)
    former = Lock(connection, "former", blocking_timeout=TIMEOUT)
    assert former.acquire()

    connection.creation.create_test_db(verbosity=0, serialize=False)
    try:
        with lock, transaction.atomic():
            lock.verify(connection)
            assert (held_lock_names("shop"), held_lock_names("test_shop")) == ([b"former"], [b"module"])
            assert lock._lock_identity == ReentrantLock(connection, "module")._lock_identity

        # A lease from before the switch must reconnect to the old database for its renewals.
        with closing(former._address.connect()) as again:
            assert again.run("SELECT name FROM redbolt_locks", {}, now_ns() + TIMEOUT * 10**9) == [
                (b"former",)
            ]
        former.release()
    finally:
        redbolt.close()
        connection.creation.destroy_test_db("shop", verbosity=0)

    with lock:
        assert held_lock_names("shop") == [b"module"]


def role_and_signal():
    def choose_schema(**signal):
        connections["default"].cursor().execute("SET search_path TO signalled")

    admin("CREATE SCHEMA signalled AUTHORIZATION shop")
    try:
        # Locks must bypass Django's pool. Any use of the pool fails, since psycopg_pool is not installed.
        set_up(assume_role="shop", pool=True)
        connection_created.connect(choose_schema)
        with pickle.loads(pickle.dumps(Lock(connection, "job", blocking_timeout=TIMEOUT))):
            tables = admin("SELECT schemaname, tableowner FROM pg_tables WHERE tablename = 'redbolt_locks'")
        assert tables == [("signalled", "shop")]
    finally:
        admin("DROP SCHEMA signalled CASCADE")


def expiring_passwords():
    def replace_password(password):
        admin(f"ALTER USER visitor {'IDENTIFIED BY' if IS_MYSQL else 'PASSWORD'} '{password}'")
        connection.settings_dict["PASSWORD"] = password

    def database_of_new_lock():
        return Lock(connection, "other")._session_backend.database

    set_up()
    lock = Lock(connection, "job", blocking_timeout=TIMEOUT)
    database = database_of_new_lock()

    for password in ("first", "second"):
        replace_password(password)
        with lock, ThreadPoolExecutor(1) as pool:
            assert pool.submit(database_of_new_lock).result() is database
        redbolt.close()


if __name__ == "__main__":
    globals()[SCENARIO]()
    print("done")
