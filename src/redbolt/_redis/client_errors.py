"""Keeps the import path that pickles from earlier versions use for these functions."""

from redbolt._clients.valkey_errors import _rebuild, _speaking

__all__ = ["_rebuild", "_speaking"]
