"""Lock arguments and attributes: hints for unknown keywords, assignment rules, and pickling."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, ClassVar, Final, NoReturn, Protocol
lazy from difflib import get_close_matches

from redbolt._base.arguments import check_bool, seconds
from redbolt._base.assignments import assign
from redbolt._base.signatures import NOT_GIVEN, options_of
from redbolt._locks.redis.operations.lock_protocols import RedisLock
from redbolt._locks.redis.operations.ownership import is_held_by_anybody
from redbolt._locks.redis.profile.options import check_retry

__all__ = [
    "COMPAT_HINT",
    "LocalToken",
    "UnsupportedMethod",
    "client_argument",
    "misspelt_keyword_error",
    "reduce_lock",
    "remade",
    "set_attribute",
    "unexpected_keyword_error",
]

COMPAT_HINT: Final = "redbolt.compat.redis_py has locks that behave like those of redis-py"

_LEASE_HINT: Final = "set the length of the lease with timeout=, in seconds"
_WAIT_HINT: Final = "set the maximum wait with blocking_timeout=, in seconds"
_RETRY_HINT: Final = "configure retries with retry=redbolt.Retry(count=..., delay=...)"
_HINTS: Final = {
    **dict.fromkeys(("ttl", "ttl_ms", "expire", "expires", "expiry", "expiration", "ex", "px"), _LEASE_HINT),
    **dict.fromkeys(("lease", "lease_time", "lock_timeout", "duration", "auto_release_time"), _LEASE_HINT),
    **dict.fromkeys(("wait", "wait_time", "wait_timeout", "acquire_timeout", "max_wait"), _WAIT_HINT),
    "context_manager_timeout": _WAIT_HINT,
    **dict.fromkeys(
        ("auto_renewal", "auto_renew", "auto_extend", "watchdog"), "turn renewal on with renew=True"
    ),
    **dict.fromkeys(("retries", "retry_times", "retry_count", "retry_delay", "retry_interval"), _RETRY_HINT),
    **dict.fromkeys(("key", "lock_name", "resource"), "pass the name of the lock as name="),
    **dict.fromkeys(
        ("redis", "redis_client", "connection", "conn", "url", "host"), "pass the server as client="
    ),
    **dict.fromkeys(("masters", "servers", "nodes", "redis_nodes"), "pass the servers as clients="),
    **dict.fromkeys(("block", "context_manager_blocking"), "choose whether to wait with blocking="),
    **dict.fromkeys(
        ("clock_drifting_factor", "drift_factor"), "set the drift of a RedLock with clock_drift_factor="
    ),
    "id": "pass a token of your own with acquire(token=...), or take over a lock with resume(token)",
    "strict": COMPAT_HINT,
}
"""Arguments of other lock libraries, and their equivalents here."""

_READ_ONLY_OPTIONS: Final = frozenset(("name", "timeout", "sleep", "thread_local", "engine_choice"))
_MUTABLE_OPTIONS: Final = frozenset(("blocking", "blocking_timeout", "raise_on_release_error", "retry"))


def misspelt_keyword_error(call: str, name: str, known: Iterable[str]) -> TypeError:
    """Return a TypeError for an unknown keyword argument, suggesting a similar name if there is one."""
    hints = [f": did you mean {similar}=?" for similar in get_close_matches(name, known, 1, 0.8)]
    return TypeError(f"{call} got an unexpected keyword argument {name!r}{''.join(hints)}")


def unexpected_keyword_error(call: str, names: Iterable[str], known: Iterable[str] = ()) -> TypeError:
    """Return a TypeError for an unknown keyword argument, suggesting the equivalent redbolt option."""
    name = next(iter(names))
    hint = _HINTS.get(name)
    if call.endswith("acquire()"):
        if name == "timeout":
            hint = _WAIT_HINT
        elif hint == _LEASE_HINT:
            hint = "set the length of the lease with timeout= when you create the lock"
    if hint is None:
        return misspelt_keyword_error(call, name, known)
    return TypeError(f"{call} got an unexpected keyword argument {name!r}: {hint}")


def client_argument(class_name: str, client: Any, name: object, unknown: dict[str, object]) -> Any:
    """Return the client argument, also accepting redis-py's ``redis=`` and valkey-py's ``valkey=``.

    Raises:
        TypeError: an argument is unknown or missing.
    """
    for keyword in ("redis", "valkey"):
        if client is NOT_GIVEN:
            client = unknown.pop(keyword, NOT_GIVEN)
    if unknown:
        raise unexpected_keyword_error(f"{class_name}()", unknown)

    missing = [
        repr(parameter) for parameter, value in (("client", client), ("name", name)) if value is NOT_GIVEN
    ]
    if missing:
        count = "1 required positional argument" if len(missing) == 1 else "2 required positional arguments"
        raise TypeError(f"{class_name}.__init__() missing {count}: {' and '.join(missing)}")
    return client


class _Local:
    """A read-only equivalent of redis-py's ``Lock.local``."""

    __slots__ = ("_lock",)

    def __init__(self, lock: Any) -> None:
        self._lock = lock

    @property
    def token(self) -> bytes | None:
        lease = self._lock.lease
        return None if lease is None or not lease._is_claimed() else bytes(lease.value)

    @token.setter
    def token(self, value: object) -> None:
        raise AttributeError(
            "lock.local.token cannot be set: transfer a lock with lease.hand_over() and lock.adopt(lease), or"
            f" release it by token with redbolt.Locker; {COMPAT_HINT}"
        )


