"""Another import path for `redbolt.asyncio.election`."""

from redbolt.asyncio.election import Leader, leader

__all__ = ["Leader", "leader"]
