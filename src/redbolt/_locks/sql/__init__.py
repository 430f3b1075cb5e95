"""Locks on PostgreSQL and MySQL. Each lock is a lease stored in a row of the lock table."""
