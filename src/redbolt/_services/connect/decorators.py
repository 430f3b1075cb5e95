"""Adds the decorators and leader election as methods to the result of `connect`, on every backend."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Mapping
from functools import wraps
from typing import Any, cast

from redbolt._base.connected import Connected, without_defaults
from redbolt._services.idempotent.idempotency import idempotent
from redbolt._services.jobs.locked import locked
from redbolt._services.jobs.once import once
from redbolt._services.jobs.options import LEADER_INHERITED_OPTIONS, ONCE_INHERITED_OPTIONS
from redbolt._services.keywords import IdempotentKeywords, LockedKeywords

__all__ = ["WithDecorators", "distinct_names", "leader_method", "merged_options"]


def merged_options(servers: Connected, keywords: type, call_options: Mapping[str, Any]) -> dict[str, Any]:
    """Merge the `connect` defaults with a call's ``call_options`` options, which take priority.

    Only the defaults that the TypedDict ``keywords`` declares are included.
    """
    common = {name: value for name, value in servers._options.items() if name in keywords.__annotations__}
    return {**common, **call_options}


def distinct_names(arguments: Iterable[Any]) -> list[Any]:
    """Flatten and deduplicate lock names. A str and its encoded bytes count as the same name."""
    names: dict[object, Any] = {}
    for argument in arguments:
        for name in (
            argument
            if isinstance(argument, Iterable) and not isinstance(argument, (str, bytes))
            else (argument,)
        ):
            names[name.encode(errors="surrogatepass") if isinstance(name, str) else name] = name
    return list(names.values())


def _as_method[F: Callable[..., Any]](function: F, inherited: Container[str]) -> F:
    """Turn ``function`` into a method of the object that `connect` returns.

    The method passes on the object's servers, and the default options that are named in ``inherited``.
    """

    @wraps(function)
    def method(self: Connected, *arguments: Any, **options: Any) -> Any:
        common = {name: value for name, value in self._options.items() if name in inherited}
        excluded = ["timeout"] if len(arguments) > 1 else []
        # With busy="raise" or "skip", drop the default blocking options, so that the call does not wait
        # unless the caller passes them explicitly.
        if options.get("busy", "wait") != "wait":
            excluded += "blocking", "blocking_timeout"
        if options.get("at_most") is not None:
            excluded.append("max_hold")
        layout = getattr(options.get("lock_class"), "_layout_type", None)
        if layout is None or not layout.is_reentrant:
            excluded.append("confirm_reentry")
        defaults = {name: value for name, value in common.items() if name not in excluded}
        # Pass on the `keep` default, so that `idempotent` can require its own value.
        servers = without_defaults(self, retain=("keep",))
        return function(servers, *arguments, **{**defaults, **options})

    return cast(F, method)


def leader_method[F: Callable[..., Any]](function: F) -> F:
    """Turn a `leader` function into a method of the object that `connect` returns."""
    return _as_method(function, LEADER_INHERITED_OPTIONS)


class WithDecorators(Connected):
    """Provides the decorators as methods. They support both sync and async functions."""

    __slots__ = ()

    locked = _as_method(locked, {"timeout", *LockedKeywords.__annotations__})
    once = _as_method(once, ONCE_INHERITED_OPTIONS)
    idempotent = _as_method(idempotent, {"timeout", "fail_on_data_loss", *IdempotentKeywords.__annotations__})
