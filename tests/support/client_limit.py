"""A server that accepts few or no further connections."""

from contextlib import contextmanager

import redis


@contextmanager
def client_limit(url, room=0):
    """Let the server accept only ``room`` more connections. Yield a client that is already connected."""
    with redis.Redis.from_url(url, single_connection_client=True) as admin:
        before = admin.config_get("maxclients")["maxclients"]
        admin.config_set("maxclients", admin.info("clients")["connected_clients"] + room if room else 1)
        try:
            yield admin
        finally:
            admin.config_set("maxclients", before)
