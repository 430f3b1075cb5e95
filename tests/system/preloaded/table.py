"""A row for each public class and decorator that talks to a server.

A row's function creates objects, as a module of an application does. It returns the function that each
request then calls, with the id of an order.
"""

import sys
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import redis

import redbolt
import redbolt.admin
import redbolt.compat.redis_py
import redbolt.sql
import redbolt.zookeeper
from tests.support.clients import SLACK
from tests.support.programs.concurrent_callers import redis_client
from tests.system.preloaded.section import CALLERS

ONE_REDIS = ("server", "sentinel", "cluster")
QUORUM = ("quorum",)
ZOOKEEPER = ("zookeeper",)
SQL = ("postgresql", "mariadb")
REDIS = (*ONE_REDIS, *QUORUM)
BACKENDS = (*REDIS, *ZOOKEEPER, *SQL)

WARM_UP = "warm-up"  # the order of a single call before the patch
TIMEOUT = 20 * SLACK  # seconds; only a blocked worker takes so long


class Row(NamedTuple):
    """One use of a public name, and what its callers must see.

    Attributes:
        label: the name below ``redbolt``, and after a hyphen the way in which it is used.
        holders: how many callers may be in the section at once.
        entries: how many callers get into the section.
        refuses: whether the other callers end while the first is in the section.
        uses_redis_py: whether redis-py sends the requests, instead of an engine.
        imports: modules for the fork server to import, which only saves time.
    """

    label: str
    create: Callable
    backends: tuple[str, ...] = ONE_REDIS
    holders: int = 1
    entries: int = CALLERS
    refuses: bool = False
    uses_redis_py: bool = False
    needs_fork: bool = False
    imports: tuple[str, ...] = ()
    after_patch: Callable | None = None

    @property
    def subject(self):
        return self.label.partition("-")[0]


def options_for(address):
    """A quorum's default timeout for a node is too short for a busy machine."""
    return {"node_timeout": TIMEOUT} if isinstance(address, list) else {}


def connect(address):
    return redbolt.connect(address, **options_for(address))


def holding(make_lock, *arguments, **options):
    """All callers share one lock, and wait for it."""

    def create(address, name, section):
        lock = make_lock(address, name, *arguments, **options)

        def call(order):
            with lock:
                section.run()

        return call

    return create


def trying(make_lock):
    """All callers share one lock, and make a single attempt."""

    def create(address, name, section):
        lock = make_lock(address, name)

        def call(order):
            if lock.acquire(blocking=False):
                section.run()
                lock.release()

        return call

    return create


def asking(make_query):
    """All callers make a call that excludes nobody."""

    def create(address, name, section):
        query = make_query(address, name)

        def call(order):
            query()
            section.run()

        return call

    return create


def query_row(label, make_query, backends=ONE_REDIS, **options):
    return Row(label, asking(make_query), backends, holders=CALLERS, **options)


def lock_for_each_call(make_factory):
    def create(address, name, section):
        factory = make_factory(address)

        def call(order):
            make_lock = factory.red_lock if isinstance(address, list) else factory.lock
            with make_lock(name, blocking_timeout=TIMEOUT):
                section.run()

        return call

    return create


def multi_lock(address, name):
    return connect(address).multi_lock(f"{name}:chair", f"{name}:table")


def side_of(read_write_class, side):
    return lambda address, name: getattr(read_write_class(address, name), side)


def compat_lock(address, name):
    return redbolt.compat.redis_py.Lock(redis_client(redis, address), name, timeout=TIMEOUT)


def installed_client(address):
    redbolt.compat.install()
    return redis_client(redis, address)


def installed_lock(address, name):
    return installed_client(address).lock(name, timeout=TIMEOUT)


def locker(address, name, section):
    keys = redbolt.Locker(address)

    def call(order):
        token = keys.acquire(name, blocking_timeout=TIMEOUT)
        section.run()
        assert keys.extend(name, token, TIMEOUT)
        assert keys.release(name, token)

    return call


