"""The objects that earlier releases can pickle, each as the expression that creates it.

``python -m tests.upgrade.samples.objects URL EXPRESSION ...`` writes a pickled dictionary of their pickles.
The samples are stored by expression, so do not edit one.
"""

import pickle
import sys
from importlib import import_module
from urllib.parse import urlsplit

import redis.asyncio

import redbolt.asyncio
import redbolt.local
import redbolt.monitoring


def in_both_apis(*calls):
    return [f"{module}.{call}" for module in ("redbolt", "redbolt.asyncio") for call in calls]


def locks_for_each_client(call):
    """Return expressions for sync and async locks on redis-py and valkey-py clients.

    ``call`` creates the client. Any ``{}`` in it stands for "Redis" or "Valkey".
    """
    return [
        f"redbolt{api}.Lock({library}{api}.{call.format(library.title())}, 'name')"
        for api in ("", ".asyncio")
        for library in ("redis", "valkey")
    ]


BY_URL = in_both_apis("Lock(url, 'name')")
LOCKS = [
    *BY_URL,
    *locks_for_each_client("from_url(url)"),
    *in_both_apis(
        "Lock(url, b'name', 7, prefix='shop:', fence=True, renew=True, max_hold=60, retry=redbolt.Retry(2))",
        "Lock(url, 'name', confirm_release=False)",
        "Lock(url, 'name', max_hold=20)",
        "RedLock([url], 'name')",
        "RedLock([url], 'name', confirm_release=False)",
        "ReentrantLock(url, 'name')",
        "ReentrantLock(url, 'name', confirm_reentry=False)",
        "ReentrantRedLock([url], 'name')",
        "ReadWriteLock(url, 'name', confirm_reentry=False).write",
        "FairLock(url, 'name')",
        "FencedLock(url, 'name')",
        "Semaphore(url, 'name', 1)",
        "Semaphore(url, 'name', 1, thread_local=False)",
        "ReadWriteLock(url, 'name').write",
        "read_write.WriteLock(url, 'name')",
    ),
    "redbolt.Lock(glide.GlideClientConfiguration([address, address]), 'name')",
    "changed(redbolt.Lock(url, 'name', 5), blocking=False, blocking_timeout=3)",
    "redbolt.MultiLock(redbolt.Lock(url, 'a'), redbolt.Lock(url, 'b'))",
    "redbolt.MultiLock(redbolt.Lock(url, 'a'), redbolt.Lock(url, 'b', blocking=False))",
    "redbolt.asyncio.MultiLock(redbolt.asyncio.Lock(url, 'a'), redbolt.asyncio.Lock(url, 'b'))",
]
READ_WRITE_LOCKS = in_both_apis("ReadWriteLock(url, 'name')")
LATCHES = in_both_apis("CountDownLatch(url, 'name')")
PLAIN_SEMAPHORES = in_both_apis("PlainSemaphore(url, 'name')")
READ_LOCKS = in_both_apis("ReadWriteLock(url, 'name').read")
LOCKERS = in_both_apis("Locker(url, prefix='shop:')", "Locker([url])")
SERVERS = in_both_apis("connect(url, prefix='shop:')")
STOCKS = in_both_apis(
    "Stock(url, 'shop:', keep='1h', log='changes', lock='lock:{article}', blocking_timeout=0, node_timeout=5)"
)
DEFAULT_STOCKS = [
    *in_both_apis("Stock(url, node_timeout=5)", "connect(url, prefix='shop:').stock(node_timeout=5)"),
    "redbolt.Stock(redis.from_url(url), node_timeout=5)",
    "redbolt.asyncio.Stock(valkey.asyncio.from_url(url), node_timeout=5)",
]
RATE_LIMITERS = in_both_apis(
    "RateLimiter(url, 'name', '3/h', blocking=False, node_timeout=5)",
    "RateLimiter(url, b'name', '9/min', (3, 3600), prefix='shop:', blocking_timeout=1, node_timeout=5)",
)
LIMITERS_WITH_QUOTAS = in_both_apis(
    "RateLimiter(url, 'name', '9/h', quotas={'tokens': '5/h'}, blocking=False)"
)
BEHIND_SENTINEL = [*BY_URL, *locks_for_each_client("Sentinel([(host, port)]).master_for('main')")]
IN_CLUSTER = [*BY_URL, *locks_for_each_client("cluster.{}Cluster(host, port)")]
ON_ZOOKEEPER = in_both_apis(
    "zookeeper.Lock(url, 'name')",
    "zookeeper.ReentrantLock(url, 'name')",
    "zookeeper.Semaphore(url, 'name', 1)",
    "zookeeper.ReadWriteLock(url, 'name').write",
)
ON_ZOOKEEPER += [
    f"{api}MultiLock({api}Lock(url, 'a'), {api}Lock(url, 'b'))" for api in in_both_apis("zookeeper.")
]
ZOOKEEPER_SERVERS = in_both_apis("zookeeper.connect(f'zookeeper://{host}:{port}', prefix='shop:')")
ZOOKEEPER_READ_WRITE_LOCKS = in_both_apis("zookeeper.ReadWriteLock(f'zookeeper://{host}:{port}', 'name')")
ON_DATABASE = in_both_apis(
    "sql.Lock(url, 'name')",
    "sql.Lock(url, b'name', 70, prefix='shop:', blocking_timeout=3, max_hold=600)",
    "sql.ReentrantLock(url, 'name')",
    "connect(url, prefix='shop:').lock('name')",
)
ON_DATABASE += [f"{api}MultiLock({api}Lock(url, 'a'), {api}Lock(url, 'b'))" for api in in_both_apis("sql.")]
IN_SCHEMA = in_both_apis("sql.Lock(url, 'name', schema='locks')")
DATABASE_SERVERS = in_both_apis("sql.connect(url, prefix='shop:')")
UNCONNECTED = [
    *(f"redbolt.Lock(f'{scheme}://{{host}}:{{port}}', 'name')" for scheme in ("rediss", "cluster")),
    "redbolt.Lock(f'sentinel://{host}:{port}/main', 'name')",
    "redbolt.Lock(redis.Sentinel([(host, port)], min_other_sentinels=1).master_for('main'), 'name')",
    "redbolt.Lock(redis.Redis(host, port, ssl=True), 'name')",
    "redbolt.Lock(f'rediss://{host}:{port}?ssl_include_verify_flags=VERIFY_X509_STRICT"
    "&ssl_exclude_verify_flags=VERIFY_X509_PARTIAL_CHAIN', 'name')",
    "redbolt.Lock(glide.GlideClusterClientConfiguration([address], address_resolver=resolve), 'name')",
    *(each.replace("url", "f'zookeeper://{host}:{port}'") for each in ON_ZOOKEEPER),
]
"""Locks on server types that the test does not start. Unpickling them needs no connection."""
OVER_TLS = [
    *in_both_apis("Lock(url + '?ssl_cert_reqs=none', 'name')"),
    "redbolt.Lock(url + '?ssl_cert_reqs=none&ssl_exclude_verify_flags=VERIFY_X509_STRICT', 'name')",
    "redbolt.Lock(redis.Redis(host, port, ssl=True, ssl_cert_reqs='none'), 'name')",
    "redbolt.asyncio.Lock(redis.asyncio.Redis(host=host, port=port, ssl=True, ssl_cert_reqs='none'), 'name')",
]
"""Locks whose pickles contain the connection options of the installed redis-py."""
VALUES = [
    "redbolt.Node.from_url(url)",
    "redbolt.Retry(3, 0.5)",
    "redbolt.engine('pure')",
    "redbolt.Grant(validity=1.5, token=b'token', validity_ms=1500, servers=1)",
    "redbolt.Field('key', 'name')",
    "redbolt.Member('key', 'name')",
    "redbolt.Holder(b'token', 'host', 17, 'caller', 'shop.py:3', 1.0, 2.0)",
    "list(redbolt.lease.State)",
    "event()",
    "redbolt.Admission(1.5)",
    "redbolt.RateLimiter(url, 'rate', '1/h', node_timeout=5).acquire()",
    "redbolt.Stock(url, node_timeout=5).add({'table': 2, 7: 1})",
    "redbolt.admin.Held('name', 'node', 'lock', 'token', 'host', 17, left=1.5)",
    "counted(redbolt.monitoring.Counts())",
    "counted(redbolt.monitoring.Counts()).waited",
    "counted(redbolt.monitoring.Stats())",
    "redbolt.Count(3, 2)",
    "redbolt.Order('id', 'sold', {'chair': 2}, 'ann', None)",
    "redbolt.Admission(1.5, limit=9, remaining=0, reset_after=3.0)",
    "redbolt.monitoring.Call('take', 'ok', 'stock:', 'Stock', 0.5)",
    "redbolt.monitoring.CallCounts()",
    "redbolt.monitoring.Counts(waiting=2)",
]
LOST = "redbolt.Lock(url, 'name').lost"
UNSTARTED = [f"redbolt.local.{name}()" for name in ("LocalNodes", "LocalCluster", "LocalSentinels")]
HOLDER = "holder_of(redbolt.Lock(url, 'held'))"
ERRORS = [
    "redbolt.RedboltError('message')",
    *(
        f"redbolt.{name}('message', 'name', {{'node': 'cause'}})"
        for name in (
            "LockError", "LockLost", "LockNotOwned", "LockTimeout", "NodesUnavailable", "ReleaseUnconfirmed",
            "SetupError", "TransactionError", "FingerprintMismatch", "ResultUnavailable",
        )
    ),
    "changed(redbolt.TransactionConflict('message', 'name'), key='stock')",
    "redbolt.OrderMismatch('message', 'name')",
    "redbolt.OutcomeUnknown('message', 'name', {'node': 'cause'})",
    "changed(redbolt.OutOfStock('message', 'name'), short={'chair': 2})",
    "changed(redbolt.OverLimit('message', 'name'), short={7: 1})",
    "changed(redbolt.OrderEnded('message', 'name'), state='expired')",
    "changed(redbolt.RateLimited('message', 'name'), retry_after=1.5)",
]  # fmt: skip
SERVER_FULL = "redbolt.errors._ServerFull('message', 'name')"
VALKEY_ERROR = "raised_by(redbolt.Lock(valkey.from_url(url), 'name').release)"
VALKEY_STOCK_ERROR = "raised_by(redbolt.Stock(valkey.from_url(url), node_timeout=5).take, {'chair': 2})"
ON_ONE_NODE = [
    *LOCKS, *READ_WRITE_LOCKS, *READ_LOCKS, *LATCHES, *PLAIN_SEMAPHORES, *LOCKERS, *SERVERS, *UNCONNECTED,
    *ZOOKEEPER_SERVERS, *ZOOKEEPER_READ_WRITE_LOCKS, *VALUES, HOLDER, LOST, *UNSTARTED, *ERRORS, VALKEY_ERROR,
    *STOCKS, *DEFAULT_STOCKS, *RATE_LIMITERS, *LIMITERS_WITH_QUOTAS, VALKEY_STOCK_ERROR, SERVER_FULL,
]  # fmt: skip

