"""Builds lock names from the arguments of a decorated function's call."""

from __future__ import annotations

import gc
import inspect
import re
from annotationlib import Format
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import lru_cache, partial
from itertools import islice
from numbers import Number
from string import Formatter
from types import FunctionType, ModuleType
from typing import Any

from redbolt._services.names.unstable_names import check_part

__all__ = ["LockName", "cached", "call_signature", "name_maker", "name_shape"]

type LockName = str | bytes | Callable[..., str | bytes]
"""A lock name, which may contain the decorated function's parameters as ``{placeholders}``, or a function
that builds the name from the call's arguments.
"""
type _NameBuilder = Callable[[tuple[Any, ...], Mapping[str, Any]], str | bytes]
_FORMATTER = Formatter()
_SAFE_TYPES = frozenset((str, int))  # values of these types are always safe in a lock name
# How floats, decimals, NumPy and pandas print a missing value: as a word, or at the end of a name.
_NAN_TEXT = re.compile(r"(?<![^\W_])(?:nan|s?NaN|NaT|<NA>)(?![^\W_])|(?:nan|NaN|NaT|<NA>)$")
_NAN_TYPE_NAMES = frozenset(("NAType", "NaTType", "datetime64"))  # the types that are not numbers
_MAX_INSPECTED_OBJECTS = 2000


class _PicklableCache(partial[Any]):
    def __reduce__(self) -> tuple[Any, ...]:
        return cached, (inspect.unwrap(self.func),)


def cached(function: Callable[..., Any]) -> Callable[..., Any]:
    """Apply `lru_cache` to a local function, so that cloudpickle can still pickle the decorated function that
    uses it.
    """
    return _PicklableCache(lru_cache(function))


def call_signature(function: Callable[..., Any]) -> inspect.Signature:
    """Return the function's signature as its callers see it.

    Django's ``method_decorator`` creates a `partial` of a bound method, whose ``__wrapped__`` is the unbound
    function. `inspect.signature` follows that attribute, and would shift each argument by one position.
    """
    inner = inspect.unwrap(
        function, stop=lambda candidate: isinstance(candidate, partial) or inspect.ismethod(candidate)
    )
    if isinstance(inner, partial):
        function = partial(inner.func, *inner.args, **inner.keywords)
    elif inspect.ismethod(inner):
        function = inner
    # Annotations may refer to undefined names, so do not evaluate them.
    return inspect.signature(function, annotation_format=Format.STRING)


def name_maker(name: LockName, function: Callable[..., Any], *, needs_ids: bool = False) -> _NameBuilder:
    """Return a function that builds the lock name from a call's arguments. With ``needs_ids``, that function
    raises ValueError instead of putting None, NaN or an empty string into the name.

    Raises:
        ValueError: the name has braces that do not name a parameter of the function.
    """
    if callable(name):
        return partial(_from_function, name, needs_ids)
    if isinstance(name, bytes):
        return lambda args, kwargs: name
    signature = call_signature(function)
    fields = _placeholders(name)
    kinds = [parameter.kind for parameter in signature.parameters.values()]
    for field in fields:
        first = re.split(r"[.\[]", field)[0]
        is_extra_keyword = first.isidentifier() and inspect.Parameter.VAR_KEYWORD in kinds
        if first not in signature.parameters and not is_extra_keyword:
            choices = ", ".join(f"{{{parameter}}}" for parameter in signature.parameters) or "no parameters"
            function_name = getattr(function, "__name__", function)
            raise ValueError(
                f"the name {name!r} has {{{field}}}, which is not a parameter: {function_name} has {choices}"
            )
    if not fields:
        fixed = name.format()
        return lambda args, kwargs: fixed
    return _from_template(name, signature, needs_ids)


def name_shape(name: LockName) -> object:
    """Return a key that is equal for name templates that differ only in their placeholders."""
    if isinstance(name, str):
        return "".join(text if field is None else text + "{}" for text, field, _, _ in _FORMATTER.parse(name))
    return name if isinstance(name, bytes) or inspect.isroutine(name) else id(name)


def _from_function(
    name: Callable[..., str | bytes], needs_ids: bool, args: tuple[Any, ...], kwargs: Mapping[str, Any]
) -> str | bytes:
    lock_name = name(*args, **kwargs)
    values = (*args, *kwargs.values())
    text = lock_name.decode(errors="replace") if isinstance(lock_name, bytes) else str(lock_name)
    origin = f"the name function {getattr(name, '__qualname__', type(name).__name__)}"
    if needs_ids:
        texts = [value for value in values if type(value) is str]
        ends_with_none = text.endswith("None") and any(value is None for value in values)
        if (ends_with_none or "None" in text.split(":")) and not any("None" in value for value in texts):
            raise _missing_id(origin, None)
        if "" in texts and text.endswith(":"):
            raise _missing_id(origin, "")
        if _NAN_TEXT.search(text):
            literals = getattr(getattr(name, "__code__", None), "co_consts", ())
            if (nan := _nan_in_name(text, (*literals, *values))) is not None:
                raise _missing_id(origin, nan)
    for value in values:
        if type(value) not in _SAFE_TYPES:
            check_part(origin, text, value, "an ID", is_shown=False)
    return lock_name


