"""Normalises the many forms of MySQL TLS options. PyMySQL ignores some of them, alone or in combination."""

from __future__ import annotations

import ssl
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from redbolt._redis.clients.tls_files import load_client_certificate
from redbolt.errors import SetupError

__all__ = ["TlsRequirements", "read_tls", "unverified_context"]

_MODES: Final = ("DISABLED", "PREFERRED", "REQUIRED", "VERIFY_CA", "VERIFY_IDENTITY")  # strictest last
_STRING_OPTIONS: Final = (
    "ssl_ca",
    "ssl_capath",
    "ssl_cert",
    "ssl_key",
    "ssl_key_password",
    "ssl_cipher",
    "ssl_crl",
    "tls_version",
)
_VERSIONS: Final = {"TLSv1.2": ssl.TLSVersion.TLSv1_2, "TLSv1.3": ssl.TLSVersion.TLSv1_3}
# The minimum mode that each option requires when it is true.
_MIN_MODE_BY_FLAG: Final = {
    "ssl": "REQUIRED",
    "ssl_verify_cert": "VERIFY_CA",
    "ssl_verify_identity": "VERIFY_IDENTITY",
    "ssl_check_hostname": "VERIFY_IDENTITY",
    "ssl_verify_server_cert": "VERIFY_IDENTITY",
}
_KNOWN_OPTIONS: Final = frozenset((*_STRING_OPTIONS, *_MIN_MODE_BY_FLAG, "ssl_mode", "ssl_disabled"))
# Maps the option names used inside ``ssl={...}`` to their top-level equivalents.
_OPTION_ALIASES: Final = {"password": "ssl_key_password", "verify_mode": "ssl_verify_cert"}
# The strings that count as true. "required", "optional" and "2" are values of verify_mode.
_TRUE_STRINGS: Final = ("true", "1", "yes", "on", "required", "optional", "2")
_FALSE_STRINGS: Final = ("false", "0", "no", "off", "none")


class TlsRequirements(NamedTuple):
    """The TLS requirements for a connection.

    Attributes:
        mode: a value of MySQL's ``ssl_mode``.
        string_options: the file paths, ciphers, TLS versions and key password, by option name.
        context: the user's own SSLContext, which replaces the other settings.
    """

    mode: str
    string_options: dict[str, Any]
    context: ssl.SSLContext | None = None

    @property
    def is_required(self) -> bool:
        return self.mode not in ("DISABLED", "PREFERRED")

    def arguments(self) -> dict[str, Any]:
        """Return the arguments for PyMySQL.

        The files are reread each time, since certificates are rotated.
        """
        if not self.is_required:
            return {"ssl_disabled": self.mode == "DISABLED"}
        try:
            return {"ssl": self.context or self._new_context()}
        except OSError as error:
            raise SetupError(f"a TLS file or the TLS ciphers cannot be used: {error}") from None

    def _new_context(self) -> ssl.SSLContext:
        string_options = self.string_options
        context = unverified_context()
        if self.mode != "REQUIRED":
            context.verify_mode = ssl.CERT_REQUIRED
            context.check_hostname = self.mode == "VERIFY_IDENTITY"
            _load_ca_certificates(context, string_options)

        if "ssl_cert" in string_options:  # without a password, OpenSSL would ask for one on the terminal
            load_client_certificate(
                context,
                string_options["ssl_cert"],
                string_options.get("ssl_key"),
                string_options.get("ssl_key_password", ""),
            )
        if "ssl_cipher" in string_options:
            context.set_ciphers(string_options["ssl_cipher"])
        if "tls_version" in string_options:
            versions = _parse_versions(string_options["tls_version"])
            context.minimum_version = min(versions)
            context.maximum_version = max(versions)
        return context


