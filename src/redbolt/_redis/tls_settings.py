"""Pickles of earlier versions name this class by this module."""

from redbolt._clients.tls_settings import TlsSettings

__all__ = ["TlsSettings"]
