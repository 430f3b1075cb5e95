"""The state of one lock on one server."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from datetime import UTC, datetime, timedelta
from typing import Any, Literal, NotRequired, TypedDict

from redbolt._base.arguments import format_seconds
from redbolt._base.tokens import read_client_id, read_label
from redbolt.errors import quoted

__all__ = ["Held", "Result", "Usage", "decode_key", "is_count", "result_text", "set_holder"]


class Usage(TypedDict):
    """The current usage of a rate limiter or one of its quotas. The server does not know the limits.

    Attributes:
        period: the longest period among the limits, in seconds.
        bookings: the number of calls granted in the last period or booked for a later time.
        used: the total weight of those calls; for a quota, the total amount that they use.
        ahead: how many of the bookings are for a later time. Their callers are waiting.
        booked_for: seconds until the last future booking; 0.0 if there is none.
        left: seconds until the key expires if there are no more calls; None if it never expires.
    """

    period: float
    bookings: int
    used: int
    ahead: int
    booked_for: float
    left: float | None


class Result(TypedDict):
    """The state of an idempotent function's result, without its contents.

    Attributes:
        state: "stored" if callers get the result; "withheld" if it waits for a database transaction to
            commit; "unknown" if the function has run, but callers get `ResultUnavailable`;
            "unfinished" if a run has begun and not ended, as after its process was killed.
        age: seconds since the result got this state. None if that is not recorded, as for a result that
            0.12.1 has stored.
        left: seconds until the result expires and the function can run again; None if it never expires.
        started_by: the process that began an unfinished run.
    """

    state: Literal["stored", "withheld", "unknown", "unfinished"]
    age: float | None
    left: float | None
    started_by: NotRequired[str]


@dataclass
class Held:
    """One lock on one server.

    Attributes:
        name: the lock's key, including the prefix.
        node: the address of the server.
        kind: "lock", "reentrant", "read" or "write"; None if the key is free or not a lock.
        token: the value that identifies the holder.
        host, pid, caller, place, since: the holder; see `redbolt.Lock.holder`.
        holds: how many times the holder has acquired the lock without releasing it.
        others: how many other holders there are; only a read lock has several holders.
        left: seconds until the lock expires unless it is renewed; None if it never expires.
        waiting: the number of processes in the server-side queue; for a fair lock, the number of callers.
        other: the type of the key, if it is not a lock.
        error: why the server gave no answer, or None.
        guess: whether the key may be data: it blocks a lock of this name, but has no redbolt label.
        needs_force: whether ``redbolt unlock`` needs ``--force`` for this key. That is the case if ``guess``
            is true and the key does not look like an expiring random token or Redisson lock.
        rests_until, next_run, last_run: for a job: when it may run again, when it is due, and when its last
            successful run began.
        limiter: the usage, if the key is a rate limiter. ``kind`` is then None, since a limiter has no
            holder.
        quotas: the usage of each of the limiter's quotas; None if the user is not permitted to scan for them.
        result: the state of the result, if an idempotent function has run under this name. `ls` omits it.
    """

    name: str
    node: str
    kind: str | None = None
    token: str | None = None
    host: str | None = None
    pid: int | None = None
    caller: str | None = None
    place: str | None = None
    since: str | None = None
    holds: int | None = None
    others: int | None = None
    left: float | None = None
    waiting: int | None = None
    other: str | None = None
    error: str | None = None
    guess: bool = False
    needs_force: bool = False
    rests_until: str | None = None
    next_run: str | None = None
    last_run: str | None = None
    limiter: Usage | None = None
    quotas: dict[str, Usage] | None = None
    result: Result | None = None

    def as_dict(self) -> dict[str, Any]:
        """Return the attributes as a dict that can be written as JSON."""
        return asdict(self)

    def __str__(self) -> str:
        if self.result is None:
            return self._lock_text()
        return f"{self._lock_text()}; {result_text(self.result)}"

    def _lock_text(self) -> str:
        if self.error is not None:
            return f"error: {self.error}"
        if self.limiter is not None:
            quotas = [
                f"quota {quoted(name)}: {_usage_text(usage)}" for name, usage in (self.quotas or {}).items()
            ]
            advice = "not a lock: `redbolt reset` clears it"
            return "; ".join([f"rate limiter, {_usage_text(self.limiter)}", *quotas, advice])
        if self.next_run and self.kind is None and self.other is None:
            last = f"last run {self.last_run}, " if self.last_run else ""
            return (
                f"idle job, {last}next run {self.next_run};"
                f" calls before {self.rests_until} are skipped, unless you use `redbolt reset`"
            )
        if self.kind is None:
            free = f"free, {self.waiting} waiting" if self.waiting else "free"
            return free if self.other is None else f"not a lock: the key holds a {self.other}"
        holder = f"process {self.pid} on {self.host}" if self.host else f"{quoted(self.token or '')}"
        details = ", ".join(filter(None, (self.caller, self.place)))
        parts = [f"{holder} ({details})" if details else holder]
        parts += [f"{self.others} more"] if self.others else []
        parts += [f"since {self.since}"] if self.since else []
        parts += [f"{self.holds} times"] if self.holds and self.holds > 1 else []
        parts += ["never expires" if self.left is None else f"{format_seconds(self.left)} left"]
        parts += [f"{self.waiting} waiting"] if self.waiting else []
        parts += ["a guess: it may be data, not a lock"] if self.guess else []
        return ", ".join(parts)


def _usage_text(usage: Usage) -> str:
    calls = "1 booking" if usage["bookings"] == 1 else f"{usage['bookings']} bookings"
    parts = [f"{usage['used']} used by {calls} in a period of {format_seconds(usage['period'])}"]
    if usage["ahead"]:
        parts.append(f"{usage['ahead']} waiting for up to {format_seconds(usage['booked_for'])}")
    parts.append("never expires" if usage["left"] is None else f"ends in {format_seconds(usage['left'])}")
    return ", ".join(parts)


def result_text(result: Result) -> str:
    """Describe a result, as in "stored result, 0:05:00 old, expires in 23:55:00"."""
    age = "age not recorded" if result["age"] is None else f"{_clock_text(result['age'])} old"
    expiry = "never expires" if result["left"] is None else f"expires in {_clock_text(result['left'])}"
    what = "unfinished run" if result["state"] == "unfinished" else f"{result['state']} result"
    origin = f", started by {result['started_by']}" if "started_by" in result else ""
    return f"{what}, {age}, {expiry}{origin}"


def _clock_text(seconds: float) -> str:
    return str(timedelta(seconds=round(seconds)))


def is_count(held: Held) -> bool:
    """Return whether the key holds a number, like the key of a semaphore, latch or stock."""
    return held.needs_force and (held.token or "").removeprefix("-").isdecimal()


def decode_key(name: bytes) -> str:
    """Decode a key for display."""
    return name.decode(errors="backslashreplace")


def set_holder(held: Held, token: bytes) -> None:
    held.token = token.decode(errors="backslashreplace")
    label = read_label(token)
    if label is None:
        held.host, held.pid = read_client_id(token) or (None, None)
        return
    held.host = label.host
    held.pid = label.pid
    held.caller = label.caller or None
    held.place = label.place
    held.since = datetime.fromtimestamp(label.since, UTC).isoformat().replace("+00:00", "Z")
