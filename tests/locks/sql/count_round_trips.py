"""Prints the round trips of locks after idle periods. Arguments: the database kind, its port and its CA.

This is a separate program, since Django can be set up only once per process.
"""

import json
import sys
from itertools import product

import django
import pymysql
from django.conf import settings
from django.db import connection

import redbolt.asyncio.sql
import redbolt.sql
from redbolt._base.clock import set_offset_ns
from tests.locks.sql.helpers import TIMEOUT, engine_for
from tests.locks.sql.idle_time import stay_idle
from tests.support.actors import Actor
from tests.support.clients import eventually
from tests.support.owners import TaskOwner, ThreadOwner
from tests.support.round_trips import Network

KIND, PORT, CA = sys.argv[1:]
APIS = {"threads": (ThreadOwner, redbolt.sql.Lock), "tasks": (TaskOwner, redbolt.asyncio.sql.Lock)}
steps = []


def clock(seconds):
    steps.append(seconds)
    set_offset_ns(int(sum(steps) * 1e9))


def database_arguments(port):
    option, driver = ("ssl_ca", "pymysql") if KIND == "mysql" else ("sslrootcert", "psycopg")
    url = f"{KIND}://shop:secret@127.0.0.1:{port}/shop?{option}={CA}"

    pymysql.install_as_MySQLdb()
    address = {"ENGINE": f"django.db.backends.{KIND}", "HOST": "127.0.0.1", "PORT": port, "NAME": "shop"}
    credentials = {"USER": "shop", "PASSWORD": "secret", "OPTIONS": {option: CA}}
    settings.configure(DATABASES={"default": address | credentials})
    django.setup()
    return {"URL": url, "Django": connection, "SQLAlchemy": engine_for(url, driver)}


def cycle(network, actor, lock, seconds):
    """Count the round trips of an acquire, and of a release ``seconds`` later, with a renewal in between."""
    with network.counting() as acquire:
        assert actor.do(lock.acquire)

    clock(seconds)
    lock._session_backend.database._wake.set()
    eventually(lambda: actor.do(lock.left) > 100, TIMEOUT, "the lease is renewed")
    with network.counting() as release:
        actor.do(lock.release)
    return acquire.round_trips + release.round_trips


def main(network):
    counts = {}
    databases = database_arguments(network.port_for("127.0.0.1", int(PORT)))
    for source, api in product(databases, APIS):
        new_owner, new_lock = APIS[api]
        with new_owner() as owner:
            actor = Actor(owner)
            lock = new_lock(databases[source], "job", 120, blocking_timeout=TIMEOUT)
            assert actor.do(lock.acquire)
            actor.do(lock.release)
            for seconds in (3, 50):
                stay_idle(lock, clock, seconds)
                lock = new_lock(databases[source], "job", 120, blocking_timeout=TIMEOUT)
                counts[f"{source}, {api}, {seconds} s"] = cycle(network, actor, lock, seconds)
        redbolt.close()
    print(json.dumps(counts))


# Disable sweeps, since the clock must not jump while a background statement runs.
redbolt._locks.sql.row._SWEEP_EVERY = 1 << 63
with Network() as shared:
    main(shared)
