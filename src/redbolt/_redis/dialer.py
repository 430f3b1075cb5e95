"""Keeps the import path that pickles from earlier versions use for this class."""

from redbolt._clients.dialer import Dialer

__all__ = ["Dialer"]
