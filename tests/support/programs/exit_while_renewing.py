"""A program that ends, in one of several ways, while it holds renewed locks."""

from __future__ import annotations

import gc
import os
import signal
import sys
import threading
import time
from typing import Any

from redbolt import Lock
from tests.support.clients import SLACK, eventually
from tests.support.programs import main
from tests.support.programs.lock_factories import lock_on

held: list[Any] = []
renewals: list[Any] = []


class ReferenceCycle:
    """An object that refers to itself, so it lives until the interpreter ends."""

    def __init__(self, lock: Lock) -> None:
        self.lock = lock
        self.me = self


def make_lock(urls: list[str], engine_kind: str, name: str, **options: Any) -> Lock:
    """Make a lock that is renewed every half second."""
    return lock_on(urls, engine_kind, name, 1.5 * SLACK, renew=True, node_timeout=0.2 * SLACK, **options)


def take(lock: Lock) -> Lock:
    """Acquire the lock, and record its renewal in `renewals`."""
    assert lock.acquire()
    assert lock.lease is not None
    renewals.append(lock.lease.renewal)
    return lock


def report_loss(*arguments: object) -> None:
    """The ``on_lost`` callback. No lock is lost here, so a call is an error."""
    print("on_lost was called", *arguments, file=sys.stderr)


def hold(urls: list[str], engine_kind: str, holding: str) -> None:
    """Hold a lock in the way that ``holding`` names."""
    name = holding.replace(" ", "-")
    if holding == "in a global":
        held.append(take(make_lock(urls, engine_kind, name)))
    elif holding == "by a thread":
        taken = threading.Event()

        def run() -> None:
            own_lock = take(make_lock(urls, engine_kind, name))
            taken.set()
            threading.Event().wait()
            own_lock.release()

        threading.Thread(target=run, daemon=True).start()
        assert taken.wait(10 * SLACK)
    elif holding == "in a cycle":
        ReferenceCycle(take(make_lock(urls, engine_kind, name)))
    elif holding == "with on_lost":
        held.append(take(make_lock(urls, engine_kind, name, on_lost=report_loss)))
    elif holding == "while a thread waits for it":
        held.append(take(make_lock(urls, engine_kind, name)))
        waiting = make_lock(urls, engine_kind, name, sleep=60)
        threading.Thread(target=waiting.acquire, daemon=True).start()
        eventually(lambda: waiting._wait_queue.waiters)
    elif holding == "while a thread waits for its loss":
        lock = take(make_lock(urls, engine_kind, name))
        held.append(lock)
        threading.Thread(target=lock.lost.wait, daemon=True).start()
    else:
        raise ValueError(holding)


def end(urls: list[str], engine_kind: str, holdings: list[str], how: str, busy: bool) -> None:
    """Hold locks, then end. With ``busy``, renewals are in progress that no node replies to."""
    gc.disable()  # the cycle must still exist at the end
    for holding in holdings:
        hold(urls, engine_kind, holding)
    eventually(lambda: all(renewal.renewed for renewal in renewals))
    print("held", flush=True)
    sys.stdin.readline()
    if busy:
        eventually(lambda: any(renewal.busy or renewal.failed for renewal in renewals))
    print("ending", flush=True)
    if how == "by sys.exit":
        sys.exit(3)
    elif how == "by an exception":
        raise KeyError("the program itself")
    elif how == "by os._exit":
        os._exit(4)
    elif how == "by SIGTERM":
        os.kill(os.getpid(), signal.SIGTERM)
        time.sleep(60)


if __name__ == "__main__":
    main(globals())
