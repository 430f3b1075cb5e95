"""Locks on ZooKeeper: the session, the recipe, and what threads and tasks have in common."""

from redbolt._base.extras import missing_extra

try:
    import kazoo  # noqa: F401
except ModuleNotFoundError:
    raise missing_extra("a lock on ZooKeeper", "kazoo") from None
