"""Finds the typing slips that the URLs of all backends share. No message contains a part of a password."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Callable
from typing import Final

from redbolt._base.log import warn_once

__all__ = ["fold_to_ascii", "options_may_be_secret", "parse_or_explain"]


# Punctuation from input methods and word processors that Unicode normalization leaves unchanged.
_LOOKALIKES: Final = {
    "\u3001": ",", "\u3002": ".", "\u2013": "-", "\u2014": "-", "\u2018": "'", "\u2019": "'", "\u201c": '"',
    "\u201d": '"', "\u2236": ":", "\u3010": "[", "\u3011": "]",
}  # fmt: skip
_PASSWORD_OPTION: Final = r"(?i:passw(?:or)?d|[&;,]pwd|[&;,]auth)\s?[=\uff1d]"
_PASSWORDS: Final = rf"^[^/]*//[^:]*:(.*)@|{_PASSWORD_OPTION}([^&]*)"


def fold_to_ascii(text: str) -> str:
    """Replace full-width and similar characters with their ASCII forms, and remove invisible ones."""
    return text if text.isascii() else "".join(map(_ascii_form, text))


def _ascii_form(character: str) -> str:
    if unicodedata.category(character) == "Cf":
        return ""
    folded = unicodedata.normalize("NFKC", _LOOKALIKES.get(character, character))
    return folded if len(folded) == 1 and folded.isascii() else character


def options_may_be_secret(url: str) -> bool:
    """Return whether an unknown option's name may be the rest of a password that has a ``?`` or ``&``."""
    return re.search("(?i)@|passw(or)?d", url.partition("?")[2]) is not None


def parse_or_explain[T](parse: Callable[[str], T], url: str) -> T:
    """Return ``parse(url)``. If a full-width or invisible character makes that fail, name the character.

    Raises:
        ValueError: the URL is invalid.
    """
    try:
        parsed = _parse(parse, url)
    except ValueError as error:
        corrected, character = _correct(url)
        if not character or _error_of(parse, corrected) == str(error):
            raise
    else:
        character = _correct(url)[1]
        if character and not _ascii_form(character):  # it may be part of a path, and so select other locks
            warn_once(f"a server URL has the invisible character {_name_of(character)}: remove it")
        return parsed

    name = _name_of(character)
    if replacement := _ascii_form(character).strip():
        raise ValueError(f"invalid server URL: it has the character {name}; type an ASCII {replacement!r}")
    raise ValueError(f"invalid server URL: it has the invisible character {name}; remove it")


def _name_of(character: str) -> str:
    return f"U+{ord(character):04X} ({unicodedata.name(character, 'unnamed').lower()})"


def _parse[T](parse: Callable[[str], T], url: str) -> T:
    if url.lstrip().lower().startswith("jdbc:"):
        raise ValueError(
            "invalid server URL: it is a JDBC URL; remove jdbc: and the Java driver's options, as in"
            " mysql://user:password@host/database or postgresql://user:password@host/database"
        )

    parsed = parse(url)
    if _has_misplaced_password(url):
        raise ValueError(
            "invalid server URL: its password would be read as a part of another setting; write"
            " ://user:password@host, or put ? before the first option and & between options"
        )
    return parsed


def _has_misplaced_password(url: str) -> bool:
    """Return whether a password has become part of a host, path or option, which messages may show."""
    address, _, query = re.sub(r"^[^/]*//([^/?]*@)?", "", url).partition("?")
    options = [option.partition("=") for option in query.split("&")]
    shown = [address, *(value for name, _, value in options if "passw" not in name)]
    if any(re.search(_PASSWORD_OPTION, text) for text in shown):
        return True
    first_segment = fold_to_ascii(address).lstrip("/").partition("/")[0]
    return "@" in first_segment.partition(":")[2]


def _error_of(parse: Callable[[str], object], url: str) -> str:
    try:
        _parse(parse, url)
    except ValueError as error:
        return str(error)
    return ""


def _correct(url: str) -> tuple[str, str]:
    """Fold a URL to ASCII, except for its passwords. Return it, and the first character that has changed."""
    if url.isascii():
        return url, ""

    forms = [_ascii_form(character) for character in url]
    aligned = "".join(form or " " for form in forms)
    for match in re.finditer(_PASSWORDS, aligned, re.DOTALL):
        start, end = match.span(match.lastindex or 0)
        forms[start:end] = url[start:end]

    changed = (character for character, form in zip(url, forms, strict=True) if character != form)
    return "".join(forms), next(changed, "")
