"""Validates the servers that the user passes with ``--nodes``."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Any

import redis

from bench.harness.environments import Unavailable
from bench.harness.report import without_credentials
from redbolt import Node

__all__ = ["check"]

SCHEMES = "redis://", "rediss://", "unix://"
SUPPORTED_SERVERS_HINT = (
    "The benchmark takes standalone Redis or Valkey primaries, as redis://, rediss:// or unix:// URLs."
)
WARNING = "bench: warning: this saturates your servers and scans their keys; do not run it in production."


def check(urls: Sequence[str]) -> None:
    """Raise `Unavailable` if a server is unreachable or unsupported. Otherwise, warn about the load."""
    for position, url in enumerate(urls, 1):
        if reason := _why_invalid(url):  # a password can be anywhere in such a URL, so do not show it
            raise Unavailable(f"--nodes, URL {position}: {reason}. {SUPPORTED_SERVERS_HINT}")

        option = f"--nodes {without_credentials(url).partition('?')[0]}"
        try:
            reason = _why_unsupported(url)
        except redis.RedisError as error:
            raise Unavailable(f"{option}: {error}") from error
        if reason:
            raise Unavailable(f"{option}: {reason}. {SUPPORTED_SERVERS_HINT}")

    if urls:
        print(WARNING, file=sys.stderr)


def _why_invalid(url: str) -> str | None:
    if url.isascii() and not url.startswith(SCHEMES):
        return "unsupported URL scheme"
    try:
        Node.from_url(url)
    except ValueError as error:
        return f"redbolt cannot use this URL ({error})"
    return None


def _why_unsupported(url: str) -> str | None:
    try:
        with redis.Redis.from_url(url, socket_timeout=5, retry=None) as client:
            info: dict[str, Any] = client.info()
    except (TypeError, ValueError) as error:  # an unknown query parameter raises TypeError
        return f"redis-py cannot use this URL ({error})"

    mode = info.get("server_mode", info.get("redis_mode"))
    if mode == "cluster":
        return "this server is a cluster node"
    if mode == "sentinel":
        return "this server is a Sentinel"
    if info.get("role") == "slave":
        return "this server is a replica"
    return None
