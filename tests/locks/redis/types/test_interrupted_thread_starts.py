"""A signal handler may raise while redbolt starts a thread, as Celery's soft time limit does."""

import threading

import pytest

from redbolt._base.background import BackgroundThread, ForegroundThread

START_FUNCTION_NAME = (
    "_start_joinable_thread" if hasattr(threading, "_start_joinable_thread") else "_start_new_thread"
)


class SoftTimeLimit(Exception):
    pass


@pytest.mark.every_case
@pytest.mark.parametrize("kind", [BackgroundThread, ForegroundThread])
@pytest.mark.parametrize("first", ["the caller", "the new thread"])
def test_interrupt_during_thread_start_raises_only_in_the_caller(kind, first, monkeypatch):
    start = getattr(threading, START_FUNCTION_NAME)
    may_begin, has_ended = threading.Event(), threading.Event()
    errors = []

    def interrupted_start(bootstrap, *arguments, **options):
        def run():
            may_begin.wait()
            try:
                bootstrap()
            except BaseException as error:
                errors.append(error)
            has_ended.set()

        start(run, *arguments, **options)
        if first == "the new thread":
            may_begin.set()
            assert has_ended.wait(30)
        raise SoftTimeLimit

    with monkeypatch.context() as patch, pytest.raises(SoftTimeLimit):
        patch.setattr(threading, START_FUNCTION_NAME, interrupted_start)
        kind(lambda: None, "redbolt-test").start()
    may_begin.set()

    assert has_ended.wait(30)
    assert errors == []
