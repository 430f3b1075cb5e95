"""Simulates idle periods by advancing the clock."""

from redbolt._base.clock import now_ns
from tests.support.clients import eventually


def stay_idle(lock, clock, seconds):
    """Advance the clock, and wait until the background thread has kept or closed its idle connections."""
    database = lock._session_backend.database
    end_ns = now_ns() + seconds * 1e9
    clock(seconds)

    def has_checked_connections():
        database._wake.set()
        return database._thread is None or database._idle_checked_ns >= end_ns

    eventually(has_checked_connections, 20, "the thread has checked the connections")
