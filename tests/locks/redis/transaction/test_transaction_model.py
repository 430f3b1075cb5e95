"""Random sequences of commands in a transaction, compared with the same commands sent directly."""

from __future__ import annotations

from collections import Counter
from random import Random

import pytest
import redis

from redbolt import Field, Lock, Member, TransactionError
from tests.support.transactions import NAME, NODE_TIMEOUT

KEYS = ("a", "b", "c")
PLACEHOLDERS = {
    "V": ("1", "7", "-3", "0", "x", "01", "1.5", str(2**63 - 2)),
    "N": ("1", "1", "2", "2", "-1", "0", "x"),
    "F": ("f", "g"),
    "O": KEYS,
    "T": ("900", "900", "0", "-1"),
    "C": ("NX", "XX", "GT", "LT"),
}
"""The possible values of each placeholder in a command. K stands for the command's own key."""
COMMANDS = {
    "string": "SET K V,= K V,= K V,INCR K,decr K,INCRBY K N,DECRBY K N,INCRBYFLOAT K V,GET K,SETNX K V,"
    "SET K V XX,SETEX K T V,GETDEL K,APPEND K V,GETEX K EXAT 1,GETEX K EX 900,MSET K V O V",
    "hash": "HSET K F V,HSET K F V F V,HSETNX K F V,HDEL K F,HINCRBY K F N,hincrby K F N,"
    "HINCRBYFLOAT K F V,HGET K F,HLEN K",
    "set": "SADD K F,SREM K F,SCARD K,SISMEMBER K F,SMOVE K O F,SUNIONSTORE K O",
    "list": "RPUSH K V,LPOP K,RPOP K N,LTRIM K N N,LREM K N V,LRANGE K N N,LPUSHX K V,LSET K N V",
    "zset": "ZADD K V F,ZADD K C V F,ZINCRBY K V F,ZINCRBY K inf F,ZINCRBY K -inf F,ZREM K F,ZPOPMIN K N",
}
"""Command templates by key type; the first creates the key. = is ``tx[key] = value``, - is ``del``."""
GENERIC_COMMANDS = (
    "- K,DEL K,UNLINK K O,EXPIRE K T,EXPIRE K T C,PERSIST K,EXISTS K,RENAME K O,COPY K O REPLACE"
)
WRONG_TYPE_ASSIGNMENT = TypeError("an assignment to a key of another type")
READ_COMMANDS = {
    b"hash": "HMGET {} f g",
    b"set": "SORT {} ALPHA",
    b"list": "LRANGE {} 0 -1",
    b"zset": "ZRANGE {} 0 -1 WITHSCORES",
}


class Database:
    """One database of the server, whose replies are returned unconverted."""

    def __init__(self, server, number):
        self.client = redis.Redis(server.host, server.port, number, protocol=2)
        self.client.response_callbacks.clear()

    def execute(self, name, *arguments):
        arguments = (
            ("SET", *arguments, "KEEPTTL") if name == "=" else ("DEL" if name == "-" else name, *arguments)
        )
        try:
            return self.client.execute_command(*arguments)
        except redis.ResponseError as error:
            return error

    def read(self, item):
        if isinstance(item, str):
            return self.execute("GET", item)
        return self.execute("HGET" if isinstance(item, Field) else "SISMEMBER", item.key, item.name)

    def state(self):
        """For each key, its type, its content and whether it expires."""
        kinds = {key: self.execute("TYPE", key) for key in KEYS}
        return [
            (
                kind,
                self.execute(*READ_COMMANDS.get(kind, "GET {}").format(key).split()),
                self.execute("TTL", key) > 0,
            )
            for key, kind in kinds.items()
        ]


