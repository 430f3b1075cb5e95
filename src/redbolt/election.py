"""One leader among many processes."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterable
from types import TracebackType
from typing import Any, Final, Self

from redbolt._base.arguments import Seconds
from redbolt._base.durations import duration
from redbolt._jobs.leader import GRACE, LeaderBase
from redbolt.errors import LockError, quoted
from redbolt.lease import Lease
from redbolt.node import NodeLike

__all__ = ["Leader", "leader"]

_log = logging.getLogger("redbolt")
_TURN: Final = 2.0  # seconds for which a candidate waits before it checks whether it was closed
_PAUSE: Final = 1.0  # seconds after a fault


class Leader(LeaderBase):
    """A candidate for the lead among all processes that use the same name; see `leader`."""

    def __init__(
        self,
        client: NodeLike | Iterable[NodeLike],
        name: str | bytes,
        on_change: Callable[[bool], object] | None = None,
        **options: Any,
    ) -> None:
        self._on_lost = options.get("on_lost")
        super().__init__(client, name, on_change, {**options, "on_lost": self._lost})
        self._changed = threading.Event()  # the lease was lost, or this object was closed
        self._leading = threading.Condition()
        self._closed = False
        self._holds = False  # the lock, until it is given back
        self._watcher: threading.Thread | None = None
        self._reported = False  # the watcher has reported the end of this lead, and the work has stopped
        self._thread = threading.Thread(target=self._work, name=f"redbolt leader {name!r}", daemon=True)
        self._thread.start()

    def wait(self, timeout: Seconds | None = None) -> bool:
        """Wait until this process leads. Returns whether it does.

        Args:
            timeout: the longest waiting time in seconds. None (the default): no limit.
        """
        limit = None if timeout is None else duration(timeout, "timeout", zero=True)
        if self._thread.is_alive():  # it does not exist in a child process
            with self._leading:
                self._leading.wait_for(lambda: self.leads or self._closed, limit)
        return self.leads

    def close(self) -> None:
        """Give up the lead, and do not try again. Another process leads at once."""
        self._closed = True
        self._changed.set()
        with self._leading:
            self._leading.notify_all()
        if self._holds and threading.current_thread() not in (self._thread, self._watcher):
            self._thread.join()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()

    # ---- in the thread ----

    def _lost(self, lease: Lease, reason: str) -> None:
        _log.warning("the lead %s was lost: %s", quoted(lease.key), reason)
        self._changed.set()
        if self._on_lost is not None:
            self._on_lost(lease, reason)

    def _work(self) -> None:
        while not self._closed:
            try:
                if not self._stand():
                    continue
            except LockError as error:
                _log.warning("cannot stand for the lead: %s", error)
                self._changed.clear()  # of the lead before
                if not self._closed:
                    self._changed.wait(_PAUSE)
                continue
            self._holds = True
            self._lead()
            self._holds = False

    def _stand(self) -> bool:
        """Wait for the lead for a while. Pauses of polling may be longer than that, and `close` ends them."""
        if self.lock.acquire(blocking_timeout=_TURN):
            return True
        if not self._backend.has_leases:
            return False
        retry, tries = self.lock.retry, 0
        while self.lock.waiting == "polling":
            tries += 1
            self._changed.clear()
            if self._closed or self._changed.wait(retry.pause(tries)):
                break
            if self.lock.acquire(blocking=False):
                return True
        return False

    def _lead(self) -> None:
        """Lead until the lock is lost, or until this object is closed."""
        self._changed.clear()
        if not self._closed:
            self._reported = False
            returned = threading.Event()
            self._watcher = threading.Thread(
                target=self._watch, args=(returned,), name=f"{self._thread.name} watcher", daemon=True
            )
            with self._leading:  # the watcher must not find the lease missing
                self._watcher.start()
                self._lease = self._state.lease
            self._notify(True)
            returned.set()
            self._watcher.join()
            if not self._reported:
                self._notify(False)
        try:
            self.lock.release()
        except LockError as error:
            _log.debug("the lead was not given back: %s", error)

    def _watch(self, returned: threading.Event) -> None:
        """Wait for the end of the lead, and report it if ``on_change(True)`` has not returned."""
        returned.wait(GRACE)
        with self._leading:
            self._leading.notify_all()
        while not self._closed and self.leads:
            self._changed.wait()
            self._changed.clear()
        self._lease = None
        if not returned.is_set():
            self._notify(False)
            self._reported = returned.wait(GRACE)

    def _notify(self, leads: bool) -> None:
        if self._on_change is None:
            return
        try:
            self._on_change(leads)
        except BaseException:  # sys.exit() would end only this thread
            _log.exception("on_change of %r has failed", self)


def leader(
    client: NodeLike | Iterable[NodeLike],
    name: str | bytes,
    on_change: Callable[[bool], object] | None = None,
    **options: Any,
) -> Leader:
    """Stand for the lead among all processes that use the same name. One of them leads at a time.

        with redbolt.leader("redis://localhost:6379", "worker") as me:
            while me.wait():
                ...  # a short step of the leader's work

    A thread waits for the lead, and again after it was lost. If the leader dies, another process leads after
    30 seconds at most.

    Args:
        client: the server, as for `redbolt.Lock`; several of them decide by a quorum.
        name: what is led.
        on_change: called as ``on_change(True)`` when this process begins to lead, and as ``on_change(False)``
            when it has stopped, before another one can lead if it was closed. In a thread of its own.
            If ``on_change(True)`` is still running then, ``on_change(False)`` is called in a second thread.
        options: further arguments of the lock, such as ``prefix`` or ``timeout`` with ``renew=True`` for
            another length of the lease.

    Returns:
        A `Leader`; close it at the end, or use it in a ``with`` statement.

    Raises:
        ValueError, TypeError: an argument cannot work.
    """
    return Leader(client, name, on_change, **options)
