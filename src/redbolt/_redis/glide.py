"""Pickles of earlier versions name these classes by this module."""

from redbolt._clients.glide import FirstPrimary, _Remap

__all__ = ["FirstPrimary", "_Remap"]
