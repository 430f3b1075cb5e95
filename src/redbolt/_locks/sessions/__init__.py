"""Locks on servers other than Redis, for threads and tasks. Each backend implements `SessionBackend`."""
