"""Fixtures for `Stock` and `RateLimiter`."""

import re

import pytest
import redis

from redbolt._lock.script_base import ScriptBase


@pytest.fixture
def new_stock(actors, valkey):
    """Makes a stock for threads or tasks: ``new_stock(url, **options)``."""

    def make(url=valkey.url, **options):
        return actors.classes.Stock(url, **{"engine": actors.engine_kind, "node_timeout": 5} | options)

    return make


class ServerClock:
    """Has the scripts read ``ms`` in place of the server's clock. Only keys still expire by the real one."""

    def __init__(self, client):
        self.ms = 1_800_000_000_000
        self.client = client

    def ask(self, engine, command, key, arguments, *_):
        text, count, packed = command.variants[-1][1], arguments[1], arguments[2]
        time = b"{%d, %d}" % (self.ms // 1000, self.ms % 1000 * 1000)
        assert text.count(b"call('time')") == 1
        words, at = list(filter(None, arguments[:1])), 4
        while head := re.compile(rb"\$(\d+)\r\n").match(packed, at):
            at = head.end() + int(head[1]) + 2
            words.append(packed[head.end() : at - 2])
        answer = self.client.eval(text.replace(b"call('time')", time), count, key, *words)
        return (self.client.get(key).partition(b" ")[2] if answer == b"LONG" else answer).decode()
        yield


@pytest.fixture
def server_clock(node, monkeypatch):
    """A `ServerClock` on each kind of server. The scripts are sent by redis-py."""
    with redis.Redis.from_url(node.url) as client:
        clock = ServerClock(client)
        monkeypatch.setattr(ScriptBase, "_ask", clock.ask)
        yield clock
