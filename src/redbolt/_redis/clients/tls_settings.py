"""The redis-py TLS settings that the native engine supports."""

from __future__ import annotations

import os
import ssl
from typing import Any, NamedTuple

from redbolt._redis.clients.pinned import PinnedConnection
from redbolt._redis.clients.tls_library import default_tls_policy
from redbolt._redis.clients.verify_flags import FLAG_OPTIONS, apply_flag_options

__all__ = ["TlsSettings"]

_SUPPORTED_OPTIONS = frozenset({
    "ssl_ca_certs", "ssl_ca_data", "ssl_ca_path", "ssl_cert_reqs", "ssl_certfile", "ssl_check_hostname",
    "ssl_ciphers", "ssl_keyfile", "ssl_min_version", "ssl_password", *FLAG_OPTIONS,
})  # fmt: skip
_CONFIGURABLE_FLAGS = int(ssl.VERIFY_X509_STRICT | ssl.VERIFY_X509_PARTIAL_CHAIN)


class TlsSettings(NamedTuple):
    """The TLS settings of a connection. String fields are None if they are not set.

    Attributes:
        ca_file, ca_path, ca_data: the CA certificates to trust. ``ca_data`` is in PEM format.
        system_file, system_path: Python's default CA certificates. The path may list several directories.
        certificate, key, password: the client's own certificate.
        ciphers: the ciphers allowed below TLS 1.3; None for Python's defaults.
        verifies: whether the server's certificate is checked.
        checks_name: whether the certificate must match the server's host name.
        least_version: the minimum TLS version; 0 allows any version.
        own_flags: custom `verify_flags`; None for Python's defaults.
    """

    ca_file: bytes | None
    ca_path: bytes | None
    ca_data: bytes | None
    system_file: bytes | None
    system_path: bytes | None
    certificate: bytes | None
    key: bytes | None
    password: bytes | None
    ciphers: bytes | None
    verifies: bool
    checks_name: bool
    least_version: int
    own_flags: int | None = None

    @property
    def verify_flags(self) -> int:
        """The certificate verification flags; see ``ssl.VerifyFlags``."""
        return int(default_tls_policy().verify_flags) if self.own_flags is None else self.own_flags

    @classmethod
    def of(cls, connection: Any, names: set[str]) -> TlsSettings | None:
        """Read the settings of a redis-py TLS connection, created with the arguments listed in ``names``.

        Return None if the native engine does not support one of these arguments.
        """
        password = getattr(connection, "certificate_password", None)
        if any(name.startswith("ssl_") for name in names - _SUPPORTED_OPTIONS) or callable(password):
            return None
        try:
            rules = default_tls_policy()
        except OSError:  # SSLKEYLOGFILE cannot be opened; let the client's connection class report that
            return None
        flags = apply_flag_options(rules.verify_flags, connection)
        if (flags ^ int(rules.verify_flags)) & ~_CONFIGURABLE_FLAGS:
            return None
        system = None if isinstance(connection, PinnedConnection) else ssl.get_default_verify_paths()
        min_version = getattr(connection, "ssl_min_version", None)
        min_version = rules.least_version if min_version is None else ssl.TLSVersion(min_version)
        return cls(
            ca_file=_encode_path(connection.ca_certs),
            ca_path=_encode_path(getattr(connection, "ca_path", None)),
            ca_data=_encode_pem(getattr(connection, "ca_data", None)),
            system_file=_encode_path(system and system.cafile),
            system_path=_encode_path(system and os.environ.get(system.openssl_capath_env, system.capath)),
            certificate=_encode_path(connection.certfile),
            key=_encode_path(connection.keyfile),
            password=_encode_text(password),
            ciphers=_encode_text(getattr(connection, "ssl_ciphers", None)),
            verifies=connection.cert_reqs != ssl.CERT_NONE,
            checks_name=bool(connection.check_hostname),
            least_version=0 if min_version == ssl.TLSVersion.MINIMUM_SUPPORTED else int(min_version),
            own_flags=None if flags == rules.verify_flags else flags,
        )


def _encode_path(value: Any) -> bytes | None:
    return os.fsencode(value) if value else None


def _encode_text(value: Any) -> bytes | None:
    return value.encode() if isinstance(value, str) else bytes(value) if value else None


def _encode_pem(value: Any) -> bytes | None:
    if isinstance(value, (bytes, bytearray)):
        value = ssl.DER_cert_to_PEM_cert(bytes(value))
    return _encode_text(value)
