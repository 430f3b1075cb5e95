"""Keeps the import path that pickles from earlier versions use for this class."""

from redbolt._clients.tls_settings import TlsSettings

__all__ = ["TlsSettings"]
