"""Warnings for options that apply to only one of `RedLock`'s two APIs: ``lock()`` and ``unlock()`` (the
manager style), or ``acquire()`` and ``release()`` on a named lock.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final

from redbolt._base.log import warn_once
from redbolt._locks.redis.profile.options import MAX_HANDOFFS
from redbolt._locks.redis.profile.profile import DefaultCount, DefaultDelay, Profile

__all__ = ["MANAGER_DEFAULTS", "ignored_by_manager", "warn_in_manager_style", "warn_in_named_style"]

MANAGER_DEFAULTS: Final[Mapping[str, Any]] = {
    "retry_count": DefaultCount(3),
    "retry_delay": DefaultDelay(0.2),
}
"""Defaults of the options that apply only to `RedLock.lock`."""

_RETRY_ADVICE: Final = "replace it with retry_count= and retry_delay="
_NAMED_LOCK_ADVICE: Final = "give the RedLock a name, and use a with statement or acquire()"
_ADVICE: Final = {
    **dict.fromkeys(("blocking_timeout", "retry", "sleep"), _RETRY_ADVICE),
    "blocking": "pass retry_count=1 for a single attempt",
    "renew": f"pass renew=False and call extend() before the lease ends, or {_NAMED_LOCK_ADVICE}",
}


def ignored_by_manager(profile: Profile) -> tuple[str, ...]:
    """Return the options that are set in the profile but ignored by `RedLock.lock`.

    ``timeout`` is not included, since each call overrides it with ``ttl_ms``.
    """
    given = profile.raw_options
    options = profile.options
    is_ignored = {
        "sleep": profile.attributes["sleep"] != 0.1,
        "renew": given["renew"],
        "max_hold": given["max_hold"] is not None,
        "fence": options.fence,
        "confirm_release": not options.confirm_release,
        "waiting": options.waiting not in (None, "polling"),
        "max_handoffs": given["max_handoffs"] not in (0, MAX_HANDOFFS),
    }
    return tuple(name for name, ignored in is_ignored.items() if ignored)


def warn_in_manager_style(names: Iterable[str]) -> None:
    """Warn that `RedLock.lock` ignores these options."""
    for name in names:
        warn_once(
            f"{name} has no effect on RedLock.lock() and unlock(): {_ADVICE.get(name, _NAMED_LOCK_ADVICE)}"
        )


def warn_in_named_style(profile: Profile) -> None:
    """Warn if a named lock was given options that apply only to `RedLock.lock`."""
    for name, default in MANAGER_DEFAULTS.items():
        if profile.raw_options[name] is not default:
            warn_once(
                f"{name} applies only to RedLock.lock(), and has no effect on acquire() or a with statement:"
                " configure their retries with retry=redbolt.Retry(count=..., delay=...)"
            )
