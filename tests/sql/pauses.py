"""Quiet times on the moved clock."""

from redbolt._base.clock import now_ns
from tests.support.clients import eventually


def rest(lock, clock, seconds):
    """Let time pass without a lock, until the thread of the database has kept or closed its connections."""
    database = lock._session_backend.database
    end_ns = now_ns() + seconds * 1e9
    clock(seconds)

    def has_decided():
        database._wake.set()
        return database._thread is None or database._idle_checked_ns >= end_ns

    eventually(has_decided, 20, "the thread has looked at the connections")
