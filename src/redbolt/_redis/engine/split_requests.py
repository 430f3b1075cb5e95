"""Releases and renewals whose keys are split across two servers during a slot migration.

A script cannot access both servers, so the command is split into single-key parts. Each part follows ``ASK``
redirections just as a plain lock does. The parts are ordered so that it is safe to stop after any of them.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

from redbolt._redis.engine.drivers import Request
from redbolt._redis.protocol.commands import (
    CLUSTER_COMMANDS,
    EXPIRE,
    MULTI_RELEASE,
    ONCE_RECORD,
    ONCE_RELEASE,
    PERMIT_EXPIRE,
    PERMIT_RELEASE,
    PERMIT_RENEW,
    PERMIT_SET_EXPIRY,
    PERMIT_SHORTEN,
    PERMIT_SHORTEN_EXPIRY,
    RAISE_TTL,
    READ_RENEW,
    READ_SHORTEN,
    RELEASE,
    WRITE_RENEW,
    WRITE_SHORTEN,
    Command,
)
from redbolt._redis.protocol.keys import related_key, with_hash_tag
from redbolt._redis.protocol.quorum import FAULT, GRANTED
from redbolt._redis.protocol.server_errors import REDIRECTION

__all__ = ["needs_split", "split_request"]


def _renew_reader(for_reader: Command, for_lock: Command, request: Request) -> Iterator[Request]:
    """Renew a read lock in two steps. The reader's timeout key goes first, because another reader's release
    would reduce the lock's TTL to the TTL of that key.
    """
    owner, length_ms = request.args
    own_key = b"%b:%b:rwlock_timeout:1" % (with_hash_tag(request.key), owner)
    yield request._replace(command=for_reader, key=own_key, args=(length_ms,))
    # WRITE_SHORTEN shortens the lock's TTL only if the reader is its sole owner.
    yield request._replace(command=for_lock)


def _renew_permit(command: Command, request: Request) -> Iterator[Request]:
    yield request._replace(command=command, key=with_hash_tag(request.key) + b":timeout")


def _release_permit(request: Request) -> Iterator[Request]:
    args = request.args[0], related_key("redisson_sc", request.key)
    yield request._replace(command=PERMIT_EXPIRE, key=with_hash_tag(request.key) + b":timeout", args=args)


def _release_job(request: Request) -> Iterator[Request]:
    """Record the job's run before the release, while the lock still excludes other callers."""
    token, record, *numbers = request.args
    yield request._replace(command=ONCE_RECORD, key=record, args=(token, *numbers))
    yield request._replace(command=RELEASE, args=(token,))


def _release_each(request: Request) -> Iterator[Request]:
    token, *others = request.args
    lost = []
    for key in dict.fromkeys((request.key, *others)):
        yield (release := request._replace(command=RELEASE, key=key, args=(token,)))
        if not request.votes.deleted:
            lost.append(release)
    # The caller sees only the last result. If any key had lost its token, repeat that release to report it.
    yield from lost[:1]


_SPLITTERS: Final[dict[int, Callable[[Request], Iterator[Request]]]] = {
    CLUSTER_COMMANDS.get(command.index, command).index: parts
    for command, parts in (
        (READ_RENEW, partial(_renew_reader, RAISE_TTL, WRITE_RENEW)),
        (READ_SHORTEN, partial(_renew_reader, EXPIRE, WRITE_SHORTEN)),
        (PERMIT_RENEW, partial(_renew_permit, PERMIT_SET_EXPIRY)),
        (PERMIT_SHORTEN, partial(_renew_permit, PERMIT_SHORTEN_EXPIRY)),
        (PERMIT_RELEASE, _release_permit),
        (ONCE_RELEASE, _release_job),
        (MULTI_RELEASE, _release_each),
    )
}


def needs_split(request: Request) -> bool:
    """Return whether a request failed because its keys are on two servers, and can be sent in parts."""
    if request.command.index not in _SPLITTERS:
        return False
    [(vote, text)] = request.votes.outcomes()
    found = re.search(REDIRECTION, text) if vote == FAULT else None
    return found is not None and found[1] in ("TRYAGAIN", "ASK") and found[3] is None


def split_request(request: Request) -> Iterator[Request]:
    """Yield a request's single-key commands until one fails. They all store their result in its ``votes``."""
    for part in _SPLITTERS[request.command.index](request):
        request.votes.sends_asking = False  # type: ignore[attr-defined]
        yield part
        if request.votes.verdict != GRANTED:
            return
