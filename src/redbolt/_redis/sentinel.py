"""Pickles of earlier versions name this class by this module."""

from redbolt._clients.sentinel import SentinelPrimary

__all__ = ["SentinelPrimary"]