class Model:
    """Runs commands in a transaction on one database, and directly on another."""

    def __init__(self, server, engine_kind):
        self.real, self.direct = Database(server, 0), Database(server, 1)
        self.lock = Lock(server.url, NAME, engine=engine_kind, node_timeout=NODE_TIMEOUT)

    def compare(self, setup, commands, items, form="update"):
        """Assert that the transaction matches direct execution or writes nothing. Return whether it wrote."""
        for database in (self.real, self.direct):
            for command in [("DEL", *KEYS), *setup]:
                database.execute(*command)
        before, replies, case = self.real.state(), [], f"{commands} after {setup}"
        # An assignment may be refused for a key that is no string at the start, unless ``del`` comes first.
        non_string_keys = {key for key in KEYS if self.real.execute("TYPE", key) not in (b"string", b"none")}

        def apply_commands(tx):
            for name, key, *arguments in commands:
                reply = self.direct.execute(name, key, *arguments)
                if name == "=":
                    tx[key] = arguments[0]
                    replies.extend([WRONG_TYPE_ASSIGNMENT] if key in non_string_keys else [])
                elif name == "-":
                    del tx[key]
                    non_string_keys.discard(key)
                else:
                    tx.run(name, key, *arguments)
                    replies.append(reply)
                if not has_error(replies):
                    self.check_reads(tx, items, case)
            return tx

        try:
            if form == "update":
                tx = self.lock.update(apply_commands, items)
            else:
                with self.lock.transaction(items) as tx:
                    apply_commands(tx)
        except TransactionError:
            assert has_error(replies), case
            assert self.real.state() == before, case
            return False
        assert list(tx.results) == [reply for reply in replies if reply is not WRONG_TYPE_ASSIGNMENT], case
        assert self.real.state() == self.direct.state(), case
        return True

    def check_reads(self, tx, items, case):
        for item in items:
            try:
                value = tx[item]
            except RuntimeError:  # only the server knows this value
                continue
            expected = self.direct.read(item)
            assert not value if has_error([expected]) else value == expected, f"{item} in {case}"


def has_error(replies):
    return any(isinstance(reply, Exception) for reply in replies)


def random_case(rng):
    """Return random setup commands, transaction commands, and the items that the transaction reads."""

    def fill_template(pattern, key):
        return [
            key if word == "K" else rng.choice(PLACEHOLDERS.get(word, [word])) for word in pattern.split()
        ]

    kinds = {key: rng.choice(["string", "hash", *COMMANDS]) for key in KEYS}
    setup, commands, items = [], [], []
    for key, kind in kinds.items():
        setup += [fill_template(COMMANDS[kind].split(",")[0], key) for _ in range(rng.randint(0, 3))]
        setup += [["EXPIRE", key, "500"]] * rng.randint(0, 1)
        parts = {"string": [key], "hash": [Field(key, "f"), Field(key, "g")], "set": [Member(key, "f")]}
        items += parts.get(kind, [])
    for key in rng.choices(KEYS, (4, 2, 1), k=rng.randint(1, 6)):
        other = rng.choice(list(COMMANDS.values()))
        (patterns,) = rng.choices([COMMANDS[kinds[key]], GENERIC_COMMANDS, other], (15, 4, 1))
        commands.append(fill_template(rng.choice(patterns.split(",")), key))
    return setup, commands, items


@pytest.fixture
def model(valkey, engine_kind):
    model = Model(valkey, engine_kind)
    with model.real.client, model.direct.client:
        yield model
        model.direct.execute("FLUSHDB")


@pytest.mark.parametrize(
    "seeds",
    [pytest.param(range(40), id="few"), pytest.param(range(40, 600), id="many", marks=pytest.mark.slow)],
)
@pytest.mark.heavy
def test_commit_matches_direct_execution_or_writes_nothing(model, seeds):
    written = Counter(
        model.compare(*random_case(Random(seed)), ("update", "with")[seed % 2]) for seed in seeds
    )
    assert min(written[True], written[False]) > len(seeds) / 10


@pytest.mark.parametrize(
    ("setup", "commands", "written"),
    [
        pytest.param("SET a x EX 500", "= b 1,GET a,EXPIRE a 0 NX,INCR a", False, id="expiry does not apply"),
        pytest.param("SET a x EX 500", "= b 1,GET a,EXPIRE a 0 XX,INCR a", True, id="expiry applies"),
        pytest.param("SET a x", "GETEX a EXAT 1", True, id="a read deletes"),
    ],
)
@pytest.mark.every_case
def test_ttl_dependent_commands_match_direct_execution(model, setup, commands, written):
    assert model.compare([setup.split()], [text.split() for text in commands.split(",")], ["a"]) is written
