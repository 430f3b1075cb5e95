"""Locks on PostgreSQL and MySQL: a lease in a row of one table."""
