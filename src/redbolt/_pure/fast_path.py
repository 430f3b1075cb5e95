"""The acquire and the release of an uncontended lock."""

from __future__ import annotations

from typing import Literal

from redbolt._base import process
from redbolt._base.tokens import new_token
from redbolt._engine.contract import Engine, Votes
from redbolt._engine.settings import KeySettings
from redbolt._redis.commands import Command
from redbolt._redis.quorum import GRANTED

__all__ = ["FastPath"]


class FastPath:
    """See `redbolt._engine.FastPath`."""

    __slots__ = ("_delete", "_delete_receipt", "_engine", "_spec")

    def __init__(
        self, engine: Engine, spec: KeySettings, delete: Command, delete_receipt: Command | None
    ) -> None:
        self._engine = engine
        self._spec = spec
        self._delete = delete
        self._delete_receipt = delete_receipt

    def acquire(self, votes: Votes, token: bytes | None = None, label: bytes = b"") -> bool | None:
        spec = self._spec
        if not spec.key or process.fork_is_pending():
            return None
        if token is None and label:
            token = new_token(label)
        return self._engine.attempt(votes, spec.key, token, spec, spec.extra)

    def release(self, args: tuple[bytes, ...], maybe_written: int) -> Votes | Literal[True] | None:
        if process.fork_is_pending():
            return None
        engine, spec = self._engine, self._spec
        votes = engine.votes()
        engine.round(
            votes,
            self._delete,
            spec.key,
            args,
            spec.quorum,
            spec.node_timeout_ns,
            maybe_written=maybe_written,
        )
        if votes.verdict != GRANTED or not votes.deleted:
            return votes
        if self._delete_receipt is not None:
            engine.post(self._delete_receipt, args[2], ())
        return True