NEW_IN_0_6_0 = ("confirm_reentry=",)
NEW_IN_0_5_0 = ("verify_flags=", "'b', blocking=", *NEW_IN_0_6_0)
NEW_IN_0_4_0 = ("max_hold=20", "min_other_sentinels=", *NEW_IN_0_5_0)
NEW_IN_0_3_0 = ("_ServerFull", "confirm_release=", "1, thread_local=", "Counts(waiting=", *NEW_IN_0_4_0)
NEW_IN_0_2_0 = (
    "Call(", "CallCounts(", "Count(", "Order(", "quotas=", "remaining=", "schema=", *NEW_IN_0_3_0,
)  # fmt: skip
NEW_IN_0_1_0_4 = (
    "Admission(", "Held(", "OrderEnded(", "OrderMismatch(", "OutcomeUnknown(", "OverLimit(", "RateLimited(",
    "RateLimiter(", "Stock(", "stock(", *NEW_IN_0_2_0,
)  # fmt: skip
CANNOT_PICKLE = {
    "0.1.0-2": (
        "Field(", "FingerprintMismatch(", "Holder(", "Locker(", "Member(", "ResultUnavailable(",
        "lease.State", "TransactionConflict(", "zookeeper.ReentrantLock(", *NEW_IN_0_1_0_4,
    ),
    "0.1.0-3": NEW_IN_0_1_0_4,
    "0.1.0-4": NEW_IN_0_2_0,
    "0.2.0": NEW_IN_0_3_0,
    "0.3.0": NEW_IN_0_4_0,
    "0.4.0": NEW_IN_0_5_0,
    "0.5.0": NEW_IN_0_6_0,
    "0.13.0": ("_ServerFull",),
}  # fmt: skip
"""For each release, substrings that identify the expressions which it cannot evaluate or pickle."""