class LocalToken:
    """Descriptor for ``lock.local``. It has no ``__set__``, so subclasses can assign the attribute."""

    def __get__(self, lock: object, kind: type | None = None) -> Any:
        return self if lock is None else _Local(lock)


# In the format of pickles, ``replicas=0`` stands for the default, unless this attribute is there too.
_OPT_OUT_MARK: Final = "_waits_for_no_replica"


class _Configurable(RedisLock, Protocol):
    sleep: float
    _base_init: ClassVar[Callable[..., None]]

    def _init_arguments(self) -> dict[str, Any]: ...


def set_attribute(lock: _Configurable, name: str, value: object) -> None:
    """Validate and set a lock attribute. User-defined attributes are allowed.

    Raises:
        AttributeError: the attribute cannot be changed.
        ValueError, TypeError: the constructor would not accept the value, either.
    """
    if name[:1] == "_":
        object.__setattr__(lock, name, value)
        return

    lock_type = type(lock)
    if name in ("lua_release", "lua_extend", "lua_reacquire") and lock_type.__module__.startswith("redbolt."):
        raise AttributeError(
            f"a {lock_type.__name__} has no attribute {name!r}, and would ignore it; {COMPAT_HINT}"
        )
    if name in _READ_ONLY_OPTIONS and "_lock_engine" in vars(lock) and value != getattr(lock, name):
        raise AttributeError(f"{name} of a {lock_type.__name__} cannot be changed: create another lock")

    if not hasattr(lock, "_lock_engine"):  # a subclass is setting attributes before the base constructor runs
        object.__setattr__(lock, name, value)
    elif name in _MUTABLE_OPTIONS:
        object.__setattr__(lock, name, _check_option(lock, name, value))
    else:
        assign(lock, name, value, options_of(lock_type))


def _check_option(lock: _Configurable, name: str, value: Any) -> object:
    """Validate and normalize a new value for a mutable option, as the constructor does."""
    if name == "retry":
        return check_retry(value, lock.sleep)
    if name == "blocking_timeout":
        return None if value is None else seconds(value, name, zero=True)
    return check_bool(value, name)


class _UnsupportedMethodError(TypeError, AttributeError):
    """A TypeError for an unsupported method. Also an AttributeError, so that `hasattr` returns False."""


class UnsupportedMethod:
    """Descriptor for an unsupported special method. Accessing it raises an error with a hint."""

    def __init__(self, hint: str) -> None:
        self._hint = hint

    def __get__(self, lock: object, kind: type | None = None) -> NoReturn:
        raise _UnsupportedMethodError(self._hint)


# ---- pickling ----


def reduce_lock(lock: _Configurable) -> tuple[Any, ...]:
    """Implement ``__reduce__``: save the lock's constructor arguments and modified attributes.

    Raises:
        TypeError: the lock is held. A copy cannot share the lease.
    """
    if is_held_by_anybody(lock):
        raise TypeError(
            f"{lock!r} is held, so it cannot be copied or pickled: release it first, or create a new lock"
        )

    arguments = dict(lock._init_arguments())
    standard_attributes = vars(remade(type(lock), arguments, {})).keys() | {"_own_queue"}
    # Copy the attributes, because another thread may change them during the iteration.
    state = vars(lock).copy()
    changed = {
        name: value
        for name, value in state.items()
        if name not in standard_attributes or name in _MUTABLE_OPTIONS
    }
    if arguments["replicas"] == 0:
        changed[_OPT_OUT_MARK] = True
    return remade, (type(lock), arguments | {"replicas": arguments["replicas"] or 0}, changed)


def remade(
    lock_type: type[_Configurable], arguments: Mapping[str, Any], changed: dict[str, Any]
) -> _Configurable:
    """Rebuild a pickled or copied lock from its constructor arguments and modified attributes."""
    changed = dict(changed)
    if not changed.pop(_OPT_OUT_MARK, False) and arguments.get("replicas") == 0:
        arguments = {**arguments, "replicas": None}

    lock = lock_type.__new__(lock_type)
    lock._base_init(**arguments)
    for name, value in changed.items():
        object.__setattr__(lock, name, value)
    return lock
