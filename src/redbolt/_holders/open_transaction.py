"""Warns of a lock inside a database transaction of Django, which commits only after the release."""

from __future__ import annotations

import sys

from redbolt._base.log import warn_once

__all__ = ["warn_if_in_transaction"]

_INSIDE = (
    "a lock is acquired inside a Django transaction (atomic, or ATOMIC_REQUESTS). If it is released before"
    " the commit, the next holder reads old data: open the transaction inside the lock, as in `with lock,"
    " transaction.atomic():`, and mark the view with @transaction.non_atomic_requests. On a"
    " database, lock.verify() in that transaction is enough"
)


def warn_if_in_transaction() -> None:
    """Warn once in a process. The transactions in which Django's ``TestCase`` wraps a test do not count."""
    connections = getattr(sys.modules.get("django.db"), "connections", None)
    if connections is None or not sys.modules["django.conf"].settings.configured:
        return
    for alias in connections:
        blocks = getattr(getattr(connections._connections, alias, None), "atomic_blocks", ())
        if not all(getattr(block, "_from_testcase", False) for block in blocks):
            warn_once(_INSIDE)
