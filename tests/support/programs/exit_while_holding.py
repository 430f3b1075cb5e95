"""A program that holds a lock in a global variable, and ends in one of several ways."""

from __future__ import annotations

import atexit
import sys
import threading
import time
from collections.abc import Callable
from typing import Any

from tests.support.programs import main

held: Any = None


def end(urls: list[str], engine_kind: str, how: str) -> None:
    """Hold a lock, then end as ``how`` says."""
    global held
    if how == "by an atexit handler older than the library":
        assert "redbolt" not in sys.modules
        atexit.register(lambda: held.release())
    import redbolt

    def lock(name: str, sleep: float = 0.1) -> redbolt.Lock:
        if len(urls) == 1:
            return redbolt.Lock(urls[0], name, 30, sleep, engine=engine_kind)
        return redbolt.RedLock(urls, name, 30, sleep, engine=engine_kind)

    held = lock("name")
    assert held.acquire()
    print("held", flush=True)
    sys.stdin.readline()
    finish(lock, how)


def finish(lock: Callable[..., Any], how: str) -> None:
    """Perform the program's last action, as ``how`` selects. ``lock`` creates a lock from a name."""
    import redbolt

    if how == "by an atexit handler":
        atexit.register(held.release)
    elif how == "by sys.exit":
        sys.exit(3)
    elif how == "by sys.exit in a thread":
        thread = threading.Thread(target=sys.exit)
        thread.start()
        thread.join()
    elif how == "by an exception":
        raise KeyError("the program itself")
    elif how == "after close":
        redbolt.close()
    elif how.startswith("with a delete that nobody waits for"):
        if how.endswith("on new connections"):
            redbolt.close()
        held._lock_engine.undo(held.lease.key, held.lease.token)
    elif how == "after an extend without an answer":
        try:
            held.extend(1)
        except redbolt.NodesUnavailable:
            pass
    elif how.startswith("while daemon threads"):
        start_daemons(lock, how)


def start_daemons(lock: Callable[..., Any], how: str) -> None:
    """Start threads that wait for the held lock, or that keep taking other locks."""

    def work(name: str) -> None:
        while True:
            with lock(name):
                pass

    for i in range(3):
        if how == "while daemon threads wait":
            threading.Thread(target=lock("name", 0.001 * i).acquire, daemon=True).start()
        elif how == "while daemon threads take locks":
            threading.Thread(target=work, args=(f"name {i}",), daemon=True).start()
    time.sleep(0.05)


if __name__ == "__main__":
    main(globals())
