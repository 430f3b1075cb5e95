"""Random sequences of commands in a transaction, compared with the same commands sent directly."""

from __future__ import annotations

from collections import Counter
from random import Random

import pytest
import redis

from redbolt import Field, Lock, Member, TransactionError
from tests.support.transactions import NAME, NODE_TIMEOUT

KEYS = ("a", "b", "c")
WORDS = {
    "V": ("1", "7", "-3", "0", "x", "01", "1.5", str(2**63 - 2)),
    "N": ("1", "1", "2", "2", "-1", "0", "x"),
    "F": ("f", "g"),
    "O": KEYS,
    "T": ("900", "900", "0", "-1"),
    "C": ("NX", "XX", "GT", "LT"),
}
"""What stands for a letter in a command. K is its own key."""
COMMANDS = {
    "string": "SET K V,= K V,= K V,INCR K,decr K,INCRBY K N,DECRBY K N,INCRBYFLOAT K V,GET K,SETNX K V,"
    "SET K V XX,SETEX K T V,GETDEL K,APPEND K V,GETEX K EXAT 1,GETEX K EX 900,MSET K V O V",
    "hash": "HSET K F V,HSET K F V F V,HSETNX K F V,HDEL K F,HINCRBY K F N,hincrby K F N,"
    "HINCRBYFLOAT K F V,HGET K F,HLEN K",
    "set": "SADD K F,SREM K F,SCARD K,SISMEMBER K F,SMOVE K O F,SUNIONSTORE K O",
    "list": "RPUSH K V,LPOP K,RPOP K N,LTRIM K N N,LREM K N V,LRANGE K N N,LPUSHX K V,LSET K N V",
    "zset": "ZADD K V F,ZADD K C V F,ZINCRBY K V F,ZINCRBY K inf F,ZINCRBY K -inf F,ZREM K F,ZPOPMIN K N",
}
"""By the type of their key; the first one creates it. = and - are ``tx[key] = value`` and ``del tx[key]``."""
ON_ANY_KEY = "- K,DEL K,UNLINK K O,EXPIRE K T,EXPIRE K T C,PERSIST K,EXISTS K,RENAME K O,COPY K O REPLACE"
REPLACES = TypeError("an assignment to a key of another type")
CONTENT = {
    b"hash": "HMGET {} f g",
    b"set": "SORT {} ALPHA",
    b"list": "LRANGE {} 0 -1",
    b"zset": "ZRANGE {} 0 -1 WITHSCORES",
}


class Database:
    """One database of the server, with replies as they are sent."""

    def __init__(self, server, number):
        self.client = redis.Redis(server.host, server.port, number, protocol=2)
        self.client.response_callbacks.clear()

    def ask(self, name, *words):
        words = ("SET", *words, "KEEPTTL") if name == "=" else ("DEL" if name == "-" else name, *words)
        try:
            return self.client.execute_command(*words)
        except redis.ResponseError as error:
            return error

    def read(self, item):
        if isinstance(item, str):
            return self.ask("GET", item)
        return self.ask("HGET" if isinstance(item, Field) else "SISMEMBER", item.key, item.name)

    def state(self):
        """For each key, its type, its content and whether it expires."""
        kinds = {key: self.ask("TYPE", key) for key in KEYS}
        return [
            (kind, self.ask(*CONTENT.get(kind, "GET {}").format(key).split()), self.ask("TTL", key) > 0)
            for key, kind in kinds.items()
        ]


class Model:
    """Runs commands in a transaction on one database, and directly on another."""

    def __init__(self, server, engine_kind):
        self.real, self.direct = Database(server, 0), Database(server, 1)
        self.lock = Lock(server.url, NAME, engine=engine_kind, node_timeout=NODE_TIMEOUT)

    def compare(self, setup, commands, items, form="update"):
        """Returns whether the transaction was written."""
        for database in (self.real, self.direct):
            for command in [("DEL", *KEYS), *setup]:
                database.ask(*command)
        before, replies, case = self.real.state(), [], f"{commands} after {setup}"
        # An assignment may be refused for a key that is no string at the start, unless ``del`` comes first.
        others = {key for key in KEYS if self.real.ask("TYPE", key) not in (b"string", b"none")}

        def code(tx):
            for name, key, *words in commands:
                reply = self.direct.ask(name, key, *words)
                if name == "=":
                    tx[key] = words[0]
                    replies.extend([REPLACES] if key in others else [])
                elif name == "-":
                    del tx[key]
                    others.discard(key)
                else:
                    tx.run(name, key, *words)
                    replies.append(reply)
                if not has_error(replies):
                    self.check_reads(tx, items, case)
            return tx

        try:
            if form == "update":
                tx = self.lock.update(code, items)
            else:
                with self.lock.transaction(items) as tx:
                    code(tx)
        except TransactionError:
            assert has_error(replies), case
            assert self.real.state() == before, case
            return False
        assert list(tx.results) == [reply for reply in replies if reply is not REPLACES], case
        assert self.real.state() == self.direct.state(), case
        return True

    def check_reads(self, tx, items, case):
        for item in items:
            try:
                value = tx[item]
            except RuntimeError:  # only the server can tell
                continue
            expected = self.direct.read(item)
            assert not value if has_error([expected]) else value == expected, f"{item} in {case}"


def has_error(replies):
    return any(isinstance(reply, Exception) for reply in replies)


def random_case(rng):
    """The commands that create the data, those of the transaction, and what it reads."""

    def filled(pattern, key):
        return [key if word == "K" else rng.choice(WORDS.get(word, [word])) for word in pattern.split()]

    kinds = {key: rng.choice(["string", "hash", *COMMANDS]) for key in KEYS}
    setup, commands, items = [], [], []
    for key, kind in kinds.items():
        setup += [filled(COMMANDS[kind].split(",")[0], key) for _ in range(rng.randint(0, 3))]
        setup += [["EXPIRE", key, "500"]] * rng.randint(0, 1)
        parts = {"string": [key], "hash": [Field(key, "f"), Field(key, "g")], "set": [Member(key, "f")]}
        items += parts.get(kind, [])
    for key in rng.choices(KEYS, (4, 2, 1), k=rng.randint(1, 6)):
        other = rng.choice(list(COMMANDS.values()))
        (patterns,) = rng.choices([COMMANDS[kinds[key]], ON_ANY_KEY, other], (15, 4, 1))
        commands.append(filled(rng.choice(patterns.split(",")), key))
    return setup, commands, items


@pytest.fixture
def model(valkey, engine_kind):
    made = Model(valkey, engine_kind)
    with made.real.client, made.direct.client:
        yield made
        made.direct.ask("FLUSHDB")


@pytest.mark.parametrize(
    "seeds",
    [pytest.param(range(40), id="few"), pytest.param(range(40, 600), id="many", marks=pytest.mark.slow)],
)
def test_a_commit_equals_its_commands_or_writes_nothing(model, seeds):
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
def test_commands_that_depend_on_the_time_to_live(model, setup, commands, written):
    assert model.compare([setup.split()], [one.split() for one in commands.split(",")], ["a"]) is written
