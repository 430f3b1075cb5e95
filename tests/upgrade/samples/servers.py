"""Turns the data on each kind of server into JSON values, and puts it back."""

import re
import subprocess
from contextlib import closing

import redis

from tests.support.databases import program

__all__ = [
    "dump_redis",
    "dump_table",
    "dump_zookeeper",
    "restore_redis",
    "restore_table",
    "restore_zookeeper",
]

_READ_AND_WRITE = {
    "string": (["GET"], "SET"),
    "hash": (["HGETALL"], "HSET"),
    "list": (["LRANGE", 0, -1], "RPUSH"),
    "set": (["SMEMBERS"], "SADD"),
    "zset": (["ZRANGE", 0, -1, "WITHSCORES"], "ZADD"),
    "stream": (["XRANGE", "-", "+"], "XADD"),
}
_NOW_US = "SELECT CAST(({} * 1000000) AS DECIMAL(20))"


def _connect(url):
    """A client with unparsed replies. Each byte is one character, since some values are binary."""
    client = redis.Redis.from_url(url, protocol=2, encoding="latin-1", decode_responses=True)
    client.response_callbacks.clear()
    return client


def dump_redis(url):
    """Each key as ``[type, TTL in milliseconds or -1, value]``."""
    keys = {}
    with _connect(url) as client:
        for key in sorted(client.keys()):
            kind = client.type(key)
            if kind != "none":  # the key has just expired
                command, *arguments = _READ_AND_WRITE[kind][0]
                keys[key] = kind, client.pttl(key), client.execute_command(command, key, *arguments)
    return keys


def restore_redis(url, keys):
    """Write the keys. Their TTLs begin anew; use `ServerClock` for the times inside their values."""
    with _connect(url) as client:
        for key, (kind, ttl_ms, value) in keys.items():
            for arguments in _write_arguments(kind, value):
                client.execute_command(_READ_AND_WRITE[kind][1], key, *arguments)
            if ttl_ms > 0:
                client.pexpire(key, ttl_ms)


def _write_arguments(kind, value):
    match kind:
        case "string":
            return [[value]]
        case "zset":
            return [value[::-1]]  # ZADD takes each score before its member
        case "stream":
            return [[entry_id, *fields] for entry_id, fields in value]
    return [value]


def dump_table(database):
    """The DDL and the rows of the locks' table, and the server's time in microseconds."""
    if database.kind == "mysql":
        statements = [database.admin("SHOW CREATE TABLE redbolt_locks")[0][1]]
    else:
        command = [program("pg_dump", "postgresql"), "--schema-only", "--no-owner", database.url]
        script = subprocess.run(command, capture_output=True, text=True, check=True).stdout
        statements = re.findall(r"^(?:CREATE|ALTER|COMMENT) [^;]*", script, re.MULTILINE)

    with closing(database.connect()) as connection:
        cursor = connection.cursor()
        cursor.execute("SELECT * FROM redbolt_locks")
        columns = [column[0] for column in cursor.description]
        rows = [dict(zip(columns, map(_to_json, row), strict=True)) for row in cursor.fetchall()]
    return {"now_us": _now_us(database), "ddl": [" ".join(each.split()) for each in statements], "rows": rows}


def restore_table(database, table):
    """Create the table. Its leases have as much time left as when it was dumped."""
    elapsed_us = _now_us(database) - table["now_us"]
    with closing(database.connect(autocommit=True)) as connection:
        cursor = connection.cursor()
        for statement in table["ddl"]:
            cursor.execute(statement)
        for row in table["rows"]:
            insert = f"INSERT INTO redbolt_locks ({', '.join(row)}) VALUES ({', '.join(['%s'] * len(row))})"
            cursor.execute(insert, list(map(_from_json, row.values())))
        cursor.execute("UPDATE redbolt_locks SET expires = expires + %s WHERE expires > 0", [elapsed_us])


def _now_us(database):
    return int(database.admin(_NOW_US.format(database.now))[0][0])


def _to_json(value):
    return {"bytes": value.decode("latin-1")} if isinstance(value, bytes) else value


def _from_json(value):
    return value["bytes"].encode("latin-1") if isinstance(value, dict) else value


def dump_zookeeper(client, path):
    """The node and all below it, parents first, each as ``[path, is ephemeral, data]``."""
    data, status = client.get(path)
    nodes = [(path, bool(status.ephemeralOwner), (data or b"").decode("latin-1"))]
    for child in sorted(client.get_children(path), key=lambda name: name[-10:]):  # by sequence number
        nodes += dump_zookeeper(client, f"{path}/{child}")
    return nodes


def restore_zookeeper(client, nodes):
    """Create the nodes. The ephemeral ones belong to the client's session."""
    for path, is_ephemeral, data in nodes:
        client.create(path, data.encode("latin-1"), ephemeral=is_ephemeral)
