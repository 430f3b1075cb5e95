"""Derives libpq TLS settings that are as strict as those of a connection made with Python's ``ssl``."""

from __future__ import annotations

import os
import ssl
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import IO

from redbolt._locks.sql.dialect import Settings
from redbolt.errors import SetupError

__all__ = ["libpq_tls_settings"]


def libpq_tls_settings(tls_object: ssl.SSLObject | ssl.SSLSocket, files: ExitStack) -> Settings:
    """Return the libpq settings that match a TLS connection.

    libpq does not accept an SSLContext, so the root CA certificate that verified the server is written to a
    temporary file, which ``files`` keeps open.
    """
    context = tls_object.context
    _check_libpq_support(context, tls_object.version())
    settings = {
        "sslmode": "require",
        "gssencmode": "disable",
        "ssl_min_protocol_version": tls_object.version(),
    }
    if context.verify_mode == ssl.CERT_NONE:
        return settings

    root = ssl.DER_cert_to_PEM_cert(tls_object.get_verified_chain()[-1])
    mode = "verify-full" if context.check_hostname else "verify-ca"
    return settings | {"sslmode": mode, "sslrootcert": _write_temp_file(root, files)}


def _write_temp_file(text: str, files: ExitStack) -> str:
    """Write text to a temporary file, and return its path.

    The file is in memory if there is no temporary directory, as in a read-only container.
    """
    file: IO[str]
    try:
        file = files.enter_context(tempfile.NamedTemporaryFile("w"))  # noqa: SIM115
        path = file.name
    except OSError:
        if not hasattr(os, "memfd_create"):
            raise
        file = files.enter_context(open(os.memfd_create("authority"), "w"))  # noqa: SIM115
        path = f"/proc/self/fd/{file.fileno()}"

    file.write(text)
    file.flush()
    return path


def _check_libpq_support(context: ssl.SSLContext, version: str | None) -> None:
    if context.verify_flags & ssl.VERIFY_CRL_CHECK_LEAF and not _has_revocation_list():
        raise SetupError("the revocation list of an SSLContext cannot be read: set PGSSLCRL to its file")

    default_context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    # Cipher lists do not apply to TLS 1.3.
    if version != "TLSv1.3" and not _ciphers(context) >= _ciphers(default_context):
        raise SetupError("libpq cannot be limited to the ciphers of an SSLContext: use TLS 1.3, or a URL")


def _has_revocation_list() -> bool:
    return Path(os.environ.get("PGSSLCRL") or os.path.expanduser("~/.postgresql/root.crl")).is_file()


def _ciphers(context: ssl.SSLContext) -> set[str]:
    return {cipher["name"] for cipher in context.get_ciphers()}
