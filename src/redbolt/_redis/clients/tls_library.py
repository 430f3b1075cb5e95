"""Which OpenSSL the native engine uses, and the rules that make it as strict as Python's ssl module."""

from __future__ import annotations

import functools
import os
import ssl
import sys
from collections.abc import Callable
from typing import NamedTuple

from redbolt._base.interpreter import ssl_extension_path

__all__ = ["TlsPolicy", "default_tls_policy", "load_openssl"]

# OpenSSL 1.1 is left out: it accepts servers that a Python with OpenSSL 3 refuses.
if sys.platform == "darwin":
    _SYSTEM_LIBRARIES = [
        "/opt/homebrew/opt/openssl@3/lib/libssl.3.dylib",
        "/usr/local/opt/openssl@3/lib/libssl.3.dylib",
    ]
else:
    _SYSTEM_LIBRARIES = ["libssl.so.3"]


class TlsPolicy(NamedTuple):
    """The security requirements of Python's default SSL context, as OpenSSL settings."""

    ciphers: bytes
    security_level: int
    least_version: int
    verify_flags: int


@functools.cache
def default_tls_policy() -> TlsPolicy:
    """Return this interpreter's default TLS requirements, which depend on its version and build."""
    context = ssl.create_default_context(capath=os.devnull)  # avoids loading the system's CA certificates
    return TlsPolicy(
        ciphers=":".join(cipher["name"] for cipher in context.get_ciphers()).encode(),
        security_level=context.security_level,
        least_version=max(context.minimum_version, ssl.TLSVersion.TLSv1_2),
        verify_flags=context.verify_flags,
    )


@functools.cache
def load_openssl(load: Callable[[bytes, bool], str]) -> str:
    """Load Python's OpenSSL, or the system's if Python does not export it. Return an error message or "".

    Args:
        load: called with a library name and whether it is a system library. Returns an error message, or an
            empty string on success.
    """
    # A built-in `_ssl` module has no file to load. Do not look up the symbols process-wide in that case,
    # because that could mix functions from two OpenSSL libraries.
    module = ssl_extension_path()
    if module and not load(os.fsencode(module), False):
        return ""

    causes = []
    for library in _SYSTEM_LIBRARIES:
        cause = load(os.fsencode(library), True)
        if not cause:
            return ""
        causes.append(cause)
    return (
        f"neither this Python's OpenSSL nor the system's can be loaded ({'; '.join(causes)});"
        " install OpenSSL 3, or use another build of Python"
    )
