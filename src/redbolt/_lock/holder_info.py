"""Pickles of earlier versions name this class by this module."""

from redbolt._holders.labels import Holder

__all__ = ["Holder"]
