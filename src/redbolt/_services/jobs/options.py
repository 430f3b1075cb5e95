"""Builds the lock options for `once`, `locked` and `leader`, and warns about options that they ignore."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from redbolt._base.arguments import check_bool, seconds
from redbolt._base.log import warn_once
from redbolt._locks.redis.profile.options import MAX_HANDOFFS
from redbolt._services.keywords import LeaderKeywords, OnceKeywords

__all__ = [
    "LEADER_INHERITED_OPTIONS", "ONCE_INHERITED_OPTIONS", "leader_options", "locked_options", "once_options",
    "wait_ns_of",
]  # fmt: skip

_MIN_RENEWED_HOLD: Final = 30.0  # seconds; a job with a shorter at_most does not renew its lock by default
# Maps each option that jobs ignore to the values that are accepted without a warning.
_UNUSED_BY_JOBS: Final[Mapping[str, tuple[object, ...]]] = {
    "waiting": (None, "polling"),
    "max_handoffs": (MAX_HANDOFFS, 0),
    "confirm_release": (True,),
}

# Jobs and leaders do not inherit these defaults from `connect`. They hold their lock as long as necessary,
# and only their own arguments decide whether they wait.
_NOT_INHERITED: Final = "timeout", "blocking", "blocking_timeout"
ONCE_INHERITED_OPTIONS: Final = OnceKeywords.__annotations__.keys() - {*_NOT_INHERITED, *_UNUSED_BY_JOBS}
LEADER_INHERITED_OPTIONS: Final = LeaderKeywords.__annotations__.keys() - {*_NOT_INHERITED, "thread_local"}


def wait_ns_of(options: Mapping[str, Any]) -> int:
    """Return how long a call waits for another run of the same job to finish."""
    timeout = options.get("blocking_timeout")
    if timeout is None:
        if options.get("blocking"):
            warn_once(
                "once() ignores blocking=True: to wait for a job that is running, pass blocking_timeout"
            )
        return 0

    wait_ns = int(seconds(timeout, "blocking_timeout", zero=True) * 1e9)
    if wait_ns and not options.get("blocking", True):
        warn_once("once() ignores blocking_timeout with blocking=False: to wait, leave out blocking")
        return 0
    return wait_ns


def once_options(options: Mapping[str, Any], at_most: float | None, is_redis: bool) -> dict[str, Any]:
    """Return the lock options for one run of a job. The lock is non-blocking, because the job itself
    polls.
    """
    for name, accepted in _UNUSED_BY_JOBS.items():
        if options.get(name, accepted[0]) not in accepted:
            warn_once(f"once() ignores {name}, since a job polls and confirms each run: leave it out")
    settings = {**options, "blocking": False}
    settings.pop("blocking_timeout", None)
    if at_most is None:
        return settings

    max_hold = settings.pop("max_hold", None)
    if max_hold is not None and seconds(max_hold, "max_hold") < at_most:
        warn_once("once() ignores max_hold with at_most, which sets the same limit: pass only at_most")
    if not is_redis or at_most >= _MIN_RENEWED_HOLD:
        return {**settings, "max_hold": at_most}

    timeout = settings.get("timeout")
    lease = at_most if timeout is None else seconds(timeout, "timeout")
    renew = settings.get("renew")
    if renew is not None and check_bool(renew, "renew"):
        settings["max_hold"] = at_most
        settings["timeout"] = min(lease, at_most)
    else:
        settings["timeout"] = at_most
    if settings["timeout"] != lease:
        warn_once(
            "once() ignores timeout, since at_most is the length of the lease: leave out timeout, or pass a"
            " shorter one with renew=True"
        )
    return settings


def locked_options(options: Mapping[str, Any], busy: str, otherwise: object) -> dict[str, Any]:
    """Return the lock options for a function decorated with `redbolt.locked`."""
    if otherwise is not None and busy != "skip":
        warn_once("locked() ignores otherwise, the result for skipped calls: pass busy='skip' as well")
    if busy == "wait":
        return dict(options)

    if "blocking_timeout" not in options:
        if options.get("blocking"):
            warn_once(
                f"locked() ignores blocking=True with busy={busy!r}: to wait first, pass blocking_timeout"
            )
        return {**options, "blocking": False}

    if options["blocking_timeout"] is None and options.get("blocking", True):
        warn_once(
            f"locked() ignores busy={busy!r}, since blocking_timeout=None waits without a limit: leave out"
            " blocking_timeout, or pass a duration"
        )
    return dict(options)


def leader_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options for a leader's lock: wait indefinitely, and share the lease among all threads."""
    if not options.get("blocking", True):
        warn_once("leader() ignores blocking=False, since a candidate waits in the background: leave it out")
    if options.get("blocking_timeout") is not None:
        warn_once(
            "leader() ignores blocking_timeout, since a candidate waits until it is closed: pass the limit"
            " to wait() instead"
        )
    if options.get("thread_local"):
        warn_once(
            "leader() ignores thread_local=True, since all threads and tasks share the leadership: leave it"
            " out"
        )
    return {**options, "thread_local": False, "blocking": True, "blocking_timeout": None}
