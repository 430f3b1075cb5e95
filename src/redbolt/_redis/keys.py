"""The names of the further keys and channels of a lock."""

__all__ = ["companion"]


def companion(purpose: str, key: bytes) -> bytes:
    """The name of another key or channel of a lock, in the same cluster slot as its key."""
    return b"%b:%b" % (purpose.encode(), key) if b"{" in key else b"%b:{%b}" % (purpose.encode(), key)
