"""The faults of ``python -m bench standstill``."""

from __future__ import annotations

import time
from collections.abc import Callable

import redis

from redbolt.local import LocalNode

__all__ = ["FAULTS", "Fault"]

type Fault = Callable[[LocalNode, LocalNode], None]

DOWNTIME = 4.0  # seconds; outlasts a stall, so the replica returns after the workers have dropped it
SYNC_DELAY = 5  # seconds; the servers' default, which LocalSentinels turns off
KEYS = 2000
KEY_LOAD_DELAY_US = 1000  # makes these few keys load as slowly as a large data set
SYNC_TIMEOUT = 60.0  # seconds


def kill(primary: LocalNode, replica: LocalNode) -> None:
    """Kill the replica for good."""
    replica.kill()


def restart(primary: LocalNode, replica: LocalNode) -> None:
    """Kill the replica, start it without data, and return when its full resync has ended."""
    replica.kill()
    with redis.Redis.from_url(primary.url) as client:
        client.config_set("repl-diskless-sync-delay", SYNC_DELAY)
        client.mset({f"filler:{number}": number for number in range(KEYS)})
    time.sleep(DOWNTIME)

    replica.start()
    with redis.Redis.from_url(replica.url) as client:
        client.config_set("key-load-delay", KEY_LOAD_DELAY_US)
        client.replicaof(primary.host, primary.port)
        deadline = time.monotonic() + SYNC_TIMEOUT
        while client.info("replication")["master_link_status"] != "up":
            if time.monotonic() > deadline:
                raise TimeoutError(f"the replica has not finished its resync within {SYNC_TIMEOUT:.0f} s")
            time.sleep(0.1)


FAULTS: dict[str, Fault] = {"replica killed": kill, "replica restarted": restart}
