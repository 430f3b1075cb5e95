"""The names of a lock's auxiliary keys and channels."""

from redbolt.errors import quoted

__all__ = ["RESULT", "check_braces", "has_stray_braces", "related_key", "tagged"]

RESULT = b"redbolt_result:"
"""The key prefix for the results of idempotent functions."""
_BRACE = ord("{")  # `in` finds a number in bytes several times as fast as it finds bytes


def tagged(key: bytes) -> bytes:
    """Wrap a key in a hash tag unless it has one, so that names derived from it share its cluster slot."""
    return key if _BRACE in key else b"{%b}" % key


def related_key(purpose: str, key: bytes) -> bytes:
    """The name of another key or channel of a lock, in the same cluster slot as its key."""
    return b"%b:%b" % (purpose.encode(), key) if _BRACE in key else b"%b:{%b}" % (purpose.encode(), key)


def has_stray_braces(key: bytes) -> bool:
    """Whether a key has braces that are not a hash tag, which puts a `related_key` in another slot."""
    start = key.find(b"{")
    return b"}" in key if start < 0 else key.find(b"}", start) <= start + 1


def check_braces(key: bytes) -> None:
    """Raise ValueError if a cluster would put this key and its auxiliary keys in different slots."""
    if has_stray_braces(key):
        raise ValueError(
            f"in a cluster, the keys of {quoted(key)} would be in different slots, since its braces are empty"
            " or unpaired: remove them, or begin the name with a hash tag such as {42}"
        )
