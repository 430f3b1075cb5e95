"""What the servers know of locks: read with redis-py, from each server by itself."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from typing import Any

import redis

from redbolt._backends import is_zookeeper
from redbolt._base.tokens import read_client_id, read_label
from redbolt._cli.job_records import read_record, times_of
from redbolt._cli.servers import address, reason, server_for, servers
from redbolt._profile.layout import related_key
from redbolt._waiting.server_queue import keys_of_queue
from redbolt.errors import quoted

__all__ = ["Held", "find", "matching", "read", "set_holder", "shown", "whole_token"]

_RANDOM = re.compile(
    rb"[0-9a-f]{32}|[0-9a-f]{40}|[0-9A-Za-z]{22}|[0-9A-Za-z+/]{22}==|[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}"
)
_OWNER = re.compile(rb"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}[^:]*:\d+(:write)?")
_SHOWN = 1000  # bytes of a token
_BEGINNING: dict[bytes, tuple[Any, ...]] = {
    b"string": ("GETRANGE", 0, _SHOWN - 1),
    b"hash": ("HSCAN", 0, "COUNT", 10),
}
"""The commands that read the beginning of a key, without its name."""
_ABSENT = -2  # what PTTL returns if there is no such key


@dataclass
class Held:
    """One lock on one server.

    Attributes:
        name: its key.
        node: the address of the server.
        kind: "lock", "reentrant", "read" or "write"; None if the key is free or no lock.
        token: the value that marks the holder.
        host, pid, caller, place, since: the holder; see `redbolt.Lock.holder`.
        holds: how often it holds the lock.
        others: how many hold it as well; only a read lock has several holders.
        left: seconds until the lock ends if it is not renewed; None if it has no end.
        waiting: how many processes are in its queue on the server; of a fair lock, how many callers.
        other: the type of the key, if it is no lock.
        error: why the server could not say.
        guess: the key blocks a lock of this name, but has no label of redbolt, so it may be data.
        rests_until, next_run, last_run: of a job: from when on it may run, when it is due, and when its last
            successful run began.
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
    rests_until: str | None = None
    next_run: str | None = None
    last_run: str | None = None

    def as_dict(self) -> dict[str, Any]:
        """For JSON."""
        return asdict(self)

    def __str__(self) -> str:
        if self.error is not None:
            return f"error: {self.error}"
        if self.next_run and self.kind is None and self.other is None:
            last = f"last run {self.last_run}, " if self.last_run else ""
            return (
                f"idle job, {last}next run {self.next_run};"
                f" calls before {self.rests_until} are skipped, unless you use `redbolt reset`"
            )
        if self.kind is None:
            free = f"free, {self.waiting} waiting" if self.waiting else "free"
            return free if self.other is None else f"no lock: the key holds a {self.other}"
        who = f"process {self.pid} on {self.host}" if self.host else f"{quoted(self.token or '')}"
        details = ", ".join(filter(None, (self.caller, self.place)))
        parts = [f"{who} ({details})" if details else who]
        parts += [f"{self.others} more"] if self.others else []
        parts += [f"since {self.since}"] if self.since else []
        parts += [f"{self.holds} times"] if self.holds and self.holds > 1 else []
        parts += ["without an end" if self.left is None else f"{self.left:.3g} s left"]
        parts += [f"{self.waiting} waiting"] if self.waiting else []
        parts += ["a guess: it may be data"] if self.guess else []
        return ", ".join(parts)


def shown(name: bytes) -> str:
    """A key as text."""
    return name.decode(errors="backslashreplace")


def find(url: str, name: str | bytes) -> Held:
    """Ask the server behind a URL who holds a lock."""
    if is_zookeeper(url):
        from redbolt._cli import zookeeper

        return zookeeper.find(url, name)
    key, node = name.encode() if isinstance(name, str) else name, address(url)
    try:
        with server_for(url, key) as server:
            node = server.address
            [held] = read(server.client, node, [key])
            held.waiting = held.waiting or _count_waiting(server.client, key, held) or None
            held.rests_until, held.next_run, held.last_run = times_of(read_record(server.client, key))
            return held
    except redis.RedisError as error:
        return Held(shown(key), node, error=reason(url, error))


def _count_waiting(client: Any, name: bytes, held: Held) -> int:
    """How many tickets the queue of a lock has, without that of its holder."""
    tickets = keys_of_queue(name)[0]
    try:
        count, first = _ask(client, [("ZCARD", tickets), ("ZRANGE", tickets, 0, 0)])
    except redis.ResponseError:  # the user may not read the queue
        return 0
    label = read_label(first[0]) if first else None
    return (count or 0) - (label is not None and (label.host, label.pid) == (held.host, held.pid))


