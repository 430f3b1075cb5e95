"""Builds the requests to ``rate.lua``, and parses its replies."""

from __future__ import annotations

from typing import NamedTuple

from redbolt._locks.redis.base.base import LockBase
from redbolt._redis.engine import Votes
from redbolt._redis.engine.drivers import Operation, Request, Sender
from redbolt._redis.protocol.commands import RATE_LIMIT
from redbolt._redis.protocol.packing import pack_arguments
from redbolt._services.limiter.admission import Admission
from redbolt._services.limiter.keys import quota_key
from redbolt._services.limiter.rules import MAIN_LIMIT, Demand, Rules
from redbolt._services.scripts.calls import ScriptCall, run_script

__all__ = ["Reply", "Requests", "parse_reply"]


class Reply(NamedTuple):
    """A reply from the script. ``detail`` is a booking's timestamp, or the delay before the next request."""

    status: str
    limit: int = 0
    remaining: int = 0
    reset_us: int = 0
    wait_us: int = 0
    detail: int = 0

    @property
    def is_booked(self) -> bool:
        return self.status in ("DONE", "BOOKED")

    def admission(self, wait_us: int) -> Admission:
        """Convert this reply to an `Admission`, which grants the call only if ``wait_us`` is 0."""
        return Admission(wait_us / 1e6, self.limit, self.remaining, self.reset_us / 1e6)


def parse_reply(text: str) -> Reply:
    status, *numbers = text.split()
    return Reply(status, *map(int, numbers))


class Requests:
    """Builds and sends the requests for one limiter call. ``lock`` supplies the key, server and options."""

    def __init__(self, engine: Sender, lock: LockBase, rules: Rules) -> None:
        self.engine = engine
        self.rules = rules
        self.key = lock._server_key
        self.spec = lock._lock_profile.spec
        self.queue_name = lock._lock_profile.nodes, self.key

    def arguments(self, demand: Demand, *extra_arguments: bytes) -> tuple[bytes, ...]:
        keys = [quota_key(self.key, name) for name in demand if name != MAIN_LIMIT]
        return (
            b"",
            b"%d" % (1 + len(keys)),
            pack_arguments((*keys, self.rules.encode_demand(demand), *extra_arguments)),
        )

    def request(self, votes: Votes, arguments: tuple[bytes, ...]) -> Request:
        return Request(votes, RATE_LIMIT, self.key, arguments, 1, self.spec.node_timeout_ns)

    def execute(self, arguments: tuple[bytes, ...], first_votes: Votes | None = None) -> Operation[Reply]:
        """Send a request, unless ``first_votes`` already holds its reply. Fail fast if the server is
        unavailable.

        If the reply is lost, the request is retried, so the call may count against the limit twice.
        """
        call = ScriptCall(RATE_LIMIT, self.key, arguments)
        return parse_reply(
            (yield from run_script(self.engine, self.spec, self.key, call, first_votes, fails_fast=True))
        )

    def peek(self, demand: Demand) -> Operation[Reply]:
        return self.execute(self.arguments(demand, b"peek"))

    def reset(self) -> Operation[Reply]:
        return self.execute(self.arguments(dict.fromkeys(self.rules.limits, 1), b"reset"))
