"""The commands that servers are sent."""

from __future__ import annotations

from typing import Final

from redbolt._redis.command import (
    KEY,
    Command,
    Decoder,
    Part,
    in_cluster,
    script,
    script_of_any,
    unrepeatable,
)

__all__ = [
    "ACQUIRE",
    "ACQUIRE_FOREVER",
    "ADD_TIME",
    "COMMANDS",
    "COMMIT",
    "COUNT_ACQUIRE",
    "COUNT_CHANGE",
    "COUNT_UNDO",
    "DELETE_RECEIPT",
    "EXISTS",
    "EXPIRE",
    "EXTEND",
    "FAIR_ACQUIRE",
    "FAIR_FORCE_UNLOCK",
    "FAIR_KEEP",
    "FAIR_RELEASE",
    "HAND_OFF",
    "IN_CLUSTER",
    "IS_OWNER",
    "LATCH_COUNT",
    "LATCH_WAIT",
    "MOST_AT_ONCE",
    "MULTI_ACQUIRE",
    "MULTI_RELEASE",
    "ONCE_ACQUIRE",
    "ONCE_RECORD",
    "ONCE_RELEASE",
    "ONCE_RESTS",
    "PERMIT_ACQUIRE",
    "PERMIT_COUNT",
    "PERMIT_END",
    "PERMIT_NONE_FREE",
    "PERMIT_RELEASE",
    "PERMIT_RENEW",
    "PERMIT_SET_END",
    "QUEUE_JOIN",
    "QUEUE_LEAVE",
    "QUEUE_QUIT",
    "RAISE_FENCE",
    "RATE_BOOK",
    "READ_ACQUIRE",
    "READ_RELEASE",
    "READ_RENEW",
    "READ_WRITE_FORCE_UNLOCK",
    "READ_WRITE_MODE",
    "REENTRANT_ACQUIRE",
    "REENTRANT_FORCE_UNLOCK",
    "REENTRANT_HAND_OFF",
    "REENTRANT_IS_OWNER",
    "REENTRANT_RELEASE",
    "REENTRANT_RENEW",
    "REENTRANT_RESTORE",
    "REENTRANT_SET_COUNT",
    "REENTRANT_UNDO",
    "REENTRANT_UNDO_HAND_OFF",
    "RELEASE",
    "RUN_AND_COMMIT",
    "SERVER_TIME",
    "SET_TIME",
    "STOCK_ADD",
    "STOCK_AVAILABLE",
    "STOCK_CANCEL",
    "STOCK_CONFIRM",
    "STOCK_TAKE",
    "TTL",
    "TYPE",
    "UNDO_HAND_OFF",
    "WRITE_ACQUIRE",
    "WRITE_RELEASE",
    "WRITE_RENEW",
    "Command",
    "Decoder",
    "Part",
]

MOST_AT_ONCE: Final = 6
"""How many plain keys one command can lock."""

# ---- a string key with a token: Lock, RedLock ----

# Arguments: 1 token, 2 TTL in ms. If the TTL is an extra argument, without a lease, validity is not checked.
ACQUIRE = Command(
    0, "acquire", Decoder.OK, ((b"SET", KEY, 1, b"NX", b"PX", 2),), writes=True, tries=True, undo=1
)
# Arguments: 1 token. Valkey 9 has DELIFEQ, Redis 8.4 has DELEX.
RELEASE = Command(
    1,
    "release",
    Decoder.GONE,
    ((b"DELIFEQ", KEY, 1), (b"DELEX", KEY, b"IFEQ", 1), *script("release", 1)),
    native=2,
    writes=True,
    deletes=True,
    undo=1,
)
# Arguments: 1 token, 2 remaining TTL in ms. The native variant is in Valkey 8.1 and Redis 8.4.
_EXTEND_SCRIPTS = script("extend", 1, 2)
_EXTEND_NATIVE = (b"SET", KEY, 1, b"IFEQ", 1, b"PX", 2)
EXTEND = Command(2, "extend", Decoder.FLAG, (_EXTEND_NATIVE, *_EXTEND_SCRIPTS), writes=True)
EXISTS = Command(3, "exists", Decoder.FLAG, ((b"EXISTS", KEY),))
# Arguments: 1 token, 2 its length: a byte more than a token is read, so a long foreign value costs nothing.
IS_OWNER = Command(4, "is owner", Decoder.SAME, ((b"GETRANGE", KEY, b"0", 2),))
TYPE = Command(5, "type", Decoder.TEXT, ((b"TYPE", KEY),))

# ---- the same key as redis-py treats it ----

