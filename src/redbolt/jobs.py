"""Jobs that several hosts start and only one of them runs."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final, ParamSpec, TypeVar

from redbolt._backends import backend_of, module_for, servers_of
from redbolt._base.arguments import Seconds, milliseconds
from redbolt._base.durations import duration
from redbolt._jobs.decorated import check_function, guarded
from redbolt._jobs.naming import LockName
from redbolt._lock.once import Period
from redbolt.election import Leader, leader
from redbolt.errors import quoted
from redbolt.node import NodeLike

__all__ = ["Leader", "job_lock", "leader", "once"]

P = ParamSpec("P")
T = TypeVar("T")
_log = logging.getLogger("redbolt")
_EARLY: Final = 60.0  # seconds by which a run may come early, at most
_SHORT_HOLD: Final = 30.0  # seconds; a lock that may be held for less is not renewed


def once(
    client: NodeLike | Iterable[NodeLike],
    name: LockName,
    every: Seconds | str,
    *,
    at_least: Seconds | str = 0,
    at_most: Seconds | str | None = None,
    otherwise: Any = None,
    **options: Any,
) -> Callable[[Callable[P, T]], Callable[P, T]]:
    """Decorator: run a job once in a period, on however many hosts it is started. It may be ``async``.

        @redbolt.once("redis://localhost:6379", "report", every="24h")
        def report(): ...

    A run that has succeeded is remembered on the server until the next one is due, by the server's clock. A
    run that fails is forgotten at once, so that another host may try. The same holds when a host dies: its
    lock ends after 30 seconds.

    A run may come early, by a tenth of the period and at most by a minute, because hosts and schedulers are
    not exact. That does not move the runs that follow.

    Args:
        client: the server, as for `redbolt.Lock`; several of them decide by a quorum.
        name: the name of the job, as for `redbolt.locked`.
        every: the period: seconds, a timedelta, or text such as ``"24h"``, ``"1h 30m"`` or ``"PT15M"``.
        at_least: for this long after a run has begun there is no other one, even if it has failed, unless its
            host dies. Default 0.
        at_most: after this time others may run the job, even if this run has not ended; that is then
            reported by `LockLost`. None (the default): no limit while the process lives.
        otherwise: what the call returns if the job was not run. Default None.
        options: further arguments of the lock, such as ``prefix``.

    Raises:
        LockLost: by the call: the job has run, but the lock was lost meanwhile, so it may run once more.
        ReleaseUnconfirmed: by the call: the job has run, but it is not known whether the servers remember it.
        NodesUnavailable, SetupError: by the call: the job was not run.
        ValueError, TypeError: when the function is decorated: an argument cannot work.
    """
    period, backend = _period(every, at_least), backend_of(client)
    options |= {"blocking": False}
    if at_most is not None:
        longest = duration(at_most, "at_most")
        options |= (
            {"timeout": longest} if backend.has_leases and longest < _SHORT_HOLD else {"max_hold": longest}
        )
    servers, plain = servers_of(client)

    def decorate(function: Callable[P, T]) -> Callable[P, T]:
        check_function(function, "redbolt.once")
        make = backend.once_type(getattr(module_for(function, servers), plain), period)
        make(servers, "name", **options)  # wrong arguments are an error now, not with the first call

        def lock_of(named: str | bytes) -> Any:
            return make(servers, named, **options)  # each run has its own beginning

        def skipped(lock: Any) -> Any:
            _log.info("job %s was not run: it is running, or has run in this period", quoted(lock.name))
            return otherwise

        return guarded(function, name, lock_of, False, skipped, backend.note_success)

    return decorate


def _period(every: Seconds | str, at_least: Seconds | str) -> Period:
    every_s = duration(every, "every")
    return Period(
        milliseconds(every_s, "every"),
        int(duration(at_least, "at_least", zero=True) * 1000),
        int(min(every_s / 10, _EARLY) * 1000),
    )


def job_lock(
    base: Any, servers: Any, name: str | bytes, every: Seconds | str, options: dict[str, Any]
) -> tuple[Any, Callable[[], object]]:
    """The lock for one run of a job, and what to call when the job has succeeded."""
    backend = backend_of(servers)
    lock = backend.once_type(base, _period(every, 0))(servers, name, **options)
    return lock, partial(backend.note_success, lock)