def unverified_context() -> ssl.SSLContext:
    """Return a context that encrypts, and accepts any certificate."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def _load_ca_certificates(context: ssl.SSLContext, string_options: Mapping[str, Any]) -> None:
    if "ssl_ca" in string_options or "ssl_capath" in string_options:
        context.load_verify_locations(string_options.get("ssl_ca"), string_options.get("ssl_capath"))
    else:
        context.load_default_certs()

    if "ssl_crl" in string_options:
        context.load_verify_locations(string_options["ssl_crl"])
        context.verify_flags |= ssl.VERIFY_CRL_CHECK_LEAF


def _parse_versions(text: str) -> list[ssl.TLSVersion]:
    versions = [version for name, version in _VERSIONS.items() if name.lower() in text.lower()]
    if not versions:
        raise ValueError(f"tls_version must include one of {', '.join(_VERSIONS)}")
    return versions


def read_tls(given: Mapping[str, Any], file_options: Mapping[str, str]) -> TlsRequirements:
    """Combine TLS options, using their strictest interpretation.

    Raises `ValueError` for options that cannot be honoured.
    """
    options = _flatten_options(given)
    if isinstance(context := options.get("ssl"), ssl.SSLContext):
        if len(options) > 1:
            raise ValueError("an SSLContext cannot be combined with other TLS options")
        return TlsRequirements("REQUIRED", {}, context)

    if not _is_disabled(options):
        options = {name: value for name, value in file_options.items() if value} | options
    if unknown := sorted(options.keys() - _KNOWN_OPTIONS):
        raise ValueError(f"PyMySQL has no option {unknown[0]!r}")

    string_options: dict[str, Any] = {name: options[name] for name in _STRING_OPTIONS if name in options}
    if "ssl_key" in string_options and "ssl_cert" not in string_options:
        raise ValueError("ssl_key needs ssl_cert")
    return TlsRequirements(_mode_of(options, string_options), string_options)


def _flatten_options(given: Mapping[str, Any]) -> dict[str, Any]:
    options = dict(given)
    if isinstance(options.get("ssl"), Mapping):
        nested = {
            _OPTION_ALIASES.get(name, f"ssl_{name}"): value for name, value in options.pop("ssl").items()
        }
        if nested:
            options.setdefault("ssl_mode", nested.pop("ssl_mode", None))
            options = nested | {name: value for name, value in options.items() if value is not None}
        # A dict with only flags, such as ssl={"check_hostname": False}, still enables TLS.
        if nested and not nested.keys() & {*_STRING_OPTIONS, "ssl_mode"}:
            options["ssl"] = True
    return {name: value for name, value in options.items() if value is not None and value != ""}


def _mode_of(options: Mapping[str, Any], string_options: Mapping[str, Any]) -> str:
    explicit_mode = str(options.get("ssl_mode", "PREFERRED")).upper()
    if explicit_mode not in _MODES:
        raise ValueError(f"ssl_mode must be one of {', '.join(_MODES)}")

    flags = {name: _parse_bool(name, options[name]) for name in _MIN_MODE_BY_FLAG if name in options}
    requested_modes = [explicit_mode, *(_MIN_MODE_BY_FLAG[name] for name, is_on in flags.items() if is_on)]
    if string_options:
        requested_modes.append("REQUIRED")

    has_ca = "ssl_ca" in string_options or "ssl_capath" in string_options
    if (has_ca and flags.get("ssl_verify_cert", True)) or "ssl_crl" in string_options:
        requested_modes.append("VERIFY_CA")
    has_verify_mode = "ssl_mode" in options or flags.keys() - {"ssl"}
    # Verify the host name, as an SQLAlchemy engine with the same URL does.
    if (has_ca or flags.get("ssl")) and not has_verify_mode:
        requested_modes.append("VERIFY_IDENTITY")

    mode = max(requested_modes, key=_MODES.index)
    if not _is_disabled(options):
        return mode
    if mode not in ("DISABLED", "PREFERRED"):
        raise ValueError("TLS is both disabled and required by the given options")
    return "DISABLED"


def _is_disabled(options: Mapping[str, Any]) -> bool:
    is_mode = str(options.get("ssl_mode")).upper() == "DISABLED"
    return is_mode or _parse_bool("ssl_disabled", options.get("ssl_disabled", False))


def _parse_bool(name: str, value: object) -> bool:
    text = str(int(value) if isinstance(value, int) else value).lower()
    if text not in _TRUE_STRINGS + _FALSE_STRINGS:
        raise ValueError(f"{name} must be true or false")
    return text in _TRUE_STRINGS