def plain_semaphore(address, name, section):
    semaphore = redbolt.PlainSemaphore(address, name)

    def call(order):
        semaphore.set_permits(1)
        with semaphore:
            section.run()

    return call


def count_down_latch(address, name, section):
    latch = redbolt.CountDownLatch(address, name)

    def call(order):
        latch.set_count(1 if order == WARM_UP else CALLERS)
        latch.count_down()
        assert latch.wait(TIMEOUT)
        section.run()

    return call


def rate_limiter(address, name, section):
    limiter = redbolt.RateLimiter(address, name, "1/h")

    def call(order):
        if order == WARM_UP:
            limiter.peek()
        elif limiter.acquire(blocking=False):
            section.run()
        else:
            # The wait would take an hour, and the timeout fires only if other greenlets can run.
            library = sys.modules.get("gevent") or sys.modules["eventlet"]
            with library.Timeout(0.2, False):
                limiter.acquire()
                section.run()

    return call


def last_item(address, name, section):
    stock = redbolt.Stock(address, prefix=f"{{{name}}}:")

    def call(order):
        stock.add({"chair": 1}, id=f"delivery:{order}")
        try:
            stock.take({"chair": 1})
        except redbolt.OutOfStock:
            return
        section.run()

    return call


def transaction(address, name, section):
    lock = redbolt.Lock(address, f"{{{name}}}:lock")
    key = f"{{{name}}}:order"

    def call(order):
        with lock.transaction(key) as writes:
            section.run()
            writes.set(key, order)

    return call


def locked(address, name, section):
    decorator = redbolt.locked(address, name, **options_for(address))
    return decorator(lambda order: section.run())


def once(address, name, section):
    decorator = redbolt.once(address, name + ":{order}", every="1h", **options_for(address))
    return decorator(lambda order: section.run())


def idempotent(address, name, section):
    decorator = redbolt.idempotent(address, name + ":{order}", keep=600)
    return decorator(lambda order: section.run())


def election(address, name, section):
    servers = connect(address)

    def call(order):
        with servers.leader(name) as candidate:
            assert candidate.wait(TIMEOUT)
            section.run()

    return call


def inherited_candidate(address, name, section):
    """A candidate campaigns from its creation on, and only in the process that created it."""
    inherited = redbolt.leader(address, f"{name}:parent", **options_for(address))
    assert inherited.wait(TIMEOUT)
    campaign = election(address, name, section)

    def call(order):
        assert inherited.wait(TIMEOUT) == (order == WARM_UP)
        campaign(order)

    return call


def django_transaction(address, name, section):
    import django.conf
    import django.db

    from redbolt.django import hold_until_commit

    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
    django.conf.settings.configure(DATABASES={"default": database})
    django.setup()
    lock = redbolt.Lock(address, name)

    def call(order):
        try:
            with django.db.transaction.atomic():
                hold_until_commit(lock)
                section.run()
        finally:
            django.db.connection.connection.close()  # Django never closes a database in memory
            del django.db.connections["default"]

    return call


def separate_django_connections():
    """After a late patch, all greenlets share one connection, and Django's own ``atomic`` fails."""
    import asgiref.local
    import django.db

    django.db.connections._connections = asgiref.local.Local(thread_critical=True)


def sqlalchemy_transaction(address, name, section):
    import sqlalchemy.orm

    from redbolt.sqlalchemy import hold_until_commit

    engine = sqlalchemy.create_engine("sqlite://", poolclass=sqlalchemy.QueuePool)
    sessions = sqlalchemy.orm.sessionmaker(engine)
    lock = redbolt.Lock(address, name)

    def call(order):
        with sessions.begin() as session:
            hold_until_commit(lock, session)
            session.execute(sqlalchemy.select(1))
            section.run()

    return call


def bound(function):
    return lambda address, name: partial(function, address, name)


def listing(address, name):
    return lambda: list(redbolt.admin.ls(address, name))


def locked_query(make_lock):
    return lambda address, name: make_lock(address, name).locked


