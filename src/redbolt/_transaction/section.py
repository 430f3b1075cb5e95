"""One transaction as others of its process see it, and the group of those on one lock."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from redbolt._base import process
from redbolt._engine.drivers import Sender
from redbolt._profile.layout import companion
from redbolt._redis.packing import pack_arguments
from redbolt._transaction.commands import Reply, commit_words
from redbolt._transaction.turns import Member, Turns
from redbolt.errors import LockError
from redbolt.lease import Lease

if TYPE_CHECKING:
    from redbolt._lock.backend import LockBackend

__all__ = ["Group", "Section"]

_MOST_FORMS: Final = 256
_NO_WRITES: Final[dict[bytes, bytes | None]] = {}  # never changed
_NO_COMMANDS: Final[list[tuple[bytes, ...]]] = []


class Section(Member):
    """One transaction, as its session sees it.

    Attributes:
        writes: the new values of keys; None to delete a key.
        commands: the commands to run, in their order with the writes; empty if there are only writes.
        read: the keys that it has read.
        done: whether its outcome is known.
        cancelled: whether its caller does not wait for the outcome any more.
        error: why nothing of it was written.
        results: the replies to its commands.
    """

    # Most of these never change, and an object of this kind is made for each transaction.
    writes = _NO_WRITES
    commands = _NO_COMMANDS
    read: frozenset[bytes] = frozenset()
    done = False
    cancelled = False
    error: LockError | None = None
    results: Sequence[Reply] = ()
    _wake_event: Any = None

    def wake(self) -> None:
        """Have it check whether something has changed."""
        wake_event = self._wake_event
        if wake_event is not None:
            wake_event.wake()

    def prepare_to_wait(self, engine: Sender) -> Any:
        """The wake event that `wake` sets. What is waited for has to be checked after this call."""
        if self._wake_event is None:
            self._wake_event = engine.wake_event()
        return self._wake_event


class Group(Turns):
    """The transactions of this process on one lock."""

    __slots__ = ("_forms", "_receipt", "released_ns", "releases")

    def reset(self) -> None:
        """Forget all transactions, as in a forked child: they belong to its parent."""
        super().reset()
        self.releases = 0  # how often a session has ended, which releases the lock
        self.released_ns = 0  # when the last one has ended
        self._receipt = b""
        self._forms: dict[bytes, bytes] = {}  # by key: the packed commit that writes only this one

    def receipt(self, backend: LockBackend) -> bytes:
        """The key under which the server keeps the outcome of the last commit of this group."""
        if not self._receipt:
            client = process.client_id(backend.engine.nodes)
            name = b":%b%x" % (client[-12:], process.number())
            self._receipt = companion("redbolt_commit", backend.key) + name
        return self._receipt

    def commit_arguments(
        self,
        backend: LockBackend,
        lease: Lease,
        data: Mapping[bytes, bytes | None],
        writes: Mapping[bytes, bytes | None],
    ) -> tuple[bytes, ...]:
        """The arguments of a first commit, which also releases the lock."""
        token = lease.value
        if len(writes) == 1:  # most transactions change one string, and packing takes its time
            for key, value in writes.items():
                if value is not None and data.get(key) is not None:
                    form = self._forms.get(key) or self._form(backend, key)
                    return token, b"3", form % (len(token), token, len(value), value)
        head = [token, b"1", b"1", backend.spec.channel]
        words = commit_words(self.receipt(backend), data, writes, head)
        return token, b"%d" % (2 + len(writes)), pack_arguments(words)

    def _form(self, backend: LockBackend, key: bytes) -> bytes:
        """The packed arguments of a commit that sets a known string, without the token and the value."""
        names = pack_arguments([self.receipt(backend), key])[4:]
        rest = pack_arguments([b"1", b"1", backend.spec.channel, b"1", b"0"])[4:]
        count = (9).to_bytes(4, "little")
        any_word = b"$%d\r\n%b\r\n"
        form = count + names.replace(b"%", b"%%") + any_word + rest.replace(b"%", b"%%") + any_word
        if len(self._forms) >= _MOST_FORMS:
            self._forms.clear()
        self._forms[key] = form
        return form
