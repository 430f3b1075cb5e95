"""Makes a real server lose data: by going back to a snapshot, or by evicting keys."""

from contextlib import contextmanager

import redis

from .clients import raw

__all__ = ["Snapshot", "crash", "evicting", "logged_errors"]

_FILLER = "x" * 20_000
_FILLER_SECONDS = 25  # less than the default lease, since the key that expires first is evicted first


class Snapshot:
    """A copy of a server's keys. Restoring it is faster than a crash, and also works on a shared server."""

    def __init__(self, server):
        self._url = server.url
        with redis.Redis.from_url(self._url) as client, client.pipeline() as pipeline:
            keys = client.keys()
            for key in keys:
                pipeline.dump(key)
            self._values = dict(zip(keys, pipeline.execute(), strict=True))

    def restore(self):
        """Lose the scripts, and all changes since the snapshot. The keys come back without their TTLs."""
        with redis.Redis.from_url(self._url) as client, client.pipeline() as pipeline:
            pipeline.flushall()
            pipeline.script_flush()
            for key, value in self._values.items():
                pipeline.restore(key, 0, value)
            pipeline.execute()


def crash(node):
    node.kill()
    node.start()


@contextmanager
def evicting(server):
    """Fill a server until it evicts keys, and keep it full during the block. It evicts only the filler."""
    with redis.Redis.from_url(server.url) as client:
        for number in range(200):
            client.set(f"filler:{number}", _FILLER, ex=_FILLER_SECONDS)
        limit = client.info("memory")["used_memory"] - 10 * len(_FILLER)
    try:
        raw(server, "CONFIG", "SET", "maxmemory-samples", 64)
        raw(server, "CONFIG", "SET", "maxmemory-policy", "volatile-ttl")
        raw(server, "CONFIG", "SET", "maxmemory", limit)
        raw(server, "SET", "filler", _FILLER, "EX", _FILLER_SECONDS)
        yield limit
    finally:
        raw(server, "CONFIG", "SET", "maxmemory", 0)
        raw(server, "CONFIG", "SET", "maxmemory-policy", "noeviction")


def logged_errors(caplog):
    return [record.getMessage() for record in caplog.records if record.levelname == "ERROR"]
