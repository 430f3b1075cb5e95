"""Locks on Redis and Valkey."""
