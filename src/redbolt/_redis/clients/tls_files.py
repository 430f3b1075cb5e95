"""Tells unusable TLS files from an outage. redis-py raises the same ``ConnectionError`` for both."""

from __future__ import annotations

import errno
import os
import ssl
from collections.abc import Mapping
from typing import Any

__all__ = ["load_client_certificate", "tls_settings_fault", "without_passphrase_prompt"]

_CA_OPTIONS = {"ssl_ca_certs": "cafile", "ssl_ca_path": "capath", "ssl_ca_data": "cadata"}
_FILE_ERRNOS = errno.ENOENT, errno.EACCES, errno.EISDIR, errno.ENOTDIR, errno.ELOOP, errno.ENAMETOOLONG


def without_passphrase_prompt(options: dict[str, Any]) -> dict[str, Any]:
    """Make an encrypted key without ``ssl_password`` fail. OpenSSL would wait for input on the terminal."""
    if options.get("ssl_certfile") and options.get("ssl_password") is None:
        return {**options, "ssl_password": ""}
    return options


def load_client_certificate(context: ssl.SSLContext, path: str, key_path: str | None, password: str) -> None:
    """Call ``load_cert_chain``, but name no file in an error: a key may be given in place of its path."""
    try:
        context.load_cert_chain(path, key_path, password)
    except OSError as error:
        del error.filename
        raise


def tls_settings_fault(options: Mapping[str, Any], error: BaseException) -> str:
    """Return the text of a setup fault if unusable TLS ``options`` explain a failed connect, or else "".

    This loads the files again, unless the error comes from the network.
    """
    if not (_is_load_error(error) or _is_load_error(error.__context__)):
        return ""

    setting = "SSLKEYLOGFILE"
    try:
        context = ssl.create_default_context(capath=os.devnull)  # avoids loading the system's CA certificates
        for setting, keyword in _CA_OPTIONS.items():
            if options.get(setting) is not None:
                context.load_verify_locations(**{keyword: options[setting]})

        setting = "ssl_ciphers"
        if options.get(setting):
            context.set_ciphers(options[setting])

        setting = "ssl_certfile, ssl_keyfile or ssl_password"
        certificate = options.get("ssl_certfile") or ""
        key = options.get("ssl_keyfile")
        if certificate or key:
            load_client_certificate(context, certificate, key, options.get("ssl_password") or "")
    except Exception as load_error:
        if _is_load_error(load_error):
            # Other errors may come from the application's password function, and contain a secret.
            reason = load_error if isinstance(load_error, OSError) else type(load_error).__name__
            return f"[SSL: SETTINGS] {setting}: {reason}"
    return ""


def _is_load_error(error: BaseException | None) -> bool:
    """Return whether the `ssl` module raises such an error for a bad setting."""
    if type(error) in (ssl.SSLError, TypeError, ValueError):
        return True
    return isinstance(error, OSError) and error.errno in _FILE_ERRNOS
