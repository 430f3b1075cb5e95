"""Digests of arguments that are the same in every process and calling style. They are stored on servers, so
the canonical form of a value must never change.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable, Mapping, Set
from dataclasses import fields, is_dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from hashlib import sha256
from pathlib import PurePath
from typing import Any, TypeAlias
from uuid import UUID

from redbolt._jobs.naming import call_signature

__all__ = ["Fingerprint", "fingerprint_maker"]

Fingerprint: TypeAlias = bool | str | Iterable[str] | Callable[..., object] | None
"""True for all arguments, names of parameters, or a function that gets the arguments of the call."""
_Maker: TypeAlias = Callable[[tuple[Any, ...], Mapping[str, Any]], bytes]
_SMALL = 10**20


def fingerprint_maker(fingerprint: Fingerprint, function: Callable[..., Any]) -> _Maker:
    """Return a function that computes the fingerprint of a call, which is empty without ``fingerprint``."""
    if fingerprint is None or fingerprint is False:
        return lambda args, kwargs: b""
    if callable(fingerprint):
        return lambda args, kwargs: _digest(_canonical(fingerprint(*args, **kwargs)))
    signature = call_signature(function)
    names = sorted(_chosen(fingerprint, signature))
    parameters = [signature.parameters[name] for name in names]
    defaults = [parameter.default for parameter in parameters]

    @lru_cache
    def places(count: int, *keywords: str) -> list[Any]:
        """Where each value is among arguments and defaults. Binding is slow, and depends on no value."""
        bound = signature.bind(*range(count), **{word: at for at, word in enumerate(keywords, count)})
        return [
            bound.arguments.get(one.name, () if one.default is one.empty else at)
            for at, one in enumerate(parameters, count + len(keywords))
        ]

    def make(args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> bytes:
        values, texts = (*args, *kwargs.values(), *defaults), []
        for place in places(len(args), *kwargs):
            if type(place) is int:
                value = values[place]
            elif type(place) is dict:  # **kwargs
                value = {word: values[at] for word, at in place.items()}
            else:  # *args
                value = [values[at] for at in place]
            texts.append(_canonical(value))
        return _digest(",".join(texts))

    return make


def _chosen(fingerprint: object, signature: inspect.Signature) -> list[str]:
    every = list(signature.parameters)
    if fingerprint is True:
        return every[1:] if every and every[0] in ("self", "cls") else every
    if not isinstance(fingerprint, Iterable):
        raise TypeError(f"fingerprint must be True, names of parameters or a function, not {fingerprint!r}")
    names = [fingerprint] if isinstance(fingerprint, str) else list(fingerprint)
    if not names or any(name not in every for name in names):
        raise ValueError(f"fingerprint must name some of the parameters {every}, not {names}")
    return names


def _digest(text: str) -> bytes:
    return sha256(text.encode("utf-8", "surrogatepass")).hexdigest()[:32].encode()


def _canonical(value: Any) -> str:
    """Text that is the same for equal data, and differs otherwise."""
    if type(value) is int and -_SMALL < value < _SMALL:
        return str(value)
    if type(value) is not str and isinstance(value, Enum):
        return _canonical(value.value)
    if isinstance(value, str):
        return f"s{len(value)}:{value}"
    if value is None or isinstance(value, bool):
        return str(value)
    if isinstance(value, (int, float, Decimal)):
        return _number(Decimal(float.__repr__(value) if isinstance(value, float) else value))
    if isinstance(value, (bytes, bytearray, memoryview)):
        return f"b{value.hex()}"
    if isinstance(value, (list, tuple)):
        return f"[{','.join(map(_canonical, value))}]"
    if isinstance(value, Mapping):
        # `items` of Django's, Werkzeug's and Starlette's forms gives only one value of a repeated field.
        get = getattr(type(value), "getlist", type(value).__getitem__)
        pairs = [f"{_canonical(key)}={_canonical(get(value, key))}" for key in value]
        return f"{{{','.join(sorted(pairs))}}}"
    if isinstance(value, Set):
        return f"<{','.join(sorted(map(_canonical, value)))}>"
    return _canonical(_as_data(value))


def _number(value: Decimal) -> str:
    """A small integer, or else significant digits and magnitude. `Decimal.normalize` would round."""
    if not value.is_finite():
        return str(value)
    if -_SMALL < value < _SMALL and value == int(value):
        return str(int(value))
    digits = "".join(map(str, value.as_tuple().digits)).rstrip("0")
    return f"{'-' if value < 0 else ''}{digits}e{value.adjusted()}"


def _as_data(value: Any) -> object:
    if isinstance(value, datetime) and value.utcoffset() is not None:
        value = value.astimezone(UTC)
    if isinstance(value, (date, time)):
        return value.isoformat()
    if isinstance(value, (UUID, PurePath, timedelta)):
        return str(value)
    if is_dataclass(value) and not isinstance(value, type):
        return {field.name: getattr(value, field.name) for field in fields(value) if field.compare}
    if hasattr(type(value), "model_dump"):  # pydantic
        return value.model_dump()
    raise TypeError(
        f"a value of type {type(value).__name__} has no fingerprint that is the same in every process: pass"
        " fingerprint= the names of the other parameters, or a function that returns plain data"
    )
