"""The front of a hot lock's queue, played by hand, so that a real waiter is led to a door step by step."""

import redis

from redbolt._redis.commands import QUEUE_LEAVE
from redbolt._waiting.server_queue import keys_of_queue, wake_up_keys_of
from tests.support.clients import eventually

MAILBOX = "redbolt_mailbox:f0"


class Front:
    """Two tickets: "holder" has the lock, and "successor" is first in line."""

    def __init__(self, url, name):
        self.name = name
        self.tickets, self.places = keys_of_queue(name.encode())
        self.doors = wake_up_keys_of(name.encode())
        self.client = redis.Redis.from_url(url)
        self._mailbox = self.client.pubsub()
        self._mailbox.subscribe(MAILBOX)
        assert self._mailbox.get_message(timeout=10)

    def __enter__(self):
        return self

    def __exit__(self, *error):
        self._mailbox.close()
        self.client.close()

    def line_up(self, turns_left=10, zeros="0"):
        """``zeros`` are those of their places; see ``queue.lua``."""
        now = self.client.time()[0] * 10**6
        place = f"{MAILBOX} {zeros}{now + 10**8} 600 "
        turn = f"{turns_left} {now + 10**8} {now + 10**8} holder"
        self.client.set(self.name, "holder", px=60_000)
        self.client.zadd(self.tickets, {"holder": 1, "successor": 2})
        self.client.hset(self.places, mapping={"holder": place, "successor": place, "turn": turn})
        for key in (self.tickets, self.places):
            self.client.pexpire(key, 100_000)

    def await_waiter(self):
        """Wait until a third process listens. Returns whether it would wait at a door."""

        def place():
            third = self.client.zrange(self.tickets, 2, 2)
            return self.client.hget(self.places, third[0]).split() if third else [None]

        eventually(lambda: place()[0] in self.client.pubsub_channels(), 20, "a waiter has joined")
        return place()[1].startswith(b"00")

    def release(self, ticket, client=None):
        keys = self.name, self.tickets, self.places, *self.doors
        with (client or self.client).pipeline(transaction=False) as packet:
            packet.delete(self.name).eval(QUEUE_LEAVE.variants[-1][1], 5, *keys, "leave", ticket).execute()

    def pops(self):
        """How often the server has been asked to wait at a door."""
        counts = self.client.info("commandstats").get("cmdstat_bzpopmin", {})
        return counts.get("calls", 0) + counts.get("rejected_calls", 0) + self.blocked()

    def blocked(self):
        return self.client.info("clients")["blocked_clients"]
