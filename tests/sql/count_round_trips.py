"""Prints the round trips of locks after pauses. Arguments: the kind of database, its port and its CA.

It is a program, since Django can be set up only once in a process.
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
from tests.sql.logins import WAIT, engine_for
from tests.sql.pauses import rest
from tests.support.actors import Actor
from tests.support.clients import eventually
from tests.support.owners import TaskOwner, ThreadOwner
from tests.support.round_trips import Network

KIND, PORT, CA = sys.argv[1:]
WAYS = {"threads": (ThreadOwner, redbolt.sql.Lock), "tasks": (TaskOwner, redbolt.asyncio.sql.Lock)}
steps = []


def clock(seconds):
    steps.append(seconds)
    set_offset_ns(int(sum(steps) * 1e9))


def logins_at(port):
    option, driver = ("ssl_ca", "pymysql") if KIND == "mysql" else ("sslrootcert", "psycopg")
    url = f"{KIND}://shop:secret@127.0.0.1:{port}/shop?{option}={CA}"

    pymysql.install_as_MySQLdb()
    place = {"ENGINE": f"django.db.backends.{KIND}", "HOST": "127.0.0.1", "PORT": port, "NAME": "shop"}
    login = {"USER": "shop", "PASSWORD": "secret", "OPTIONS": {option: CA}}
    settings.configure(DATABASES={"default": place | login})
    django.setup()
    return {"URL": url, "Django": connection, "SQLAlchemy": engine_for(url, driver)}


def cycle(network, actor, lock, seconds):
    """The round trips of an acquire, and of a release so much later. The lease is renewed in between."""
    with network.counting() as acquire:
        assert actor.do(lock.acquire)

    clock(seconds)
    lock._session_backend.database._wake.set()
    eventually(lambda: actor.do(lock.left) > 100, WAIT, "it is renewed")
    with network.counting() as release:
        actor.do(lock.release)
    return acquire.round_trips + release.round_trips


def main(network):
    counts = {}
    logins = logins_at(network.port_for("127.0.0.1", int(PORT)))
    for login, way in product(logins, WAYS):
        new_owner, new_lock = WAYS[way]
        with new_owner() as owner:
            actor = Actor(owner)
            lock = new_lock(logins[login], "job", 120, blocking_timeout=WAIT)
            assert actor.do(lock.acquire)
            actor.do(lock.release)
            for seconds in (3, 50):
                rest(lock, clock, seconds)
                lock = new_lock(logins[login], "job", 120, blocking_timeout=WAIT)
                counts[f"{login}, {way}, {seconds} s"] = cycle(network, actor, lock, seconds)
        redbolt.close()
    print(json.dumps(counts))


redbolt._sql.row._SWEEP_EVERY = 1 << 63  # the clock must not move during a statement
with Network() as shared:
    main(shared)