def _from_template(name: str, signature: inspect.Signature, needs_ids: bool) -> _NameBuilder:
    parameters = signature.parameters.values()
    positional = [param.name for param in parameters if param.kind <= param.POSITIONAL_OR_KEYWORD]
    defaults = {param.name: param.default for param in parameters if param.default is not param.empty}
    # A keyword with the name of a positional-only parameter belongs to **kwargs.
    positional_only = {
        param.name: param.default for param in parameters if param.kind is param.POSITIONAL_ONLY
    }
    keywords = {
        param.name for param in parameters if param.kind in (param.POSITIONAL_OR_KEYWORD, param.KEYWORD_ONLY)
    }
    var_positional = next((param.name for param in parameters if param.kind is param.VAR_POSITIONAL), None)
    var_keyword = next(
        (param.name for param in parameters if param.kind is param.VAR_KEYWORD and param.name in name), None
    )
    parts = [
        (*part, f"{{{part[1]}}} in {name!r}", f"an attribute such as {{{part[1]}.id}}")
        for part in _FORMATTER.parse(name)
    ]
    numbered = _to_positional_template(name, positional) if len(positional) == len(parameters) else None

    @cached
    def check_call(count: int, *given: str) -> None:
        """Check the arguments against the signature. This is cached because binding is slow, and depends only
        on the number of positional arguments and the keyword names.
        """
        signature.bind(*range(count), **dict.fromkeys(given))

    def make(args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> str:
        is_plain = not kwargs and len(args) == len(positional) and _SAFE_TYPES.issuperset(map(type, args))
        if numbered and is_plain and "" not in args:
            return numbered.format(*args)
        check_call(len(args), *kwargs)
        values = {**defaults, **kwargs, **positional_only}
        values.update(zip(positional, args, strict=False))
        if var_positional:
            values[var_positional] = args[len(positional) :]
        if var_keyword:
            values[var_keyword] = {key: value for key, value in kwargs.items() if key not in keywords}
        lock_name = ""
        for literal, field, format_spec, conversion, origin, advice in parts:
            lock_name += literal
            if field is None:
                continue
            value = values[field] if field.isidentifier() else _FORMATTER.get_field(field, (), values)[0]
            if needs_ids and (value is None or _is_nan(value)):
                raise _missing_id(origin, value)
            converted = _FORMATTER.convert_field(value, conversion) if conversion else value
            text = format(converted, format_spec.format_map(values) if format_spec else "")
            if needs_ids and (not value if isinstance(value, (str, bytes)) else not text):
                raise _missing_id(origin, value)
            if type(value) not in _SAFE_TYPES:
                check_part(origin, text, value, advice, is_shown=True)
            lock_name += text
        return lock_name

    return make


def _to_positional_template(name: str, parameters: list[str]) -> str | None:
    """Rewrite a template's named placeholders as positional placeholders, such as ``{0}``.

    Return None if any placeholder contains more than a parameter name.
    """
    parts = []
    for text, field, format_spec, conversion in _FORMATTER.parse(name):
        parts.append(text.replace("{", "{{").replace("}", "}}"))
        if field is not None:
            if format_spec or conversion or field not in parameters:
                return None
            parts.append(f"{{{parameters.index(field)}}}")
    return "".join(parts)


def _is_nan(value: object) -> bool:
    """Return whether a value is NaN, NaT or pandas' NA, which all stand for a missing value."""
    cls = type(value)
    if issubclass(cls, (str, int)) or not (issubclass(cls, Number) or cls.__name__ in _NAN_TYPE_NAMES):
        return False
    return bool(_NAN_TEXT.search(str(value)))


def _nan_in_name(name: str, arguments: tuple[Any, ...]) -> object:
    """Return the NaN, in or inside the arguments, that a name function has put into ``name``.

    Return None if there is none, or if a string such as ``"nan"`` explains the name just as well.
    """
    found = None
    queue = list(arguments)
    words = _NAN_TEXT.findall(name)
    last_word = re.split(r"[\W\d_]", name)[-1].lower()
    is_longer_word = len(last_word) > 3 and last_word.endswith(("nan", "nat"))  # such as "brennan"
    for item in queue:
        cls = type(item)
        if issubclass(cls, str):
            if _NAN_TEXT.search(item) and item.lower() in name.lower():
                return None
            if is_longer_word and last_word in item.lower():
                return None
        elif _is_nan(item):
            if any(word in str(item) for word in words):
                found = item
        elif len(queue) < _MAX_INSPECTED_OBJECTS and not issubclass(cls, (type, ModuleType, FunctionType)):
            # The garbage collector does not see the items of a NumPy array or a pandas row.
            items = item if hasattr(cls, "dtype") else gc.get_referents(item)
            with suppress(TypeError):  # NumPy's scalars have no items
                queue += islice(items, _MAX_INSPECTED_OBJECTS)
    return found


def _missing_id(origin: str, value: object) -> ValueError:
    return ValueError(
        f"{origin} puts {value!r} into the name, so all calls without an ID would share one result: reject"
        " such a call, or pass a placeholder value, such as 'all'"
    )


def _placeholders(text: str) -> list[str]:
    """Return a template's placeholders, including nested ones: ``{order:{width}}`` has two."""
    parts = _FORMATTER.parse(text)
    return [
        name
        for _, field, format_spec, _ in parts
        if field is not None
        for name in (field, *_placeholders(format_spec or ""))
    ]