# Arguments: 1 token. The key never expires.
ACQUIRE_FOREVER = Command(
    6, "acquire forever", Decoder.OK, ((b"SET", KEY, 1, b"NX"),), writes=True, tries=True, undo=1
)
# Arguments: 1 token, 2 ms to add (or, with 3 = 1, to set), 4 = 1 to delete the key if no time would be left.
ADD_TIME = Command(7, "add time", Decoder.FLAG, unrepeatable("add_time", 1, 2, 3, 4), native=0, writes=True)
# Arguments: 1 token, 2 remaining TTL in ms.
SET_TIME = Command(8, "set time", Decoder.FLAG, _EXTEND_SCRIPTS, native=0, writes=True)

# ---- a hash of one owner and a count: ReentrantLock, in the layout of Redisson's RLock ----

# Arguments: 1 owner, 2 channel, 3 TTL in ms.
REENTRANT_ACQUIRE = Command(
    9,
    "reentrant acquire",
    Decoder.FLAG,
    script("reentrant_acquire", 1, 3),
    native=0,
    writes=True,
    tries=True,
    undo=12,
)
# Arguments: 1 owner, 2 TTL in ms, 3 how often it holds the lock from now on.
REENTRANT_SET_COUNT = Command(
    10, "reentrant set count", Decoder.FLAG, script("reentrant_set_count", 1, 2, 3), native=0, writes=True
)
# Arguments: 1 owner, 2 channel, 3 receipt key, 4 TTL of the receipt in ms.
REENTRANT_RELEASE = Command(
    11,
    "reentrant release",
    Decoder.GONE,
    script("reentrant_release", 1, 4, keys=(2, 3)),
    native=0,
    writes=True,
    deletes=True,
    undo=12,
)
# Arguments: 1 owner.
REENTRANT_UNDO = Command(
    12,
    "reentrant undo",
    Decoder.GONE,
    script("reentrant_undo", 1),
    native=0,
    writes=True,
    deletes=True,
    undo=12,
)
# Arguments: 1 owner.
REENTRANT_IS_OWNER = Command(13, "reentrant is owner", Decoder.FLAG, ((b"HEXISTS", KEY, 1),))
# Arguments: 1 channel.
REENTRANT_FORCE_UNLOCK = Command(
    14, "reentrant force unlock", Decoder.FLAG, script("reentrant_force_unlock", keys=(1,)), native=0
)
# The key is the receipt of a release, or what COUNT_ACQUIRE leaves behind.
DELETE_RECEIPT = Command(15, "delete receipt", Decoder.FLAG, ((b"DEL", KEY),))

# ---- for waiters ----

# The TTL of a key. With CLIENT TRACKING, the node then reports the next change of the key.
TTL = Command(16, "ttl", Decoder.TTL, ((b"PTTL", KEY),))
# The holder hands off a plain key. Arguments: 1 new token, 2 old token, 3 TTL in ms.
HAND_OFF = Command(
    17,
    "hand off",
    Decoder.FLAG,
    ((b"SET", KEY, 1, b"IFEQ", 2, b"PX", 3), *script("hand_off", 1, 2, 3)),
    writes=True,
    tries=True,
    undo=19,
    after=2,
)
# The same with a reentrant lock. Arguments: 1 new owner, 2 channel, 3 old owner, 4 TTL in ms.
REENTRANT_HAND_OFF = Command(
    18,
    "reentrant hand off",
    Decoder.FLAG,
    script("reentrant_hand_off", 1, 3, 4),
    native=0,
    writes=True,
    tries=True,
    undo=20,
    after=3,
)
# Deletes both tokens, whether the hand-off was executed or not. Arguments: 1 new token, 2 old token.
UNDO_HAND_OFF = Command(
    19,
    "undo hand off",
    Decoder.GONE,
    script("undo_hand_off", 1, 2),
    native=0,
    writes=True,
    deletes=True,
    undo=19,
)
# The same with a reentrant lock. Arguments: 1 new owner, 2 channel, 3 old owner.
REENTRANT_UNDO_HAND_OFF = Command(
    20,
    "reentrant undo hand off",
    Decoder.GONE,
    script("reentrant_undo_hand_off", 1, 3, keys=(2,)),
    native=0,
    writes=True,
    deletes=True,
    undo=20,
)
# The agent renews a reentrant lock, however often it is held. Arguments: 1 owner, 2 TTL in ms.
REENTRANT_RENEW = Command(
    21, "reentrant renew", Decoder.FLAG, script("reentrant_renew", 1, 2), native=0, writes=True
)

# ---- transactions: data under the lock ----

