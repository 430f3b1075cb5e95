"""The public lock classes. The asyncio version of ``x.py`` is ``x_async.py``."""
