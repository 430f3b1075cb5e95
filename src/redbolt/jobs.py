"""Jobs that several hosts start and only one of them runs."""

from __future__ import annotations

import logging
from collections.abc import Callable
from datetime import tzinfo
from functools import partial
from typing import Any, Final, TypeVar, Unpack, overload

from redbolt._backends import backend_of, lock_types_for
from redbolt._base.arguments import Seconds, seconds
from redbolt._base.signatures import lists_options
from redbolt._jobs.decorated import Servers, ServerSource, check_function, guarded
from redbolt._jobs.naming import LockName
from redbolt._jobs.schedule import schedule_of
from redbolt._jobs.skipping import SkippingDecorator
from redbolt._lock.base import LockBase
from redbolt._lock.redlock import QuorumLock
from redbolt._profile.keywords import OnceKeywords
from redbolt.election import Leader, leader
from redbolt.errors import quoted

__all__ = ["Leader", "job_lock", "leader", "once"]

T = TypeVar("T")
_log = logging.getLogger("redbolt")
_SHORT_HOLD: Final = 30.0  # seconds; a lock that may be held for less is not renewed


@overload
def once(
    client: Servers,
    name: LockName,
    every: Seconds | None = None,
    *,
    cron: str | None = None,
    tz: str | tzinfo | None = None,
    at_least: Seconds = 0,
    at_most: Seconds | None = None,
    otherwise: None = None,
    **options: Unpack[OnceKeywords],
) -> SkippingDecorator[None]: ...
@overload
def once(
    client: Servers,
    name: LockName,
    every: Seconds | None = None,
    *,
    cron: str | None = None,
    tz: str | tzinfo | None = None,
    at_least: Seconds = 0,
    at_most: Seconds | None = None,
    otherwise: T,
    **options: Unpack[OnceKeywords],
) -> SkippingDecorator[T]: ...
@lists_options(LockBase, QuorumLock)
def once(
    client: Servers,
    name: LockName,
    every: Seconds | None = None,
    *,
    cron: str | None = None,
    tz: str | tzinfo | None = None,
    at_least: Seconds = 0,
    at_most: Seconds | None = None,
    otherwise: Any = None,
    **options: Unpack[OnceKeywords],
) -> SkippingDecorator[Any]:
    """Decorator: run a job once per scheduled time or period, across any number of hosts. It may be
    ``async``.

        @redbolt.once("redis://localhost:6379", "report", cron="0 2 * * 1-5", tz="Asia/Shanghai")
        def report(): ...

    A successful run is remembered on the server until the next one is due, by the server's clock. A run that
    fails is forgotten at once, so that another host may try. The same holds when a host dies: its lock ends
    after 30 seconds.

    With ``cron``, a call counts for the latest scheduled time, and may be early by a minute at most. With
    ``every``, it may be early by a tenth of the period. Early and late runs do not move those that follow.
    A call more than ten minutes after the latest time of ``cron`` logs a warning.

    A call does not wait for a run on another host. If the servers do not answer, it waits for them for up to
    one lease length. After a successful run it waits for them while its lease lasts, to record the run.

    Args:
        client: the server, as for `redbolt.Lock`; several of them decide by a quorum. Or a function that
            returns them, as for `redbolt.locked`.
        name: the name of the job, as for `redbolt.locked`.
        every: the period: seconds, a timedelta, or text such as ``"24h"``, ``"1h 30m"`` or ``"PT15M"``.
        cron: instead of ``every``: five fields as in a crontab, or a macro such as ``"@daily"``. It needs the
            extra ``cron``.
        tz: the time zone of ``cron``: an IANA name or a tzinfo. Default: UTC.
        at_least: no other run starts for this long after a run has begun, even if that run fails. This does
            not hold if its host dies. Default 0.
        at_most: after this time others may run the job, even if this run has not ended; that is then
            reported by `LockLost`. None (the default): no limit while the process lives.
        otherwise: what the call returns if the job was not run. Default None.
        **options: further options of `redbolt.Lock` or `redbolt.RedLock`, such as ``prefix``.

    Raises:
        LockLost: from the decorated function: the job has run, but the lock was lost meanwhile, so it may run
            once more.
        ReleaseUnconfirmed: from the decorated function: the job has run, but it is not known whether the
            servers remember it.
        NodesUnavailable, SetupError: from the decorated function: the job was not run.
        ValueError, TypeError: when the function is decorated: an argument is invalid.
    """
    if options.get("fence"):
        raise ValueError(
            "once() does not support fence=True, since a job has no access to its lock: for a fencing number,"
            " use Lock(..., fence=True) inside the job"
        )
    schedule, source = schedule_of(every, cron, tz, at_least), ServerSource(client)
    longest = None if at_most is None else seconds(at_most, "at_most")

    def prepare(function: Callable[..., Any], servers: Any, plain: str) -> Callable[[str | bytes], Any]:
        backend, settings = backend_of(servers), {**options, "blocking": False}
        if longest is not None:
            settings["timeout" if backend.is_redis and longest < _SHORT_HOLD else "max_hold"] = longest
        base = lock_types_for(function, servers)[plain]
        base(servers, "name", **settings)  # its errors name a public class
        make = backend.once_type(base, schedule)
        make(servers, "name", **settings)  # reject invalid options before the first call
        return partial(make, servers, **settings)  # each run has its own lock

    def skipped(lock: Any) -> Any:
        _log.info("job %s was not run: it is running, or has run in this period", quoted(lock.name))
        return otherwise

    def decorate(function: Callable[..., Any]) -> Callable[..., Any]:
        check_function(function, "redbolt.once")
        lock_of = source.bind(partial(prepare, function))
        return guarded(function, name, lock_of, False, skipped, lambda lock: lock._note_success())

    return decorate


def job_lock(
    base: Any,
    servers: Any,
    name: str | bytes,
    every: Seconds | None,
    options: dict[str, Any],
    *,
    cron: str | None = None,
    tz: str | tzinfo | None = None,
) -> tuple[Any, Callable[[], object]]:
    """The lock for one run of a job, and what to call when the job has succeeded."""
    lock = backend_of(servers).once_type(base, schedule_of(every, cron, tz))(servers, name, **options)
    return lock, lock._note_success