def read(client: Any, node: str, names: list[bytes]) -> list[Held]:
    """Read some keys in two round trips, and one more for each reentrant lock. Other keys may be large: only
    their beginning is read.
    """
    found = [Held(shown(name), node) for name in names]
    kinds = _ask(client, [("TYPE", name) for name in names])
    readable = [at for at, kind in enumerate(kinds) if kind in _BEGINNING]
    begins = []
    for at in readable:
        command, *rest = _BEGINNING[kinds[at]]
        begins += [(command, names[at], *rest), ("PTTL", names[at])]
    answers = iter(_ask(client, begins))
    for held, kind in zip(found, kinds, strict=True):
        held.other = None if kind == b"none" else kind.decode()
    for at, value, left_ms in zip(readable, answers, answers, strict=True):
        held = found[at]
        if left_ms == _ABSENT:  # since the first round trip
            held.other = None
        elif isinstance(value, bytes):
            held.kind, held.guess = "lock", read_label(value) is None
            set_holder(held, value)
        elif isinstance(value, tuple):
            _read_owner(client, held, names[at], value[1])
        if held.kind is not None:
            held.other, held.left = None, None if left_ms < 0 else left_ms / 1000
    return found


def _ask(client: Any, commands: list[tuple[Any, ...]]) -> list[Any]:
    """Send commands together. The answer is None where a key has another type by now."""
    with client.pipeline(transaction=False) as pipeline:
        for command in commands:
            pipeline.execute_command(*command)
        answers: list[Any] = pipeline.execute(raise_on_error=False)
    for at, answer in enumerate(answers):
        if isinstance(answer, redis.RedisError):
            if not str(answer).startswith("WRONGTYPE"):
                raise answer
            answers[at] = None
    return answers


def _read_owner(client: Any, held: Held, name: bytes, fields: dict[bytes, bytes]) -> None:
    owner = next(filter(_OWNER.fullmatch, fields), None)
    if owner is None or not re.fullmatch(rb"\d{1,19}", fields[owner]):
        return
    queue = related_key("redisson_lock_queue", name)
    mode, size, waiting = _ask(client, [("HGET", name, "mode"), ("HLEN", name), ("LLEN", queue)])
    if not size or mode not in (None, b"read", b"write"):
        return
    held.kind = "reentrant" if mode is None else mode.decode()
    set_holder(held, owner)
    has_other_fields = any(field != b"mode" and not _OWNER.fullmatch(field) for field in fields)
    held.guess = held.host is None or has_other_fields
    held.holds, held.waiting = int(fields[owner]), waiting or None
    held.others = size - 2 if held.kind == "read" and size > 2 else None  # without the mode and this one


def set_holder(held: Held, token: bytes) -> None:
    held.token = token.decode(errors="backslashreplace")
    label = read_label(token)
    if label is None:
        held.host, held.pid = read_client_id(token) or (None, None)
        return
    held.host, held.pid, held.caller, held.place = label.host, label.pid, label.caller or None, label.place
    held.since = datetime.fromtimestamp(label.since, UTC).isoformat().replace("+00:00", "Z")


def matching(url: str, pattern: str | bytes) -> Iterator[Held]:
    """The locks on the servers behind a URL whose keys match a pattern."""
    if is_zookeeper(url):
        from redbolt._cli import zookeeper

        yield from zookeeper.matching(url, pattern)
        return
    with servers(url) as found:
        for node, client, _ in found:
            cursor = None
            while cursor != 0:
                cursor, names = client.scan(cursor or 0, pattern, 1000)
                yield from filter(_looks_like_lock, read(client, node, names))


def _looks_like_lock(held: Held) -> bool:
    """Any string may be a token, but a list of all strings would hide the locks."""
    if held.kind == "lock" and held.guess:
        return _RANDOM.fullmatch((held.token or "").encode()) is not None
    return held.kind is not None


def whole_token(url: str, name: str | bytes, held: Held) -> bytes | None:
    """The exact token, of which `Held` has the beginning as text; None if the key has changed."""
    key = name.encode() if isinstance(name, str) else name
    with servers(url) as found:
        value: bytes | None = next((one.client.get(key) for one in found if one.has(key)), None)
    return value if value is not None and shown(value[:_SHOWN]) == held.token else None
