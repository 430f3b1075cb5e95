"""A decorator that runs a function once for each name, and gives its result to all callers."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial, wraps
from inspect import iscoroutinefunction
from typing import Any, ParamSpec, TypeVar, Unpack

from redbolt._base.arguments import Seconds
from redbolt._base.durations import duration
from redbolt._base.signatures import lists_options
from redbolt._idempotent.fingerprints import Fingerprint, fingerprint_maker
from redbolt._idempotent.records import Codec, RecordFormat, record_key
from redbolt._idempotent.runs import Server, lock_maker, read, read_async, run_once, run_once_async
from redbolt._jobs.decorated import check_function, run_plain
from redbolt._jobs.naming import LockName, name_maker
from redbolt._lock.base import LockBase
from redbolt._profile.keywords import IdempotentKeywords

__all__ = ["Codec", "Fingerprint", "forget_result", "idempotent"]

P = ParamSpec("P")
T = TypeVar("T")


@lists_options(LockBase)
def idempotent(
    client: Server,
    name: LockName,
    *,
    keep: Seconds | str = "24h",
    fingerprint: Fingerprint = None,
    codec: Codec | None = None,
    **options: Unpack[IdempotentKeywords],
) -> Callable[[Callable[P, T]], Callable[P, T]]:
    """Decorator: one caller runs the function, and all with the same name get its result. It may be async.

        @redbolt.idempotent("redis://localhost:6379", "pay:{request_id}", keep="24h")
        def pay(request_id, amount): ...

    After an exception, a lost lease or a dead process nothing is stored. The next caller then runs the
    function again, with its side effects.

    Args:
        client: one server, as for `redbolt.Lock`, or a function that returns it.
        name: the name of the lock and its result, as for `redbolt.locked`.
        keep: how long the result is kept: seconds, a timedelta, or text. Default "24h".
        fingerprint: what must be equal in calls with the same name. True: all arguments but ``self`` or
            ``cls``. Or names of parameters, or a function that gets the arguments and returns data. None (the
            default): nothing is compared.
        codec: an object with ``dumps`` and ``loads``, or a pair of such functions. None (the default): JSON.
            The caller that runs the function gets the decoded value too, such as a list for a tuple.
        **options: further arguments of `redbolt.Lock`, such as ``blocking_timeout`` and ``prefix``.

    Raises:
        FingerprintMismatch: from the decorated function: the name has run with other arguments.
        ResultUnavailable: from the decorated function: the function has run, but its result is too large or
            fails the codec.
        LockError: from the decorated function: any error of `redbolt.Lock.transaction`.
        ValueError, TypeError: an argument is invalid; the function has not run.
    """
    keep_seconds, records = duration(keep, "keep"), RecordFormat(codec)

    def result_of(lock: Any, record: bytes, digest: bytes) -> Any:
        return records.decode(record, digest, lock._key, lock._profile.options.errors)

    def decorate(function: Any) -> Any:
        if isinstance(function, staticmethod):
            return staticmethod(decorate(function.__func__))
        check_function(function, "redbolt.idempotent")
        name_of, digest_of = name_maker(name, function), fingerprint_maker(fingerprint, function)
        is_async = iscoroutinefunction(function)
        lock_of = lock_maker(client, options, for_tasks=is_async)

        def produce(args: tuple[Any, ...], kwargs: dict[str, Any], digest: bytes) -> bytes:
            return records.encode(run_plain(function, args, kwargs), digest)

        async def produce_async(args: tuple[Any, ...], kwargs: dict[str, Any], digest: bytes) -> bytes:
            return records.encode(await function(*args, **kwargs), digest)

        def call(*args: Any, **kwargs: Any) -> Any:
            lock, digest = lock_of(name_of(args, kwargs)), digest_of(args, kwargs)
            record = read(lock) or run_once(lock, partial(produce, args, kwargs, digest), keep_seconds)
            return result_of(lock, record, digest)

        async def call_async(*args: Any, **kwargs: Any) -> Any:
            lock, digest = lock_of(name_of(args, kwargs)), digest_of(args, kwargs)
            record = await read_async(lock) or await run_once_async(
                lock, partial(produce_async, args, kwargs, digest), keep_seconds
            )
            return result_of(lock, record, digest)

        return wraps(function)(call_async if is_async else call)

    return decorate


@lists_options(LockBase)
def forget_result(client: Server, name: str | bytes, **options: Unpack[IdempotentKeywords]) -> bool:
    """Delete the result of an `idempotent` function, so that the next call runs it. If it is running, wait
    and delete that result.

    Args:
        client: the server, as for `idempotent`.
        name: the name with its arguments filled in, such as ``"pay:17"``.
        **options: further arguments of `redbolt.Lock`; ``prefix`` must be that of the decorator.

    Returns:
        Whether there was a result.

    Raises:
        LockError: any error of `redbolt.Lock.transaction`.
    """
    lock = lock_maker(client, options, for_tasks=False)(name)
    with lock.transaction(decode=False) as tx:
        tx.run("DEL", record_key(lock._key))
    return bool(tx.results[0])
