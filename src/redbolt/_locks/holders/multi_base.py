"""The base of the multi-locks: checks their members, and fixes the order in which they are acquired."""

from collections.abc import Iterable, Sequence
from typing import Any, Final, Protocol, cast

from redbolt._base.arguments import Seconds, check_bool, seconds
from redbolt._base.signatures import constructor_of
from redbolt._locks.holders.multi import WaitLimits
from redbolt._locks.holders.release_errors import report_release_error
from redbolt.errors import LockError, LockTimeout, quoted

__all__ = ["MultiLockBase", "resolve_wait_limits"]


class _WaitDefaults(Protocol):
    """Any lock that has default ``blocking`` and ``blocking_timeout`` settings."""

    @property
    def blocking(self) -> bool: ...
    @property
    def blocking_timeout(self) -> float | None: ...


class _Member(Protocol):
    """The methods that a multi-lock needs of its locks, on any backend."""

    @property
    def blocking(self) -> bool: ...
    @property
    def held(self) -> bool: ...
    def left(self) -> float: ...


class _DefaultTrue(int):
    """A sentinel default that prints as True in signatures, but can be told apart from an explicit True."""

    def __repr__(self) -> str:
        return "True"


_INHERIT_FROM_MEMBERS: Final = cast(bool, _DefaultTrue(1))


class MultiLockBase[L: _Member]:
    """Several locks that are acquired and released together.

    Attributes:
        locks: the locks, in the order in which they are acquired.
        blocking_timeout: as for `redbolt.Lock`, for all of them together.

    Raises:
        ValueError, TypeError: no lock was given, a lock is from another module, or a lock was given twice.
    """

    __slots__ = ("__weakref__", "_own_blocking", "blocking_timeout", "locks")

    _member_type: type[L]
    _own_blocking: bool | None  # None if the user has not set `blocking`

    @constructor_of("MultiLock")
    def __init__(
        self,
        *locks: L | Iterable[L],
        blocking: bool = _INHERIT_FROM_MEMBERS,
        blocking_timeout: Seconds | None = None,
    ) -> None:
        self._arrange_locks(locks)
        if blocking is _INHERIT_FROM_MEMBERS:
            self._own_blocking = None
        else:
            self._own_blocking = True if blocking is True else check_bool(blocking, "blocking")
        self.blocking_timeout = (
            None if blocking_timeout is None else _check_blocking_timeout(blocking_timeout)
        )

    def _arrange_locks(self, locks: Sequence[L | Iterable[L]]) -> None:
        """Validate the constructor's locks, and store them in the order in which they will be acquired."""
        members: list[L] = []
        for argument in locks:
            members += (
                argument
                if isinstance(argument, Iterable) and not isinstance(argument, (str, bytes))
                else [argument]
            )

        if not members:
            raise ValueError("a MultiLock needs at least one lock")
        for lock in members:
            if isinstance(lock, (str, bytes)):  # do not show the string: a URL may contain a password
                raise TypeError(
                    "each member must be a lock object, not a string: to lock by name, use"
                    ' connect(url).multi_lock("a", "b")'
                )
            if not isinstance(lock, self._member_type):
                raise TypeError(
                    f"each member must be a lock from the same module as this MultiLock, not {lock!r}"
                )

        by_id = dict(zip(map(self._lock_id, members), members, strict=True))
        if len(by_id) < len(members):
            raise ValueError("a MultiLock was given the same lock twice, and would wait for itself")

        self.locks = tuple(map(by_id.__getitem__, sorted(by_id)))

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of {', '.join(map(repr, self.locks))}>"

    @staticmethod
    def _lock_id(lock: Any) -> tuple[Any, ...]:
        """Return a key that identifies a lock by its servers and name, and sorts the same in
        all processes.
        """
        raise NotImplementedError

    @property
    def blocking(self) -> bool:
        """Whether `acquire` waits for each of the locks. You can assign to it."""
        if self._own_blocking is not None:
            return self._own_blocking
        return self.blocking_timeout is not None or all(lock.blocking for lock in self.locks)

    @blocking.setter
    def blocking(self, blocking: bool) -> None:
        self._own_blocking = blocking

    @blocking.deleter
    def blocking(self) -> None:  # `unittest.mock.patch` deletes an attribute before it restores it
        del self._own_blocking

    @property
    def held(self) -> bool:
        """Whether the caller holds all of the locks, according to the local clock. No server is asked."""
        return False not in [lock.held for lock in self.locks]  # ask each one, so that it reports its loss

    def left(self) -> float:
        """Return the shortest remaining validity of the locks in seconds, according to the local clock.
        Return 0.0 if any lock is not held.
        """
        return min(float(lock.left()) for lock in self.locks)

    def _not_acquired_error(
        self,
        keys: list[bytes],
        refusal: tuple[bytes, LockError] | None = None,
        error_type: type[LockTimeout] = LockTimeout,
    ) -> LockTimeout:
        """Return the error for a ``with`` statement that could not acquire the locks with these keys.

        ``refusal`` has the key of the lock that could not be acquired, and the error that says why.
        """
        failure = f"the locks {', '.join(map(quoted, keys))} were not acquired together before the timeout"
        if refusal is None:
            return error_type(failure, keys[0])
        key, reason = refusal
        return error_type(f"{failure}; {reason}", key)

    def _report_release_error(self, release_error: LockError, error: BaseException | None) -> None:
        """Raise a release error, or add it as a note to ``error`` if the ``with`` body raised
        an exception.
        """
        report_release_error(release_error, error)

    def _wait_limits(self, blocking: bool | None, timeout: Seconds | None) -> WaitLimits:
        """Check the arguments of one acquire. An overall timeout implies waiting for each lock."""
        blocking = self._own_blocking if blocking is None else check_bool(blocking, "blocking")
        limit: Any = self.blocking_timeout if timeout is None else _check_blocking_timeout(timeout)
        # A value that was assigned to `blocking_timeout` after construction has not been validated yet.
        if limit is not None and not isinstance(limit, (float, int)):
            limit = _check_blocking_timeout(limit)
        return True if blocking is None and limit is not None else blocking, limit


def resolve_wait_limits(
    lock: _WaitDefaults, blocking: bool | None, timeout: Seconds | None
) -> tuple[bool, float | None]:
    """Check the arguments of one acquire. Omitted arguments default to the lock's settings."""
    blocking = lock.blocking if blocking is None else check_bool(blocking, "blocking")
    return blocking, lock.blocking_timeout if timeout is None else _check_blocking_timeout(timeout)


def _check_blocking_timeout(timeout: Seconds) -> float:
    return seconds(timeout, "blocking_timeout", zero=True)
