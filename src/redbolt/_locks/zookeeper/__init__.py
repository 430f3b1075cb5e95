"""Locks on ZooKeeper: the session, the lock recipe, and the base classes for thread and task locks."""

from redbolt._base.extras import missing_extra
from redbolt._base.versions import require_version

try:
    import kazoo  # noqa: F401
except ModuleNotFoundError:
    raise missing_extra("a lock on ZooKeeper", "kazoo") from None
else:
    require_version("kazoo")