# Arguments: 1 token, 2 number of keys, 3 the other keys and the arguments of the script.
COMMIT = Command(22, "commit", Decoder.TEXT, script_of_any("transaction_commit"), native=0)
# The same arguments.
RUN_AND_COMMIT = Command(23, "run and commit", Decoder.TEXT, script_of_any("transaction_run"), native=0)

# ---- fencing numbers ----

# The key is a fence counter. Arguments: 1 the value that it has to have at least, 2 its TTL in ms.
RAISE_FENCE = Command(24, "raise fence", Decoder.FLAG, script("raise_fence", 1, 2), native=0)

# ---- a hash with the mode "read" or "write", and the owners: the layout of Redisson's RReadWriteLock ----

# Arguments: 1 owner, 2 its group of waiting readers or empty, 3 TTL in ms.
READ_ACQUIRE = Command(
    25,
    "read acquire",
    Decoder.FLAG,
    script("read_acquire", 1, 2, 3),
    native=0,
    writes=True,
    tries=True,
    undo=26,
)
# Arguments: 1 owner.
READ_RELEASE = Command(
    26, "read release", Decoder.GONE, script("read_release", 1), native=0, writes=True, deletes=True, undo=26
)
# Arguments: 1 owner, 2 TTL in ms.
READ_RENEW = Command(27, "read renew", Decoder.FLAG, script("read_renew", 1, 2), native=0, writes=True)
# Arguments: 1 owner, 2 for how many ms a refusal makes later readers wait, or empty, 3 TTL in ms.
WRITE_ACQUIRE = Command(
    28,
    "write acquire",
    Decoder.FLAG,
    script("write_acquire", 1, 3, 2),
    native=0,
    writes=True,
    tries=True,
    undo=29,
)
# Arguments: 1 owner.
WRITE_RELEASE = Command(
    29,
    "write release",
    Decoder.GONE,
    script("write_release", 1),
    native=0,
    writes=True,
    deletes=True,
    undo=29,
)
# Arguments: 1 owner, 2 TTL in ms.
WRITE_RENEW = Command(30, "write renew", Decoder.FLAG, script("write_renew", 1, 2), native=0, writes=True)
# Arguments: 1 "read" or "write", the mode that is asked about.
READ_WRITE_MODE = Command(32, "read-write mode", Decoder.SAME, ((b"HGET", KEY, b"mode"),))
# Arguments: 1 "read" or "write", the mode in which the lock is released.
READ_WRITE_FORCE_UNLOCK = Command(
    33, "read-write force unlock", Decoder.FLAG, script("read_write_force_unlock", 1), native=0
)

# ---- free permits, and the ends of the others: the layout of Redisson's RPermitExpirableSemaphore ----

# Arguments: 1 id in hexadecimal, 2 how many permits there are, 3 TTL in ms.
PERMIT_ACQUIRE = Command(
    34,
    "permit acquire",
    Decoder.FLAG,
    script("permit_acquire", 1, 2, 3),
    native=0,
    writes=True,
    tries=True,
    undo=35,
)
# Arguments: 1 id.
PERMIT_RELEASE = Command(
    35,
    "permit release",
    Decoder.GONE,
    script("permit_release", 1),
    native=0,
    writes=True,
    deletes=True,
    undo=35,
)
# Arguments: 1 id, 2 TTL in ms; 0 only asks whether it is held.
PERMIT_RENEW = Command(36, "permit renew", Decoder.FLAG, script("permit_renew", 1, 2), native=0, writes=True)
# Arguments: 1 how many permits there are from now on, or empty, 2 how many there are if nobody has said so.
PERMIT_COUNT = Command(37, "permit count", Decoder.TEXT, script("permit_count", 1, 2), native=0)
PERMIT_NONE_FREE = Command(38, "permit none free", Decoder.FLAG, script("permit_none_free"), native=0)

# ---- a number that is counted down: the layout of Redisson's RCountDownLatch ----

# Arguments: 1 token, 2 TTL in ms. They are not used: nothing is written, and an undo finds nothing.
LATCH_WAIT = Command(
    39, "latch wait", Decoder.FLAG, script("latch_wait", 1, 2), native=0, writes=True, tries=True, undo=1
)
# Arguments: 1 "set", "down" or "get", 2 the count.
LATCH_COUNT = Command(40, "latch count", Decoder.TEXT, unrepeatable("latch_count", 1, 2), native=0)

# ---- a reentrant lock with a queue on the server: the layout of Redisson's RFairLock ----

