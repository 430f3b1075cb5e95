"""Normalises the many forms of MySQL TLS options. PyMySQL ignores some of them, alone or in combination."""

from __future__ import annotations

import ssl
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from redbolt.errors import SetupError

__all__ = ["Tls", "read_tls", "unchecked_context"]

_MODES: Final = ("DISABLED", "PREFERRED", "REQUIRED", "VERIFY_CA", "VERIFY_IDENTITY")  # strictest last
_TEXTS: Final = (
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
_SWITCHES: Final = {
    "ssl": "REQUIRED",
    "ssl_verify_cert": "VERIFY_CA",
    "ssl_verify_identity": "VERIFY_IDENTITY",
    "ssl_check_hostname": "VERIFY_IDENTITY",
    "ssl_verify_server_cert": "VERIFY_IDENTITY",
}
_KNOWN: Final = frozenset((*_TEXTS, *_SWITCHES, "ssl_mode", "ssl_disabled"))
# Maps the option names used inside ``ssl={...}`` to their top-level equivalents.
_RENAMED: Final = {"password": "ssl_key_password", "verify_mode": "ssl_verify_cert"}
# The strings that count as true. "required", "optional" and "2" are values of verify_mode.
_TRUE: Final = ("true", "1", "yes", "on", "required", "optional", "2")
_FALSE: Final = ("false", "0", "no", "off", "none")


class Tls(NamedTuple):
    """The TLS requirements for a connection.

    Attributes:
        mode: a value of MySQL's ``ssl_mode``.
        texts: the file paths, ciphers, TLS versions and key password, by option name.
        context: the user's own SSLContext, which replaces the other settings.
    """

    mode: str
    texts: dict[str, Any]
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
        texts = self.texts
        context = unchecked_context()
        if self.mode != "REQUIRED":
            context.verify_mode = ssl.CERT_REQUIRED
            context.check_hostname = self.mode == "VERIFY_IDENTITY"
            _load_authorities(context, texts)

        if "ssl_cert" in texts:  # without a password, OpenSSL would ask for one on the terminal
            context.load_cert_chain(
                texts["ssl_cert"], texts.get("ssl_key"), texts.get("ssl_key_password", "")
            )
        if "ssl_cipher" in texts:
            context.set_ciphers(texts["ssl_cipher"])
        if "tls_version" in texts:
            versions = _versions_in(texts["tls_version"])
            context.minimum_version = min(versions)
            context.maximum_version = max(versions)
        return context


def unchecked_context() -> ssl.SSLContext:
    """Return a context that encrypts, and accepts any certificate."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def _load_authorities(context: ssl.SSLContext, texts: Mapping[str, Any]) -> None:
    if "ssl_ca" in texts or "ssl_capath" in texts:
        context.load_verify_locations(texts.get("ssl_ca"), texts.get("ssl_capath"))
    else:
        context.load_default_certs()

    if "ssl_crl" in texts:
        context.load_verify_locations(texts["ssl_crl"])
        context.verify_flags |= ssl.VERIFY_CRL_CHECK_LEAF


def _versions_in(listed: str) -> list[ssl.TLSVersion]:
    versions = [version for name, version in _VERSIONS.items() if name.lower() in listed.lower()]
    if not versions:
        raise ValueError(f"tls_version must include one of {', '.join(_VERSIONS)}")
    return versions


def read_tls(given: Mapping[str, Any], in_file: Mapping[str, str]) -> Tls:
    """Combine TLS options, using their strictest interpretation.

    Raises `ValueError` for options that cannot be honoured.
    """
    options = _flattened(given)
    if isinstance(context := options.get("ssl"), ssl.SSLContext):
        if len(options) > 1:
            raise ValueError("an SSLContext cannot be combined with other TLS options")
        return Tls("REQUIRED", {}, context)

    if not _is_disabled(options):
        options = {name: value for name, value in in_file.items() if value} | options
    if unknown := sorted(options.keys() - _KNOWN):
        raise ValueError(f"PyMySQL has no option {unknown[0]!r}")

    texts: dict[str, Any] = {name: options[name] for name in _TEXTS if name in options}
    if "ssl_key" in texts and "ssl_cert" not in texts:
        raise ValueError("ssl_key needs ssl_cert")
    return Tls(_mode_of(options, texts), texts)


def _flattened(given: Mapping[str, Any]) -> dict[str, Any]:
    options = dict(given)
    if isinstance(options.get("ssl"), Mapping):
        nested = {_RENAMED.get(name, f"ssl_{name}"): value for name, value in options.pop("ssl").items()}
        if nested:
            options.setdefault("ssl_mode", nested.pop("ssl_mode", None))
            options = nested | {name: value for name, value in options.items() if value is not None}
        # A dict with only flags, such as ssl={"check_hostname": False}, still enables TLS.
        if nested and not nested.keys() & {*_TEXTS, "ssl_mode"}:
            options["ssl"] = True
    return {name: value for name, value in options.items() if value is not None and value != ""}


def _mode_of(options: Mapping[str, Any], texts: Mapping[str, Any]) -> str:
    stated = str(options.get("ssl_mode", "PREFERRED")).upper()
    if stated not in _MODES:
        raise ValueError(f"ssl_mode must be one of {', '.join(_MODES)}")

    switches = {name: _is_on(name, options[name]) for name in _SWITCHES if name in options}
    asked = [stated, *(_SWITCHES[name] for name, is_on in switches.items() if is_on)]
    if texts:
        asked.append("REQUIRED")

    has_authority = "ssl_ca" in texts or "ssl_capath" in texts
    if (has_authority and switches.get("ssl_verify_cert", True)) or "ssl_crl" in texts:
        asked.append("VERIFY_CA")
    says_what_to_check = "ssl_mode" in options or switches.keys() - {"ssl"}
    # Verify the host name, as an SQLAlchemy engine with the same URL does.
    if (has_authority or switches.get("ssl")) and not says_what_to_check:
        asked.append("VERIFY_IDENTITY")

    mode = max(asked, key=_MODES.index)
    if not _is_disabled(options):
        return mode
    if mode not in ("DISABLED", "PREFERRED"):
        raise ValueError("TLS is both disabled and required by the given options")
    return "DISABLED"


def _is_disabled(options: Mapping[str, Any]) -> bool:
    is_mode = str(options.get("ssl_mode")).upper() == "DISABLED"
    return is_mode or _is_on("ssl_disabled", options.get("ssl_disabled", False))


def _is_on(name: str, value: object) -> bool:
    text = str(int(value) if isinstance(value, int) else value).lower()
    if text not in _TRUE + _FALSE:
        raise ValueError(f"{name} must be true or false")
    return text in _TRUE
