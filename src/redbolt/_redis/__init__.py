"""Talks to Redis and Valkey: the protocol, the settings of clients, and the engines."""
