"""Keeps the import path that pickles from earlier versions use for this class."""

from redbolt._clients.key_names import KeyForm

__all__ = ["KeyForm"]
