"""Idempotent functions, which run once for each name and store their results on the server."""