# Arguments: 1 owner, 2 ms for which the first one may stay away, or 0, 3 TTL in ms.
FAIR_ACQUIRE = Command(
    41,
    "fair acquire",
    Decoder.FLAG,
    script("fair_acquire", 1, 2, 3),
    native=0,
    writes=True,
    tries=True,
    undo=42,
)
# Arguments: 1 owner, 2 as that of its acquire, or 0 if it has no place in the queue.
FAIR_RELEASE = Command(
    42,
    "fair release",
    Decoder.GONE,
    script("fair_release", 1, 2),
    native=0,
    writes=True,
    deletes=True,
    undo=42,
)
# Arguments: 1 empty.
FAIR_FORCE_UNLOCK = Command(43, "fair force unlock", Decoder.FLAG, script("fair_release", 1, b"0"), native=0)
# Arguments: 1 owners, a line each, 2 for how many ms they keep their places.
FAIR_KEEP = Command(31, "fair keep", Decoder.TEXT, script("fair_keep", 1, 2), native=0)

# ---- several plain keys at once ----

_OTHERS = tuple(range(2, 1 + MOST_AT_ONCE))

# Arguments: 1 token, then the other keys, then the TTL in ms. Unused places name a key again.
MULTI_ACQUIRE = Command(
    44,
    "multi acquire",
    Decoder.FLAG,
    script("multi_acquire", 1, 1 + MOST_AT_ONCE, keys=_OTHERS),
    native=0,
    writes=True,
    tries=True,
    undo=45,
)
# Arguments: 1 token, then the other keys.
MULTI_RELEASE = Command(
    45,
    "multi release",
    Decoder.GONE,
    script("multi_release", 1, keys=_OTHERS),
    native=0,
    writes=True,
    deletes=True,
    undo=45,
)

# ---- a plain number of permits: the layout of Redisson's RSemaphore ----

# Arguments: 1 token, 2 how many, 3 for how long it can be undone, in ms.
COUNT_ACQUIRE = Command(
    46,
    "count acquire",
    Decoder.FLAG,
    unrepeatable("count_acquire", 1, 2, 3),
    native=0,
    writes=True,
    tries=True,
    undo=50,
)
# Arguments: 1 "set", "add" or "get", 2 the number.
COUNT_CHANGE = Command(47, "count change", Decoder.TEXT, unrepeatable("count_change", 1, 2), native=0)

# ---- a string key with a token, and a second key that remembers when the job has run: `redbolt.once` ----

# Arguments: 1 token, 2 the second key, 3 how long a job may rest in ms, 4 the time of the call or nothing,
# 5 TTL in ms.
ONCE_ACQUIRE = Command(
    48,
    "once acquire",
    Decoder.FLAG,
    script("once_acquire", 1, 3, 5, 4, keys=(2,)),
    native=0,
    writes=True,
    tries=True,
    undo=1,
)
# Arguments: 1 token, 2 the second key, and in ms: 3 the period, 4 how long the job rests, 5 how long ago it
# has begun, 6 how early the next run may be; 7 its outcome. It is its own undo: a node that gets
# it later remembers the run, too.
ONCE_RELEASE = Command(
    49,
    "once release",
    Decoder.GONE,
    script("once_release", 1, 3, 4, 5, 6, 7, keys=(2,)),
    native=0,
    writes=True,
    deletes=True,
    undo=49,
)

# ---- the undo of "count acquire" ----

# Arguments: 1 token.
COUNT_UNDO = Command(
    50, "count undo", Decoder.GONE, script("count_undo", 1), native=0, writes=True, deletes=True, undo=50
)

# ---- whether a job of `redbolt.once` has run ----

# The key is what ONCE_RELEASE remembers. Arguments: 1 and 2 as 3 and 4 of ONCE_ACQUIRE.
ONCE_RESTS = Command(51, "once rests", Decoder.FLAG, script("once_rests", 1, 2), native=0)

# ---- a reentrant lock on several nodes ----

# The agent writes the lock again on a node that has lost it. Arguments: 1 owner, 2 TTL in ms.
REENTRANT_RESTORE = Command(
    52,
    "reentrant restore",
    Decoder.FLAG,
    script("reentrant_acquire", 1, 2),
    native=0,
    writes=True,
    tries=True,
    undo=12,
)

# ---- the queue of waiting processes ----

# Arguments: 1 ticket, 2 and 3 the keys of the queue, 4 arrival, 5 place, 6 whether to check rights,
# 7 TTL in ms.
QUEUE_JOIN = Command(
    53,
    "queue join",
    Decoder.TEXT,
    script("queue", b"join", 1, 4, 5, 6, 7, keys=(2, 3)),
    native=0,
    writes=True,
    tries=True,
    undo=54,
)
# Arguments: 1 ticket, 2 and 3 the keys of the queue. Like deletes, they do no harm at any time.
QUEUE_QUIT, QUEUE_LEAVE = (
    Command(
        index,
        f"queue {action}",
        Decoder.GONE,
        script("queue", action.encode(), 1, keys=(2, 3)),
        native=0,
        writes=True,
        deletes=True,
        undo=index,
    )
    for index, action in ((54, "quit"), (55, "leave"))
)

