"""The pure Python engine. It runs wherever Python does, and behaves the same as the native engine.

Counterparts: _core/core.pyx.
"""

from redbolt._redis.pure.engine import Engine

__all__ = ["Engine"]
