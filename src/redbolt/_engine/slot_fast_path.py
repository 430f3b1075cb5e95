"""The acquire and the release of an uncontended lock in a cluster."""

from __future__ import annotations

from typing import Any, Literal

from redbolt._engine.contract import Votes
from redbolt._engine.drivers import Round
from redbolt._engine.settings import KeySettings
from redbolt._engine.topology import SlotRouter
from redbolt._redis.commands import Command
from redbolt._redis.quorum import UNDECIDED

__all__ = ["SlotFastPath"]


class SlotFastPath:
    """The fast path of the server that has the slot; see `redbolt._engine.FastPath`."""

    __slots__ = ("_delete", "_delete_receipt", "_engine", "_inner", "_path", "_spec")

    def __init__(
        self, engine: SlotRouter, spec: KeySettings, delete: Command, delete_receipt: Command | None
    ) -> None:
        self._engine, self._spec = engine, spec
        self._delete, self._delete_receipt = delete, delete_receipt
        self._follow()

    def _follow(self) -> None:
        self._inner = self._engine.inner
        self._path = self._inner.fast_path(self._spec, self._delete, self._delete_receipt)

    def acquire(self, votes: Votes, token: bytes | None = None, *label: Any) -> bool | None:
        engine = self._engine
        if self._inner is not engine.inner:
            self._follow()
        granted = self._path.acquire(votes, token, *label)
        if granted is False and votes.verdict == UNDECIDED:
            spec, token = self._spec, votes.token if token is None else token
            return engine.attempt_again(votes, spec.key, token, spec, spec.extra)
        return granted

    def release(self, args: tuple[bytes, ...], maybe_written: int) -> Votes | Literal[True] | None:
        engine = self._engine
        if self._inner is not engine.inner:
            self._follow()
        votes = self._path.release(args, maybe_written)
        if votes is not None and votes is not True and votes.verdict == UNDECIDED:
            spec = self._spec
            request = Round(
                votes,
                self._delete,
                spec.key,
                args,
                quorum=spec.quorum,
                node_timeout_ns=spec.node_timeout_ns,
                maybe_written=maybe_written,
            )
            engine.round_again(request)
        return votes
