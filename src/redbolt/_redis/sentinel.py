"""Keeps the import path that pickles from earlier versions use for this class."""

from redbolt._clients.sentinel import SentinelPrimary

__all__ = ["SentinelPrimary"]
