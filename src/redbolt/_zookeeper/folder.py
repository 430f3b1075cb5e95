"""The folder of one lock, as a `redbolt._sessions.backend.SessionBackend`."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import NamedTuple
from urllib.parse import unquote_to_bytes

from kazoo.exceptions import NoNodeError
from kazoo.protocol.serialization import GetData, SetData

from redbolt._base.tokens import new_token
from redbolt._sessions.backend import Entry, Waiter
from redbolt._zookeeper import recipe
from redbolt._zookeeper.session import Session

__all__ = ["Folder"]


class Folder(NamedTuple):
    """The contenders for one lock. ``is_kept``: it is never deleted, since other libraries count on it."""

    session: Session
    path: str
    rule: recipe.Rule
    is_kept: bool

    @property
    def fault(self) -> str:
        return self.session.fault

    def acquire(self, label: bytes, deadline_ns: int | None, waiter: Waiter) -> None:
        where = self.session, self.path, self.rule, new_token(label)
        recipe.acquire(*where, deadline_ns=deadline_ns, waiter=waiter, keep_folder=self.is_kept)

    def free(self) -> int:
        places = self.session.answer(self.path, partial(recipe.contenders, self.session, self.path))
        return self.rule.free(places)

    def entries(self) -> list[Entry]:
        return self.session.answer(self.path, self._entries)

    def _entries(self, until_ns: int) -> list[Entry]:
        places = recipe.contenders(self.session, self.path, until_ns)
        for at, first in enumerate(places):
            with suppress(NoNodeError):  # it was released just now
                data, stat = self.session.ask(GetData(f"{self.path}/{first.name}", None), until_ns)
                others = [Entry(place.kind, place.name) for place in places[at + 1 :]]
                return [Entry(first.kind, first.name, data or b"", stat.ctime), *others]
        return []

    def evict(self, entry: Entry) -> None:
        self.session.answer(self.path, partial(self.session.remove, self.path, entry.name))

    def names(self) -> list[bytes]:
        above = self.path.rpartition("/")[0]
        folders = self.session.answer(above, partial(self.session.children, above))
        return [unquote_to_bytes(folder) for folder in sorted(folders) if "." not in folder]

    def read_record(self) -> bytes:
        read = partial(self.session.ask, GetData(recipe.record_of(self.path), None))
        try:
            return self.session.answer(self.path, read)[0] or b""
        except NoNodeError:
            return b""

    def clear_record(self) -> None:
        """Its node stays, since a run that is under way writes to it."""
        self.session.answer(
            self.path, partial(self.session.ask, SetData(recipe.record_of(self.path), b"", -1))
        )
