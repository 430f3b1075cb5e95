"""Which OpenSSL the native engine uses, and the rules that make it as strict as Python's ssl module."""

from __future__ import annotations

import functools
import os
import ssl
import sys
from collections.abc import Callable
from typing import NamedTuple

from redbolt._base.interpreter import extension_of_ssl

__all__ = ["TlsRules", "load_openssl", "python_rules"]

# OpenSSL 1.1 is left out: it accepts servers that a Python with OpenSSL 3 refuses.
if sys.platform == "darwin":
    _SYSTEM_LIBRARIES = [
        "/opt/homebrew/opt/openssl@3/lib/libssl.3.dylib",
        "/usr/local/opt/openssl@3/lib/libssl.3.dylib",
    ]
else:
    _SYSTEM_LIBRARIES = ["libssl.so.3"]


class TlsRules(NamedTuple):
    """What Python's default context demands of a server, in OpenSSL's terms."""

    ciphers: bytes
    security_level: int
    least_version: int
    verify_flags: int


@functools.cache
def python_rules() -> TlsRules:
    """The rules of this Python. They depend on its version, and on who has built it."""
    context = ssl.create_default_context(capath=os.devnull)  # saves reading the system's authorities
    return TlsRules(
        ciphers=":".join(cipher["name"] for cipher in context.get_ciphers()).encode(),
        security_level=context.security_level,
        least_version=max(context.minimum_version, ssl.TLSVersion.TLSv1_2),
        verify_flags=context.verify_flags,
    )


@functools.cache
def load_openssl(load: Callable[[bytes, bool], str]) -> str:
    """Load Python's OpenSSL or, if Python hides it, the system's. Return an error message if both fail.

    Args:
        load: takes the name of a library and whether it is the system's, and returns why it cannot be used.
    """
    # A built-in module has no file. A search of the whole process could mix the functions of two libraries.
    module = extension_of_ssl()
    if module and not load(os.fsencode(module), False):
        return ""

    causes = []
    for library in _SYSTEM_LIBRARIES:
        cause = load(os.fsencode(library), True)
        if not cause:
            return ""
        causes.append(cause)
    return (
        f"this Python hides its OpenSSL, and the system's cannot be used ({'; '.join(causes)});"
        " install OpenSSL 3, or use another build of Python"
    )
