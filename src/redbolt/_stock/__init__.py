"""The keys and calls of a `Stock`, for threads and tasks. Its scripts are in ``_redis/lua/stock``."""
