"""The names of a lock's auxiliary keys and channels."""

from redbolt.errors import quoted

__all__ = ["RESULT_PREFIX", "check_braces", "has_stray_braces", "related_key", "with_hash_tag"]

RESULT_PREFIX = b"redbolt_result:"
"""The key prefix for the results of idempotent functions."""
# Searching bytes for an int with `in` is several times faster than searching for b"{".
_BRACE = ord("{")


def with_hash_tag(key: bytes) -> bytes:
    """Wrap a key in a hash tag unless it has one, so that names derived from it share its cluster slot."""
    return key if _BRACE in key else b"{%b}" % key


def related_key(purpose: str, key: bytes) -> bytes:
    """Return the name of a lock's auxiliary key or channel, in the same cluster slot as the lock's key."""
    return b"%b:%b" % (purpose.encode(), key) if _BRACE in key else b"%b:{%b}" % (purpose.encode(), key)


def has_stray_braces(key: bytes) -> bool:
    """Return whether a key has braces that are not a hash tag. Its `related_key` is then in another slot."""
    start = key.find(b"{")
    return b"}" in key if start < 0 else key.find(b"}", start) <= start + 1


def check_braces(key: bytes) -> None:
    """Raise ValueError if a cluster would put this key and its auxiliary keys in different slots."""
    if has_stray_braces(key):
        raise ValueError(
            f"in a cluster, the keys of {quoted(key)} would be in different slots, since its braces are empty"
            " or unpaired: remove them, or begin the name with a hash tag such as {42}"
        )