ON_QUORUM = {"node_timeout": TIMEOUT, "blocking_timeout": TIMEOUT}

ROWS = [
    Row("Lock", holding(redbolt.Lock)),
    Row("Lock-try", trying(redbolt.Lock), entries=1, refuses=True),
    query_row("Lock-locked", locked_query(redbolt.Lock)),
    Row("ReentrantLock", holding(redbolt.ReentrantLock)),
    Row("FairLock", holding(redbolt.FairLock)),
    Row("FencedLock", holding(redbolt.FencedLock)),
    Row("MultiLock", holding(multi_lock)),
    Row("ReadWriteLock", holding(side_of(redbolt.ReadWriteLock, "write"))),
    Row("read_write.ReadLock", holding(side_of(redbolt.ReadWriteLock, "read")), holders=CALLERS),
    Row("read_write.WriteLock-try", trying(side_of(redbolt.ReadWriteLock, "write")), entries=1, refuses=True),
    Row("Semaphore", holding(redbolt.Semaphore, 2), holders=2),
    Row("PlainSemaphore", plain_semaphore),
    Row("CountDownLatch", count_down_latch, holders=CALLERS),
    Row("Locker", locker),
    Row("RateLimiter", rate_limiter, entries=1),
    Row("Stock", last_item, entries=1),
    Row("Transaction", transaction),
    Row("idempotent", idempotent, entries=1),
    query_row("forget_result", bound(redbolt.forget_result)),
    Row("compat.redis_py.Lock", holding(compat_lock)),
    Row("compat.install", holding(installed_lock)),
    Row("compat.install-try", trying(installed_lock), entries=1, refuses=True),
    Row("compat.install-each_call", lock_for_each_call(installed_client)),
    Row(
        "django.hold_until_commit",
        django_transaction,
        imports=("django.db.models", "django.urls"),
        after_patch=separate_django_connections,
    ),
    Row("sqlalchemy.hold_until_commit", sqlalchemy_transaction, imports=("sqlalchemy.orm",)),
    Row("RedLock", holding(redbolt.RedLock, **ON_QUORUM), QUORUM),
    Row("ReentrantRedLock", holding(redbolt.ReentrantRedLock, **ON_QUORUM), QUORUM),
    query_row("RedLock-locked", locked_query(partial(redbolt.RedLock, **ON_QUORUM)), QUORUM),
    Row("zookeeper.Lock", holding(redbolt.zookeeper.Lock), ZOOKEEPER),
    Row("zookeeper.ReentrantLock", holding(redbolt.zookeeper.ReentrantLock), ZOOKEEPER),
    Row("zookeeper.MultiLock", holding(multi_lock), ZOOKEEPER),
    Row("zookeeper.ReadWriteLock", holding(side_of(redbolt.zookeeper.ReadWriteLock, "write")), ZOOKEEPER),
    Row("zookeeper.Semaphore", holding(redbolt.zookeeper.Semaphore, 2), ZOOKEEPER, holders=2),
    Row("zookeeper.Servers", lock_for_each_call(redbolt.zookeeper.connect), ZOOKEEPER),
    Row("sql.Lock", holding(redbolt.sql.Lock), SQL),
    Row("sql.ReentrantLock", holding(redbolt.sql.ReentrantLock), SQL),
    Row("sql.MultiLock", holding(multi_lock), SQL),
    Row("sql.Servers", lock_for_each_call(redbolt.sql.connect), SQL),
    Row("servers.Servers", lock_for_each_call(connect), REDIS),
    Row("locked", locked, BACKENDS),
    Row("once", once, BACKENDS, entries=1, refuses=True),
    Row("election.Leader", election, BACKENDS),
    Row("leader", inherited_candidate, BACKENDS, needs_fork=True),
    query_row("admin.who", bound(redbolt.admin.who), BACKENDS, uses_redis_py=True),
    query_row("admin.ls", listing, BACKENDS, uses_redis_py=True),
    query_row("admin.reset", bound(redbolt.admin.reset), uses_redis_py=True),
]
