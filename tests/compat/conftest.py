"""Fixtures for the compat classes and `redbolt.compat.install`."""

import threading
from contextlib import closing

import pytest

from redbolt.compat.redis_py._release_watch import ReleaseWatch
from redbolt.local import LocalCluster
from tests.compat.harness import MODES, Harness
from tests.support.crowds import (  # noqa: F401
    after_rush,
    callers,
    client,
    contenders,
    crowd_backoffs,
    crowded,
    stretched_limits,
)


@pytest.fixture(params=MODES)
def mode(request):
    return request.param


@pytest.fixture
def library():
    return "redis"


@pytest.fixture
def harness(api, mode, library, engine_kind, monkeypatch):
    """A harness for each combination of API (threads or tasks), mode and engine."""
    monkeypatch.setenv("REDBOLT_ENGINE", engine_kind)
    with closing(Harness(api, mode, library)) as harness:
        yield harness


@pytest.fixture
def watches(monkeypatch):
    """The `ReleaseWatch` of each acquire that is waiting, in order of arrival."""
    found = []
    place_in_line = ReleaseWatch._place_in_line
    close = ReleaseWatch.close

    def add(watch, *arguments):
        with mutex:
            place = place_in_line(watch, *arguments)
            if watch not in found:
                found.append(watch)
        return place

    def remove(watch):
        close(watch)
        found.remove(watch)

    mutex = threading.Lock()
    monkeypatch.setattr(ReleaseWatch, "_place_in_line", add)
    monkeypatch.setattr(ReleaseWatch, "close", remove)
    return found


@pytest.fixture
def is_listening(watches):
    """A function that tells whether ``count`` acquires wait, and the first of them tracks its key."""
    return lambda count=1: len(watches) == count and watches[0]._is_tracked


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(replicas=0) as servers:
        yield servers
