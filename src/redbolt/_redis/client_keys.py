"""Pickles of earlier versions name this class by this module."""

from redbolt._clients.key_names import KeyForm

__all__ = ["KeyForm"]
