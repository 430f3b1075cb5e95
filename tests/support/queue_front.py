"""Fakes the first two tickets of a hot lock's queue, to lead a real waiter step by step to a pipelined
acquire.
"""

import redis

from redbolt._locks.redis.waiting.server_queue import keys_of_queue, wake_up_keys_of
from redbolt._redis.protocol.commands import QUEUE_LEAVE
from tests.support.clients import eventually

CHANNEL = "redbolt_mailbox:f0"


class QueueFront:
    """Two tickets: "holder" has the lock, and "successor" is the first waiter."""

    def __init__(self, url, name):
        self.name = name
        self.tickets, self.entries = keys_of_queue(name.encode())
        self.wake_up_keys = wake_up_keys_of(name.encode())
        self.actions = {}  # for each ticket that does not simply leave, its action in the queue's script
        self.client = redis.Redis.from_url(url)
        self._subscription = self.client.pubsub()
        self._subscription.subscribe(CHANNEL)
        assert self._subscription.get_message(timeout=10)

    def __enter__(self):
        return self

    def __exit__(self, *error):
        self._subscription.close()
        self.client.close()

    def fill_queue(self, turns_left=10, zeros="0", invites=True):
        """Create both tickets. ``zeros`` prefixes the deadline in their queue entries; see ``queue.lua``.

        Unless ``invites`` is set, the holder quits, which invites no waiter to pipeline its acquire.
        """
        self.actions = {} if invites else {"holder": "quit"}
        now = self.client.time()[0] * 10**6
        queue_entry = f"{CHANNEL} {zeros}{now + 10**8} 600 "
        turn = f"{turns_left} {now + 10**8} {now + 10**8} holder"
        self.client.set(self.name, "holder", px=60_000)
        self.client.zadd(self.tickets, {"holder": 1, "successor": 2})
        self.client.hset(
            self.entries, mapping={"holder": queue_entry, "successor": queue_entry, "turn": turn}
        )
        for key in (self.tickets, self.entries):
            self.client.pexpire(key, 100_000)

    def await_waiter(self):
        """Wait until a third process has joined and subscribed. Return whether it can pipeline its
        acquire.
        """

        def queue_entry():
            third = self.client.zrange(self.tickets, 2, 2)
            return self.client.hget(self.entries, third[0]).split() if third else [None]

        eventually(lambda: queue_entry()[0] in self.client.pubsub_channels(), 20, "a waiter has joined")
        return queue_entry()[1].startswith(b"00")

    def release(self, ticket, client=None):
        keys = self.name, self.tickets, self.entries, *self.wake_up_keys
        with (client or self.client).pipeline(transaction=False) as packet:
            packet.delete(self.name)
            packet.eval(QUEUE_LEAVE.variants[-1][1], 5, *keys, self.actions.get(ticket, "leave"), ticket)
            packet.execute()

    def pop_count(self):
        """How many blocking pops on a wake-up key the server has received."""
        counts = self.client.info("commandstats").get("cmdstat_bzpopmin", {})
        return counts.get("calls", 0) + counts.get("rejected_calls", 0) + self.blocked()

    def blocked(self):
        return self.client.info("clients")["blocked_clients"]
