"""Runs each call that may hang in its own thread, so that the caller can enforce a deadline."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future

from redbolt._base.background import start_helper_thread

__all__ = ["call_in_thread", "dispose_later"]


def call_in_thread[T](call: Callable[[], T]) -> Future[T]:
    """Make a call in the background. Raises `RuntimeError` if no thread can be started."""
    future: Future[T] = Future()

    def work() -> None:
        try:
            future.set_result(call())
        except BaseException as error:
            future.set_exception(error)

    start_helper_thread(work, "redbolt sql")
    return future


def dispose_later[T](future: Future[T], dispose: Callable[[T], object]) -> None:
    """Call ``dispose`` on the future's result once it is available."""
    future.add_done_callback(lambda done: done.exception() or dispose(done.result()))
