"""A write of a TTL that finds no token reports a loss, except on a replica, which may be behind."""

import socket
from contextlib import contextmanager, suppress

import fakeredis
import pytest

import redbolt
from redbolt._redis.protocol import commands
from tests.support.clients import SLACK, raw
from tests.system.late_writes.targets import make_lock

NAME = "{name}"
each_lock_type = pytest.mark.parametrize("lock_type", ["Lock", "ReentrantLock", "read", "write", "Semaphore"])


def lose_key(server, engine_kind, lock_type):
    """Return a lock whose key now belongs to another holder, for 1,000 seconds."""
    lock = make_lock(
        redbolt, lock_type, server.url, NAME, timeout=50, node_timeout=10 * SLACK, engine=engine_kind
    )
    lock.acquire()
    raw(server, "FLUSHALL")
    raw(server, *(("SET", NAME) if lock_type in ("Lock", "Semaphore") else ("HSET", NAME, "other")), 0)
    raw(server, "EXPIRE", NAME, 1000)
    return lock


@contextmanager
def demoted(server):
    with socket.create_server(("127.0.0.1", 0)) as silent_primary:
        raw(server, "REPLICAOF", *silent_primary.getsockname())
        try:
            yield
        finally:
            raw(server, "REPLICAOF", "NO", "ONE")


@each_lock_type
def test_primary_reports_the_loss_and_keeps_the_other_ttl(valkey, engine_kind, lock_type):
    lock = lose_key(valkey, engine_kind, lock_type)
    with pytest.raises(redbolt.LockLost):
        lock.extend(10)
    assert 900 < raw(valkey, "TTL", NAME) <= 1000


def test_primary_that_refuses_writes_reports_the_loss(valkey, engine_kind):
    lock = lose_key(valkey, engine_kind, "Lock")
    raw(valkey, "CONFIG", "SET", "min-replicas-to-write", 1)
    try:
        with pytest.raises(redbolt.LockLost):
            lock.extend(10)
    finally:
        raw(valkey, "CONFIG", "SET", "min-replicas-to-write", 0)


@each_lock_type
def test_replica_reports_no_loss(valkey, engine_kind, lock_type):
    lock = lose_key(valkey, engine_kind, lock_type)
    with demoted(valkey), pytest.raises(redbolt.NodesUnavailable, match="READONLY"):
        lock.extend(10)
    assert lock.held
    with suppress(redbolt.LockError):
        lock.release()


@pytest.mark.parametrize("name", ["RENEW", "REENTRANT_RENEW", "READ_RENEW", "WRITE_RENEW", "PERMIT_RENEW"])
def test_fakeredis_reports_the_loss(name):
    _, source, *_ = getattr(commands, name).variants[-1]
    assert fakeredis.FakeRedis().eval(source, 1, NAME, "ab", 1000) == 0
