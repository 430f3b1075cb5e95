"""Keeps the import path that pickles from earlier versions use for these classes."""

from redbolt._clients.glide import FirstPrimary, _Remap

__all__ = ["FirstPrimary", "_Remap"]
