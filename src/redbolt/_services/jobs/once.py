"""Scheduled jobs that are started on several hosts, but run on only one."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from datetime import tzinfo
from functools import partial
from typing import Any, Unpack, overload

from redbolt._base.arguments import Seconds, seconds
from redbolt._base.connected import Connected, without_defaults
from redbolt._base.signatures import lists_options
from redbolt._locks.backends import backend_of, lock_types_for
from redbolt._locks.redis.base.base import LockBase
from redbolt._locks.redis.base.redlock import QuorumLock
from redbolt._services.jobs.decorated import Servers, ServerSource, check_function, wrap_with_lock
from redbolt._services.jobs.decorator_protocol import SkippingDecorator
from redbolt._services.jobs.options import ONCE_INHERITED_OPTIONS, once_options, wait_ns_of
from redbolt._services.jobs.schedule import schedule_of
from redbolt._services.keywords import OnceKeywords
from redbolt._services.names.mistyped_fields import refuse_mistyped_field
from redbolt._services.names.naming import LockName
from redbolt.errors import quoted

__all__ = ["once"]

_log = logging.getLogger("redbolt")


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
def once[T](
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
    """Decorator: run a job once per scheduled time or period, across any number of hosts. The job may be
    ``async``.

        @redbolt.once("redis://localhost:6379", "report", cron="0 2 * * 1-5", tz="Asia/Shanghai")
        def report(): ...

    The server keeps a record of a successful run until the next run is due, by the server's clock. A failed
    run is not recorded, so another host can try immediately. If a host dies, its run is not recorded either,
    and its lock expires after 30 seconds.

    If the job calls ``sys.exit()`` without an error code, the run counts as successful. So does such an exit
    in Click or Typer, and Celery's ``self.replace()``. An exit from a signal handler never counts as success.

    If the job writes in its caller's Django or SQLAlchemy transaction, its lock is held until that one ends,
    and only a commit records the run. An error at that point is logged.

    With ``cron``, a call is attributed to the latest scheduled time. A call that comes slightly early counts
    for the upcoming time. The tolerance is one minute, or a tenth of the shortest step in the minute field if
    that is less. A job's first call in a process that is over ten minutes late logs a warning, since the
    scheduler probably uses a different time zone or different weekdays. You can ignore it after a manual
    call.

    With ``every``, a call may be early by a tenth of the period. An early or late run does not shift later
    runs, unless it is late by 80% of the period or more. Two successful runs begin at least a third of the
    period apart.

    Hosts with different schedules never run the job at the same time, but changing the schedule can skip or
    add a run. On Redis, the record of the last run, ``redbolt_once:{name}``, expires about one period after a
    run was missed.

    A call that finds the job running is skipped, although with a quorum it can take half a second to return.
    With ``blocking_timeout``, the call waits up to that long for the run to end, or for the lock of a dead
    host to expire. The schedule is then checked again: the call runs the job, unless the job has succeeded
    and is not due again. If the timeout expires, the call is skipped. A ``blocking_timeout`` passed to
    `redbolt.connect` does not enable this waiting.

    If the servers do not answer, a call waits for one lease duration: 30 seconds, or ``at_most`` if that is
    shorter, or the session timeout on ZooKeeper. After a successful run, the call keeps trying to record the
    run until its lease expires. By default, that is 20 to 30 seconds from the start of an outage.

    Args:
        client: the server, as for `redbolt.Lock`. With several servers, a quorum decides. You can also pass a
            function that returns the servers, as for `redbolt.locked`.
        name: the name of the job, as for `redbolt.locked`. A placeholder in another syntax, as in
            ``"report:#shop_id"``, is refused.
        every: the period: seconds, a timedelta, or text such as ``"24h"``, ``"1h 30m"`` or ``"PT15M"``. There
            is no unit for months: ``"1M"`` means one minute, and logs a warning.
        cron: instead of ``every``: five fields as in a crontab, or a macro such as ``"@daily"``. It needs the
            extra ``cron``. Fields take lists, ranges, steps and names (``mon-fri``, ``jan``). Sunday is 0 or
            7, ``L`` is the last day of the month, and ``mon#2`` its second Monday. If both day and weekday
            are given, either may match. The other macros are ``@hourly``, ``@midnight``, ``@weekly``,
            ``@monthly``, ``@yearly`` and ``@annually``.
        tz: the time zone of ``cron``: an IANA name or a tzinfo. It is required if ``cron`` names an hour or a
            day, and the machine is not on UTC. Otherwise the default is UTC. If the clocks skip 02:30, a job
            for that time is due at 03:00. If 02:30 occurs twice, it is due only the first time. But if the
            minute or hour field begins with ``*``, the job is due whenever the local time matches.
        at_least: no other run starts for this long after a run has begun, even if that run fails. This does
            not apply if its host dies. Default 0.
        at_most: after this time other hosts may run the job, even if this run has not ended. This run then
            raises `LockLost`. None (the default): no limit while the process lives.
        otherwise: what the call returns if the job was not run. Default None.
        **options: further options of `redbolt.Lock` or `redbolt.RedLock`, such as ``prefix`` and
            ``blocking_timeout``. A waiting call polls; on Redis, ``sleep`` or ``retry`` sets the interval.

    Raises:
        LockLost: from the decorated function: the job has run, but the lock was lost meanwhile, so it may run
            once more.
        ReleaseUnconfirmed: from the decorated function: the job has run, but it is not known whether the
            servers recorded the run.
        NodesUnavailable, SetupError: from the decorated function: the job was not run. One cause of
            SetupError is a rate limiter or a semaphore with the job's name.
        ValueError, TypeError: when the function is decorated: an argument is invalid.
    """
    if options.get("fence"):
        raise ValueError(
            "once() does not support fence=True, since a job has no access to its lock: for a fencing token,"
            " use Lock(..., fence=True) inside the job"
        )
    schedule = schedule_of(every, cron, tz, at_least)
    source = ServerSource(client)
    max_hold = None if at_most is None else seconds(at_most, "at_most")
    wait_ns = wait_ns_of(options)

    def prepare(function: Callable[..., Any], servers: Any, class_name: str) -> Callable[[str | bytes], Any]:
        backend = backend_of(servers)
        if isinstance(servers, Connected):
            servers = without_defaults(
                servers, ONCE_INHERITED_OPTIONS - {"max_hold"} if max_hold else ONCE_INHERITED_OPTIONS
            )
        settings = once_options(options, max_hold, backend.is_redis)
        base = lock_types_for(function, servers)[class_name]
        # Validate the options with the public lock class first, so that error messages name that class.
        base(servers, "name", **settings)
        lock_type = backend.once_type(base, schedule, wait_ns)
        lock_type(servers, "name", **settings)  # reject invalid options before the first call
        return partial(lock_type, servers, **settings)  # each run has its own lock

    def skipped(lock: Any) -> Any:
        _log.info("job %s was not run: it is running, or has run in this period", quoted(lock.name))
        return otherwise

    def decorate(function: Callable[..., Any]) -> Callable[..., Any]:
        check_function(function, "redbolt.once")
        refuse_mistyped_field(name, function, "one run")
        lock_of = source.bind(partial(prepare, function))
        return wrap_with_lock(function, name, lock_of, False, skipped, lambda lock: lock._note_success())

    return decorate


def job_lock(
    base: Any,
    servers: Any,
    name: str | bytes,
    every: Seconds | None,
    options: Mapping[str, Any],
    *,
    cron: str | None = None,
    tz: str | tzinfo | None = None,
) -> tuple[Any, Callable[[], object]]:
    """Return the lock for one job run, and a function to call when the job has succeeded."""
    backend = backend_of(servers)
    lock_type = backend.once_type(base, schedule_of(every, cron, tz), wait_ns_of(options))
    lock = lock_type(servers, name, **once_options(options, None, backend.is_redis))
    return lock, lock._note_success