def supported_by_release(release, expressions):
    """The expressions whose objects this release can pickle."""
    return [each for each in expressions if not any(part in each for part in CANNOT_PICKLE.get(release, ()))]


def changed(thing, **attributes):
    for name, value in attributes.items():
        setattr(thing, name, value)
    return thing


def event():
    return redbolt.monitoring.Event("acquired", "order:1", "Lock", 0.5, faults={"node": "cause"})


def counted(counts):
    counts.add(event())
    return counts


def resolve(host, port):
    return host, port


def holder_of(lock):
    with lock:
        return lock.holder()


def raised_by(call, *arguments):
    try:
        call(*arguments)
    except redbolt.LockError as error:
        return error
    raise AssertionError(f"{call} raised no error")


def create(expression, url):
    """Evaluate an expression. Its ``host`` and ``port`` are those of the first server in the URL."""
    for module in ("read_write", "sql", "zookeeper"):
        if f".{module}." in expression:
            import_module(f"redbolt.{module}")
            import_module(f"redbolt.asyncio.{module}")
    host, port = urlsplit(url).netloc.rpartition("@")[2].split(",")[0].split(":")
    names = {"url": url, "host": host, "port": int(port), "redis": redis}
    if "valkey" in expression:
        import_module("valkey.asyncio")
        names["valkey"] = import_module("valkey")
    if "glide" in expression:
        glide = import_module("glide")
        names |= {"glide": glide, "address": glide.NodeAddress(host, int(port))}
    return eval(expression, globals(), names)


if __name__ == "__main__":
    from tests.upgrade.samples.objects import create  # so that no pickle names a function of __main__

    pickle.dump({each: pickle.dumps(create(each, sys.argv[1])) for each in sys.argv[2:]}, sys.stdout.buffer)