# ---- the clock of the server, in ms since 1970 ----

SERVER_TIME = Command(58, "server time", Decoder.TEXT, script("server_time"), native=0)

# ---- for one key of a lock alone, while a cluster has its keys on two servers ----

# Arguments: 1 TTL in ms.
EXPIRE = Command(59, "expire", Decoder.FLAG, ((b"PEXPIRE", KEY, 1),))
# The key has the ends of a semaphore's permits. Arguments: 1 and 2 as those of PERMIT_RENEW.
PERMIT_SET_END = Command(60, "permit set end", Decoder.FLAG, script("permit_end", 1, 2), native=0)
# The same key. Arguments: 1 id, 2 channel.
PERMIT_END = Command(57, "permit end", Decoder.GONE, script("permit_end", 1, b"-1", 2), native=0)
# The key is the second one of ONCE_RELEASE, and the arguments are its others.
ONCE_RECORD = Command(56, "once record", Decoder.GONE, script("once_release", 1, 2, 3, 4, 5, 6), native=0)

# ---- stock and rate limits ----

# Arguments: 1 the key of the order, 2 number of keys, 3 the other keys and the arguments of the script.
STOCK_ADD, STOCK_TAKE, STOCK_CONFIRM, STOCK_CANCEL, STOCK_AVAILABLE = (
    Command(index, f"stock {action}", Decoder.TEXT, script_of_any(f"stock_{action}", 1), native=0)
    for index, action in enumerate(("add", "take", "confirm", "cancel", "available"), 61)
)
# The same, but argument 1 is not used.
RATE_BOOK = Command(66, "rate book", Decoder.TEXT, script_of_any("rate"), native=0)

_COMMANDS: tuple[Command, ...] = (
    ACQUIRE,
    RELEASE,
    EXTEND,
    EXISTS,
    IS_OWNER,
    TYPE,
    ACQUIRE_FOREVER,
    ADD_TIME,
    SET_TIME,
    REENTRANT_ACQUIRE,
    REENTRANT_SET_COUNT,
    REENTRANT_RELEASE,
    REENTRANT_UNDO,
    REENTRANT_IS_OWNER,
    REENTRANT_FORCE_UNLOCK,
    DELETE_RECEIPT,
    TTL,
    HAND_OFF,
    REENTRANT_HAND_OFF,
    UNDO_HAND_OFF,
    REENTRANT_UNDO_HAND_OFF,
    REENTRANT_RENEW,
    COMMIT,
    RUN_AND_COMMIT,
    RAISE_FENCE,
    READ_ACQUIRE,
    READ_RELEASE,
    READ_RENEW,
    WRITE_ACQUIRE,
    WRITE_RELEASE,
    WRITE_RENEW,
    FAIR_KEEP,
    READ_WRITE_MODE,
    READ_WRITE_FORCE_UNLOCK,
    PERMIT_ACQUIRE,
    PERMIT_RELEASE,
    PERMIT_RENEW,
    PERMIT_COUNT,
    PERMIT_NONE_FREE,
    LATCH_WAIT,
    LATCH_COUNT,
    FAIR_ACQUIRE,
    FAIR_RELEASE,
    FAIR_FORCE_UNLOCK,
    MULTI_ACQUIRE,
    MULTI_RELEASE,
    COUNT_ACQUIRE,
    COUNT_CHANGE,
    ONCE_ACQUIRE,
    ONCE_RELEASE,
    COUNT_UNDO,
    ONCE_RESTS,
    REENTRANT_RESTORE,
    QUEUE_JOIN,
    QUEUE_QUIT,
    QUEUE_LEAVE,
    ONCE_RECORD,
    PERMIT_END,
    SERVER_TIME,
    EXPIRE,
    PERMIT_SET_END,
    STOCK_ADD,
    STOCK_TAKE,
    STOCK_CONFIRM,
    STOCK_CANCEL,
    STOCK_AVAILABLE,
    RATE_BOOK,
)

IN_CLUSTER: Final = in_cluster(_COMMANDS)
"""What is sent in a cluster in place of a command, by the index of that."""
COMMANDS: tuple[Command, ...] = (*_COMMANDS, *IN_CLUSTER.values())
