"""Pickles of earlier versions name this class by this module."""

from redbolt._clients.dialer import Dialer

__all__ = ["Dialer"]
