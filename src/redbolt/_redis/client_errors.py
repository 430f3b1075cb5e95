"""Pickles of earlier versions name these functions by this module."""

from redbolt._clients.valkey_errors import _rebuild, _speaking

__all__ = ["_rebuild", "_speaking"]
