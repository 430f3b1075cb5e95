"""Makes a fork and the interpreter's exit wait while another thread builds an SSL context.

OpenSSL holds global locks meanwhile, for up to a tenth of a second. A child would inherit them, and at exit
OpenSSL would free what the thread uses. Nothing waits for the network: ``wrap_socket`` detaches the plain
socket before the handshake.
"""

from __future__ import annotations

import time
import weakref
from collections.abc import Callable
from functools import partial
from threading import get_native_id
from typing import Any, Final

from redbolt._base import process
from redbolt._base.halt_threads import final_hooks, sleep_briefly
from redbolt._base.system import register_at_fork

__all__ = ["pause_tls_setup", "with_guarded_setup"]

_TIMEOUT_S: Final = 1.0
_builders: dict[Any, int] = {}  # the plain sockets that are being wrapped, and their threads
_pausers: set[int] = set()  # the threads that fork or exit
_waiters: set[int] = set()  # the threads that wait for those, to begin a context


def with_guarded_setup(connection: Any) -> Any:
    """Guard each SSL context that a redis-py connection builds. Return the connection."""
    if hasattr(type(connection), "_wrap_socket_with_ssl"):
        connection._wrap_socket_with_ssl = partial(_wrap, weakref.ref(connection))
    return connection


def _wrap(reference: weakref.ref[Any], sock: Any) -> Any:
    connection: Any = reference()
    thread = _builders[sock] = get_native_id()  # before the check, so that a pause cannot miss this thread
    try:
        _wait_for_pausers(sock, thread)
        return type(connection)._wrap_socket_with_ssl(connection, sock)
    finally:
        _builders.pop(sock, None)


def _wait_for_pausers(sock: Any, thread: int) -> None:
    try:
        while _pausers - {thread}:
            _waiters.add(thread)
            del _builders[sock]
            sleep_briefly()
            _builders[sock] = thread
    finally:
        _waiters.discard(thread)


def pause_tls_setup() -> None:
    """Let no other thread begin a context, and wait for those that have begun one."""
    if (thread := get_native_id()) in _pausers:
        return
    _wait_while(lambda: _waiters - {thread})  # they go first, or overlapping forks would starve them
    _pausers.add(thread)
    _wait_while(lambda: _is_another_thread_building(thread))


def _is_another_thread_building(thread: int) -> bool:
    return any(builder != thread and sock.fileno() >= 0 for sock, builder in _builders.copy().items())


def _wait_while(condition: Callable[[], object]) -> None:
    end = time.monotonic() + _TIMEOUT_S
    while condition() and time.monotonic() < end:
        sleep_briefly()


final_hooks.append(pause_tls_setup)
register_at_fork(before=pause_tls_setup, after_in_parent=lambda: _pausers.discard(get_native_id()))
process.on_fork(_pausers.clear)
process.on_fork(_waiters.clear)
process.on_fork(_builders.clear)
