"""Computes fingerprints: digests of a call's arguments that do not depend on the process or the calling
style. Fingerprints are stored on servers, so the canonical form of a value must never change.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Collection, Iterable, Mapping, Set
from contextlib import suppress
from dataclasses import fields, is_dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import partial
from hashlib import sha256
from pathlib import PurePath
from typing import Any
from uuid import UUID

from redbolt._services.idempotent.values import is_model, unwrapper_for
from redbolt._services.names.naming import call_signature

__all__ = ["Fingerprint", "fingerprint_maker", "fingerprints_match"]

type Fingerprint = bool | str | Iterable[str] | Callable[..., object] | None
"""What to fingerprint: True for all arguments, parameter names, or a function that takes the call's
arguments.
"""
type _Fingerprinter = Callable[[tuple[Any, ...], Mapping[str, Any]], bytes]
_SMALL_INT_LIMIT = 10**20
_FINGERPRINT_HINT = (
    "set fingerprint= to the names of the other parameters, or to a function that returns plain data"
)


def fingerprint_maker(fingerprint: Fingerprint, function: Callable[..., Any]) -> _Fingerprinter:
    """Return a function that computes a call's fingerprint, or returns b"" if fingerprinting is off."""
    if fingerprint is None or fingerprint is False:
        return lambda args, kwargs: b""
    if callable(fingerprint):
        return lambda args, kwargs: _fingerprint([fingerprint(*args, **kwargs)])
    signature = call_signature(function)
    names = sorted(_select_parameters(fingerprint, signature))
    parameters = [signature.parameters[name] for name in names]
    # Parameters without a default, including *args and **kwargs, default to an empty tuple.
    defaults = [() if parameter.default is parameter.empty else parameter.default for parameter in parameters]

    def make(args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> bytes:
        return _fingerprint(
            list(map(signature.bind(*args, **kwargs).arguments.get, names, defaults, strict=False))
        )

    return make


def _select_parameters(fingerprint: object, signature: inspect.Signature) -> list[str]:
    parameters = list(signature.parameters)
    if fingerprint is True:
        return parameters[1:] if parameters and parameters[0] in ("self", "cls") else parameters
    if not isinstance(fingerprint, Iterable):
        raise TypeError(f"fingerprint must be True, names of parameters or a function, not {fingerprint!r}")
    names = [fingerprint] if isinstance(fingerprint, str) else list(fingerprint)
    if not names or any(name not in parameters for name in names):
        raise ValueError(f"fingerprint must name some of the parameters {parameters}, not {names}")
    return names


def fingerprints_match(stored: bytes, fingerprint: bytes) -> bool:
    """Return whether a call's fingerprint matches the stored fingerprint.

    If two digests are stored, compare the second, exact digest; see `_fingerprint`.
    """
    index = -1 if b"+" in stored else 0
    return not (stored and fingerprint) or stored.split(b"+")[index] == fingerprint.split(b"+")[index]


def _fingerprint(values: list[Any]) -> bytes:
    """Hash the values. Return one digest or, for some pydantic models, two in the form ``dumped+exact``.

    The exact digest covers the data that the caller passed. The dumped digest covers each model's
    `model_dump`, and is the only digest that earlier releases know. A dump can omit data that the caller
    passed, such as the fields of a subclass, and can add data that the caller did not pass.
    """
    models: list[type] = []
    dumped = exact = _digest(values, models)
    if not models:
        return exact
    with suppress(TypeError, ValueError):
        dumped = _digest(values, None)
    return exact if dumped == exact and not any(map(type.__subclasses__, models)) else dumped + b"+" + exact


def _digest(values: list[Any], models: list[type] | None) -> bytes:
    text = ",".join([_canonical_text(models, value) for value in values])
    return sha256(text.encode("utf-8", "surrogatepass")).hexdigest()[:32].encode()


def _canonical_text(models: list[type] | None, value: Any) -> str:
    """Return a canonical text that is equal only for equal data. The classes of any pydantic models are
    appended to ``models``. If ``models`` is None, each model is represented by its `model_dump`.
    """
    if type(value) is int and -_SMALL_INT_LIMIT < value < _SMALL_INT_LIMIT:
        return str(value)
    if type(value) is not str and isinstance(value, Enum):
        return _canonical_text(models, value.value)
    if isinstance(value, str):
        return f"s{len(value)}:{value}"
    if value is None or isinstance(value, bool):
        return str(value)
    if isinstance(value, (int, float, Decimal)):
        return _number_text(Decimal(float.__repr__(value) if isinstance(value, float) else value))
    if isinstance(value, (bytes, bytearray, memoryview)):
        return f"b{value.hex()}"
    text_of = partial(_canonical_text, models)
    if isinstance(value, (list, tuple)):
        return f"[{','.join(map(text_of, value))}]"
    if isinstance(value, Mapping):
        # Prefer `getlist`: Django, Werkzeug and Starlette forms otherwise give one value per repeated field.
        get = getattr(type(value), "getlist", type(value).__getitem__)
        pairs = [f"{text_of(key)}={text_of(get(value, key))}" for key in value]
        return f"{{{','.join(sorted(pairs))}}}"
    if isinstance(value, Set):
        return f"<{','.join(sorted(map(text_of, value)))}>"
    if models is not None and is_model(type(value)):
        return _model_text(models, value)
    return text_of(_to_plain_data(value))


def _model_text(models: list[type], model: Any) -> str:
    """Return a model's canonical text, without values from a ``default_factory``, such as IDs and
    timestamps.
    """
    cls = type(model)
    texts = {}
    models.append(cls)
    for name, value in (vars(model) | (model.model_extra or {})).items():
        field = cls.model_fields.get(name)
        if field is None and name not in (model.model_extra or ()):
            continue  # skip attributes that are not fields, such as cached properties
        is_generated = field and field.default_factory and name not in model.model_fields_set
        # Keep default collections and objects, because the caller may have modified them after construction.
        is_container = isinstance(value, Collection) or is_model(type(value)) or is_dataclass(value)
        if is_generated and (isinstance(value, (str, bytes)) or not is_container):
            continue
        for mode in (None, "python", "json"):  # for unknown types, fall back to the model's own serializer
            try:
                texts[name] = _canonical_text(
                    models, model.model_dump(mode=mode, include={name}) if mode else value
                )
                break
            except (TypeError, ValueError) as error:
                if mode == "json":
                    raise TypeError(
                        f"{cls.__name__}.{name} has no fingerprint: {_FINGERPRINT_HINT}"
                    ) from error
    if cls.__pydantic_root_model__:
        return texts.get("root", "")
    return (
        "{" + ",".join(sorted(f"{_canonical_text(None, name)}={text}" for name, text in texts.items())) + "}"
    )


def _number_text(value: Decimal) -> str:
    """Format a small integer as it is, and any other number as significant digits and an exponent.
    `Decimal.normalize` is unsuitable because it rounds.
    """
    if not value.is_finite():
        return str(value)
    if -_SMALL_INT_LIMIT < value < _SMALL_INT_LIMIT and value == int(value):
        return str(int(value))
    digits = "".join(map(str, value.as_tuple().digits)).rstrip("0")
    return f"{'-' if value < 0 else ''}{digits}e{value.adjusted()}"


def _to_plain_data(value: Any) -> object:
    if isinstance(value, datetime) and value.utcoffset() is not None:
        value = value.astimezone(UTC)
    if isinstance(value, (date, time)):
        return value.isoformat()
    if isinstance(value, (UUID, PurePath, timedelta)) or type(value).__module__ == "ipaddress":
        return str(value)
    if unwrap := unwrapper_for(type(value)):
        return unwrap(value)
    if is_dataclass(value) and not isinstance(value, type):
        return {field.name: getattr(value, field.name) for field in fields(value) if field.compare}
    if hasattr(type(value), "model_dump"):  # pydantic
        return value.model_dump()
    raise TypeError(
        f"a value of type {type(value).__name__} has no fingerprint that is the same in every process:"
        f" {_FINGERPRINT_HINT}"
    )
