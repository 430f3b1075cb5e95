"""A decorator that holds a lock while a function runs."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from inspect import iscoroutinefunction
from typing import Any, Literal, Unpack, overload

from redbolt._base.arguments import Seconds
from redbolt._base.signatures import lists_options
from redbolt._locks.backends import Backend, backend_of, lock_types_for
from redbolt._locks.redis.base.base import LockBase
from redbolt._locks.redis.base.redlock import QuorumLock
from redbolt._services.jobs.decorated import Servers, ServerSource, check_function, wrap_with_lock
from redbolt._services.jobs.decorator_protocol import SkippingDecorator
from redbolt._services.jobs.options import locked_options
from redbolt._services.keywords import LockedKeywords
from redbolt._services.names.mistyped_fields import refuse_mistyped_field
from redbolt._services.names.naming import LockName

__all__ = ["locked"]

type Busy = Literal["wait", "raise", "skip"]


# A lock_class may have its own options, so each overload exists with and without lock_class.
@overload
def locked[**P, T](
    client: Servers, name: LockName, timeout: Seconds | None = None, *,
    busy: Literal["wait", "raise"] = "wait", otherwise: object = None,
    lock_class: None = None, **options: Unpack[LockedKeywords],
) -> Callable[[Callable[P, T]], Callable[P, T]]: ...  # fmt: skip
@overload
def locked(
    client: Servers, name: LockName, timeout: Seconds | None = None, *,
    busy: Busy, otherwise: None = None,
    lock_class: None = None, **options: Unpack[LockedKeywords],
) -> SkippingDecorator[None]: ...  # fmt: skip
@overload
def locked[T](
    client: Servers, name: LockName, timeout: Seconds | None = None, *,
    busy: Busy, otherwise: T,
    lock_class: None = None, **options: Unpack[LockedKeywords],
) -> SkippingDecorator[T]: ...  # fmt: skip
@overload
def locked[**P, T](
    client: Servers, name: LockName, timeout: Seconds | None = None, *,
    busy: Literal["wait", "raise"] = "wait", otherwise: object = None,
    lock_class: type[Any], **options: Any,
) -> Callable[[Callable[P, T]], Callable[P, T]]: ...  # fmt: skip
@overload
def locked(
    client: Servers, name: LockName, timeout: Seconds | None = None, *,
    busy: Busy, otherwise: None = None,
    lock_class: type[Any], **options: Any,
) -> SkippingDecorator[None]: ...  # fmt: skip
@overload
def locked[T](
    client: Servers, name: LockName, timeout: Seconds | None = None, *,
    busy: Busy, otherwise: T,
    lock_class: type[Any], **options: Any,
) -> SkippingDecorator[T]: ...  # fmt: skip
@lists_options(LockBase, QuorumLock)  # type: ignore[misc]
def locked(
    client: Servers,
    name: LockName,
    timeout: Seconds | None = None,
    *,
    busy: Busy = "wait",
    otherwise: Any = None,
    lock_class: type[Any] | None = None,
    **options: Unpack[LockedKeywords],
) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Decorator: hold a lock while the function runs. The function may be ``async``.

        @redbolt.locked("redis://localhost:6379", "order:{order_id}")
        def ship(order_id): ...

    The name must be the same in every process. An argument whose string form contains a memory address raises
    ValueError. So does a ``SecretStr``, since all secrets have the same string form. Bytes and enum members
    log a warning, because they are formatted differently from their plain values. Dicts and sets also log a
    warning, because their order can vary. Use an ID, a hash or the plain value instead. ``{{`` is a literal
    brace, and ``{self.name}`` works in methods, except under Django's ``method_decorator``.

    cloudpickle, which joblib uses, can pickle the decorated function if the server is a URL or a function
    that returns one. With ``lock_class``, type checkers do not check the other options.

    Args:
        client: the server, as for `redbolt.Lock`; with several servers, the lock is a `redbolt.RedLock`. You
            can also pass a function that returns the servers. That function runs on each call, and the lock's
            options are then checked on the first call.
        name: the name of the lock. ``{order_id}`` stands for the argument of that name, ``{order.id}`` for
            its attribute. You can also pass a function that receives the arguments and returns the name. A
            placeholder in another syntax, as in ``"order:#order_id"``, logs a warning, and is refused with
            ``busy="skip"``.
        timeout: the length of the lease, as for `redbolt.Lock`. None (the default): the lease is renewed
            automatically.
        busy: what happens while another caller holds the lock. "wait" (the default): the call waits; if
            ``blocking_timeout`` passes, it raises `LockTimeout`. "raise": the call raises `LockTimeout`
            immediately. "skip": the function is not called.
        otherwise: what the call returns if ``busy="skip"`` has skipped the function. Default None.
        lock_class: another type of lock from `redbolt`, such as `redbolt.ReentrantLock`, or
            `redbolt.Semaphore` with ``permits``. You can also pass your own subclass of such a lock; for an
            ``async`` function, it must derive from a lock of `redbolt.asyncio`.
        **options: further options of `redbolt.Lock` or `redbolt.RedLock`. With ``blocking_timeout``, "raise"
            and "skip" first wait that long for the lock.

    Raises:
        LockTimeout, LockLost, NodesUnavailable: from the decorated function, as from a ``with`` statement on
            the lock.
        ValueError: from the decorated function: an argument would put a memory address into the name.
        ValueError, TypeError: when the function is decorated: the name has an unknown parameter, or an
            argument is invalid.
    """
    if busy not in ("wait", "raise", "skip"):
        raise ValueError(f"busy must be 'wait', 'raise' or 'skip', not {busy!r}")
    source = ServerSource(client)
    settings = locked_options(options, busy, otherwise)
    if timeout is not None:
        settings["timeout"] = timeout

    def prepare(function: Callable[..., Any], servers: Any, class_name: str) -> Callable[[str | bytes], Any]:
        lock_type = (
            lock_types_for(function, servers)[class_name]
            if lock_class is None
            else _type_for(function, lock_class, servers)
        )
        lock_type(servers, "name", **settings)  # reject invalid options before the first call
        return partial(lock_type, servers, **settings)

    def decorate[**P, T](function: Callable[P, T]) -> Callable[P, T]:
        check_function(function, "redbolt.locked")
        if busy == "skip":
            refuse_mistyped_field(name, function, "one run")
        lock_of = source.bind(partial(prepare, function))
        return wrap_with_lock(function, name, lock_of, busy != "skip", lambda lock: otherwise)

    return decorate


def _type_for(function: Callable[..., Any], lock_class: type[Any], servers: object) -> Any:
    """Return the lock class for a function. Built-in classes map to their sync or asyncio equivalent."""
    name = getattr(lock_class, "__name__", "")
    is_async = iscoroutinefunction(function)
    builtin_types = (
        Backend().lock_types(),
        Backend().lock_types(for_tasks=True),
        backend_of(servers).lock_types(),
    )
    if any(lock_class is types.get(name) for types in builtin_types):
        available = lock_types_for(function, servers)
        if name not in available:
            module = available["Lock"].__module__
            raise TypeError(f"lock_class must be a lock class from {module}, which has no {name}")
        lock_class = available[name]
    if not hasattr(lock_class, "__aenter__" if is_async else "__enter__"):
        need = "`async with`, such as redbolt.asyncio.Lock" if is_async else "`with`, such as redbolt.Lock"
        raise TypeError(f"lock_class must be a lock for {need} or a subclass; got {lock_class!r}")
    return lock_class
