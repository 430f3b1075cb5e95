"""``python -m bench``: one screen that answers whether a switch from redis-py's lock is worth it."""
