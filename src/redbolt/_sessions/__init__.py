"""Locks on servers other than Redis, for threads and tasks. `SessionBackend` is all that they need of one."""
