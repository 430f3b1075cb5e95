"""The servers of generated programs. When the library's clock jumps, their leases age as well."""

from contextlib import contextmanager
from math import ceil, inf

from redbolt._base.clock import now_ns
from redbolt._locks.redis.operations import unconfirmed
from redbolt._locks.sessions import claims
from redbolt._locks.sql import database
from redbolt._locks.zookeeper import session
from tests.system.conformance.servers import DatabaseServers, RedisServers, ZooKeeperServers, wake_sql_renewal

from .model import Model, Options, SessionModel

_AGE_KEYS = """
for _, key in ipairs(redis.call('keys', '*')) do
  local ttl = redis.call('pttl', key)
  if redis.call('type', key).ok == 'zset' then  -- the permits of a semaphore, scored by expiry time
    for _, permit in ipairs(redis.call('zrange', key, 0, -1)) do
      redis.call('zincrby', key, -ARGV[1], permit)
    end
  end
  if ttl >= 0 then
    redis.call('pexpire', key, ttl - ARGV[1])
  end
end
"""
_HAS_TOKEN = "return redis.pcall('get', KEYS[1]) == ARGV[1] or redis.pcall('hexists', KEYS[1], ARGV[1]) == 1"
_FAULTS = {
    "unconfirmed": ("CONFIG SET min-replicas-to-write 1", "CONFIG SET min-replicas-to-write 0"),
    "cancelled": ("CLIENT PAUSE 60000 WRITE", "CLIENT UNPAUSE"),
}
_HELPER_KEYS = (b"unlock_latch", b"fence", b"redisson_lock_token", b"redbolt_commit")


class Redis(RedisServers):
    model = Model
    options = frozenset(Options.__annotations__)
    has_watches = False

    def use(self, lock_type):
        """Leave out the servers that this lock type does not use."""
        self._used = self._stores if lock_type.needs == "quorum" else self._stores[:1]

    def let_pass(self, seconds, clock):
        for store in self._used:
            store.eval(_AGE_KEYS, 0, int(seconds * 1000))
        clock(seconds)

    def renewed_lease(self, lock):
        """The lease length on which the next renewal is based: it is due with two thirds of that left. The
        result only paces the clock, and is inf if the lease is not renewed.
        """
        lease = lock.lease
        if lease is None or not lease.renewed or not lease.held:
            return inf
        renewed, ttl = lease.renewal_terms.lease_ms / 1000, lease._ttl_ms / 1000
        if ttl < renewed:
            return renewed
        # Less validity is left at the renewal after a long extension, because of its drift allowance, or if a
        # former `max_hold` has cut the validity short.
        validity = (lease._expiry_ns - lease._ttl_set_ns) / 0.99e9
        return min(validity, max(renewed - 0.015 * (ttl - renewed), renewed / 2))

    def is_idle(self, leases):
        """Whether all requests for these leases are answered, so that a clock jump times out none."""
        return not any(release.is_unanswered for release in unconfirmed._state.pending.copy()) and not any(
            lease._engine.pending(lease.value) or (lease.renewal is not None and lease.renewal.busy)
            for lease in leases
        )

    def erase(self):
        for store in self._used:
            store.flushall()

    def erase_on(self, count, lease):
        """Delete all keys on the first servers. Return how many of the others have the lease."""
        for store in self._used[:count]:
            store.flushall()
        return sum(store.eval(_HAS_TOKEN, 1, lease.key, lease.value) or 0 for store in self._used[count:])

    @contextmanager
    def failing(self, fault):
        """Make the servers refuse writes, or hold them back so that a call can be cancelled."""
        begin, end = _FAULTS[fault]
        for store in self._used:
            store.execute_command(*begin.split())
        try:
            yield
        finally:
            for store in self._used:
                store.execute_command(*end.split())

    def leftovers(self, lock):
        """The keys and renewals of a lock. Counters and the receipts of releases may stay."""
        keys = [key for store in self._used for key in store.keys(f"*{lock.name}*")]
        is_semaphore = hasattr(lock, "available")
        return lock._lock_engine.renewed_tokens(lock._server_key) + [
            key
            for key in keys
            if not any(word in key for word in _HELPER_KEYS)
            and not (is_semaphore and key == lock._server_key)
        ]


class Sessions:
    """What databases and ZooKeeper have in common."""

    model = SessionModel
    options = frozenset({"timeout", "max_hold", "thread_local", "on_lost"})

    def use(self, lock_type):
        pass

    def is_idle(self, leases):
        return True


class Database(Sessions, DatabaseServers):
    has_watches = False

    def _execute(self, statement):
        with self._connection.cursor() as cursor:
            cursor.execute(statement)
            rows = cursor.fetchall() if cursor.description else ()
        self._connection.commit()
        return rows

    def let_pass(self, seconds, clock):
        self._execute(f"UPDATE redbolt_locks SET expires = expires - {int(seconds * 1e6)} WHERE token <> ''")
        clock(seconds)
        claims._supervisor._changed.set()
        wake_sql_renewal()

    def renewed_lease(self, lock):
        return lock._own_claim().grant.row.lease_ns / 1e9 if lock.held else inf

    def leftovers(self, lock):
        renewals = [grant for each in list(database._databases.values()) for grant in each._held]
        return [*self._execute("SELECT name FROM redbolt_locks WHERE token <> ''"), *renewals]


class ZooKeeper(Sessions, ZooKeeperServers):
    options = Sessions.options - {"timeout"}  # each session timeout needs a connection of its own
    has_watches = True

    def __init__(self, ensemble, clock):
        super().__init__(ensemble)
        self._clock = clock

    def use(self, lock_type):
        """Confirm the sessions, which age between programs. That takes two heartbeats; see `Validity`."""
        self.let_pass(2.4, self._clock)

    def let_pass(self, seconds, clock):
        """Move the clock by at most 12 seconds, with a heartbeat after each step of at most 1.2 seconds."""
        steps = ceil(min(seconds / 1.2, 10))
        for _ in range(steps):
            clock(min(seconds / steps, 1.2))
            for each in list(session._sessions.values()):
                each._send_no_op_write(now_ns() + each.timeout_ns)
        claims._supervisor._changed.set()

    def renewed_lease(self, lock):
        return inf

    def leftovers(self, lock):
        return self._nodes()
