"""Fixtures for the lock types that redbolt shares with Redisson."""

from tests.support.actors import actors_on_each_server, actors_on_valkey

actors = actors_on_valkey
any_server_actors = actors_on_each_server
