"""Programs whose threads are greenlets because gevent or eventlet has patched them."""

from __future__ import annotations

import importlib.util
import json
import os
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any
from urllib.request import urlopen

import pytest

from redbolt._base import process as _process
from redbolt.local import LocalCluster, LocalNode, LocalNodes, LocalSentinels
from tests.locks.zookeeper.conftest import zookeepers  # noqa: F401
from tests.support.clients import SLACK, raw
from tests.support.databases import mariadb, postgresql  # noqa: F401
from tests.support.deployments import LOCK_TYPES
from tests.support.processes import needs_epoll
from tests.support.programs import finish, program
from tests.support.programs.greenlets import (
    PATCH_AFTER_IMPORT,
    PATCH_AFTER_LOCKS,
    PATCH_FIRST,
    REAL_THREADS,
    patch_first_flags,
)
from tests.support.timing_checks import timing_check

LIBRARIES = ("gevent", pytest.param("eventlet", marks=needs_epoll))
PATCH_TIMES = (PATCH_FIRST, PATCH_AFTER_IMPORT, PATCH_AFTER_LOCKS)

each_library = pytest.mark.parametrize("library", LIBRARIES)
each_mode = pytest.mark.parametrize("library", [*LIBRARIES, *REAL_THREADS])
with_real_threads = pytest.mark.parametrize("library", REAL_THREADS)
each_patch_time = pytest.mark.parametrize("when", PATCH_TIMES)


def require(*packages: str) -> None:
    """Skip the test if one of these packages is missing; in CI, fail it."""
    names = [package.partition("-")[0] for package in packages]  # a mode begins with its library
    missing = [name for name in names if importlib.util.find_spec(name) is None]
    if missing and os.environ.get("CI"):
        pytest.fail(f"not installed: {', '.join(missing)}")
    if missing:
        pytest.skip(f"not installed: {', '.join(missing)} (see the group `test` in pyproject.toml)")


@pytest.fixture(autouse=True)
def _no_guard_zones_on_the_stack(monkeypatch):
    """Move AddressSanitizer's stack guard zones to the heap, since greenlet copies the C stack."""
    monkeypatch.setenv("ASAN_OPTIONS", "detect_stack_use_after_return=1", prepend=":")


def run_scenario(scenario: str, library: str, when: str, may_lose: str = "", **arguments: Any) -> Any:
    """The result of a scenario of `tests.support.programs.greenlets`."""
    require(library)
    flags = patch_first_flags(library) if when == PATCH_FIRST else ()
    with program("greenlets", scenario, flags, library=library, when=when, **arguments) as process:
        return json.loads(finish(process, may_lose=may_lose))


def three_urls(nodes: LocalNodes) -> list[str]:
    return [node.url for node in nodes][:3]


@pytest.mark.slow
@each_library
@each_patch_time
def test_thread_local_is_per_greenlet_regardless_of_patch_time(library: str, when: str) -> None:
    facts = run_scenario("thread_locals", library, when)
    assert facts == dict.fromkeys(facts, True)


def test_thread_local_value_is_per_thread_and_freed_when_the_thread_ends() -> None:
    class Value:
        def __del__(self) -> None:
            ended.append(id(self))

    ended: list[int] = []
    seen: list[int] = []
    local = _process.ThreadLocal(Value)
    mine = local.get()

    def read_twice() -> None:
        seen.extend([id(local.get()), id(local.get())])

    for _ in range(2):
        thread = threading.Thread(target=read_twice)
        thread.start()
        thread.join()
    assert seen[0] == seen[1] != id(mine)
    assert ended == [seen[0], seen[2]]
    assert local.get() is mine
    assert _process.patched_by() == ""


@pytest.mark.slow
@each_library
@each_patch_time
def test_the_pure_engine_is_chosen_for_greenlets_and_the_native_one_refused(library: str, when: str) -> None:
    result = run_scenario("engine_choice", library, when)
    reason = (
        f"{library} has patched threads, and a greenlet that waits in the native engine blocks all others"
    )
    assert result.pop("before") == ("native" if when == PATCH_AFTER_LOCKS else "pure")
    for choice in ("default", "older lock", "new lock"):
        assert result.pop(choice) == f"pure ({reason})"
    assert set(result) == {"engine()", "engine=", "REDBOLT_ENGINE"}
    for mode, text in result.items():
        source = "REDBOLT_ENGINE" if mode == "REDBOLT_ENGINE" else "engine="
        assert text.startswith(f"the native engine is forced by {source}, but {reason}")
        assert "remove that setting, or force the engine 'pure'" in text


@pytest.mark.slow
@each_library
@each_patch_time
def test_greenlet_waiting_for_a_lock_does_not_block_other_greenlets(
    library: str, when: str, valkeys: LocalNodes
) -> None:
    result = run_scenario("waits", library, when, urls=three_urls(valkeys), forced=None)
    assert len(result) == 4 * len(LOCK_TYPES)
    assert set(result.values()) == {"held waits ran ran ran ran ran released held"}


@pytest.mark.timing
@pytest.mark.slow
@each_library
@each_patch_time
def test_greenlets_keep_renewed_locks_and_are_notified_of_a_loss(
    library: str, when: str, valkeys: LocalNodes
) -> None:
    contender_acquired, notified, held, calls = False, True, False, 1
    result = run_scenario("losses", library, when, may_lose="plain|reentrant|many", urls=three_urls(valkeys))
    assert result == {lock_type: [contender_acquired, notified, held, calls] for lock_type in LOCK_TYPES}


@pytest.mark.timing
@pytest.mark.slow
@each_library
def test_releasing_a_lock_acquired_before_patching_does_not_block_greenlets(
    library: str, valkeys: LocalNodes
) -> None:
    require(library)
    with program("greenlets", "releases", library=library, urls=three_urls(valkeys)) as process:
        others_ran = json.loads(finish(process))
        with timing_check():
            assert others_ran == dict.fromkeys(LOCK_TYPES, True)


@pytest.mark.slow
@each_library
@each_patch_time
def test_a_greenlet_that_stops_waiting_leaves_the_queue(library: str, when: str, valkeys: LocalNodes) -> None:
    waiters, free, again = 0, True, True
    result = run_scenario("aborted_waits", library, when, urls=three_urls(valkeys))
    assert result == {lock_type: [["timeout"] * 3, waiters, free, again] for lock_type in LOCK_TYPES}


@pytest.mark.slow
@pytest.mark.gate
@pytest.mark.skipif(sys.platform != "linux", reason="counting native threads needs Linux's /proc")
@each_mode
@pytest.mark.parametrize(
    "mode", ["patched first", "patched later", "reconnects", "dials", "postgresql", "mariadb"]
)
def test_lease_is_renewed_while_all_greenlets_are_blocked(library, mode, valkey, request):
    url = request.getfixturevalue(mode).url if mode in ("postgresql", "mariadb") else valkey.url
    url = url.replace("127.0.0.1", "localhost") if mode == "reconnects" else url
    when = PATCH_AFTER_IMPORT if mode == "patched later" else PATCH_FIRST
    is_kept, new_threads = run_scenario(
        "blocked_hub",
        library,
        when,
        url=url,
        disconnects=mode in ("reconnects", "dials"),
        custom_connect=mode == "dials",
    )
    assert is_kept
    assert new_threads <= 2  # the watchdog, and gevent's thread for name resolution


@pytest.mark.slow
@each_mode
def test_blocked_greenlet_hub_does_not_cause_connect_timeouts(library, valkey):
    assert run_scenario("connects_late", library, PATCH_FIRST, url=valkey.url) == [True] * 10


@pytest.mark.slow
@pytest.mark.gate
@with_real_threads
def test_installed_locks_take_turns_if_threads_are_not_patched(library, valkey):
    assert run_scenario("takes_turns", library, PATCH_FIRST, url=valkey.url) == [1, 1, 1]


@pytest.mark.slow
def test_pure_engine_yields_to_other_greenlets_if_only_threads_are_not_patched(proxy):
    proxy.delay(down=0.1)
    assert run_scenario("yields_in_requests", "gevent-real-threads-pure", PATCH_FIRST, url=proxy.url)


@pytest.mark.slow
def test_short_threads_leave_no_hubs_if_only_threads_are_not_patched(proxy):
    proxy.delay(down=0.005)
    assert run_scenario("locks_in_short_threads", "gevent-real-threads-pure", PATCH_FIRST, url=proxy.url) < 10


@pytest.mark.slow
@with_real_threads
@pytest.mark.parametrize("backend", ["valkey", "postgresql"])
def test_only_a_waiting_greenlet_warns_that_threads_are_not_patched(library, backend, request):
    url = request.getfixturevalue(backend).url
    assert run_scenario("warns_of_waits", library, PATCH_FIRST, url=url) == [0, 0, 0, 1, 1]


@pytest.mark.slow
@pytest.mark.gate
@with_real_threads
def test_sentinel_and_cluster_leak_no_descriptors_if_threads_are_not_patched(library):
    with LocalSentinels(1, 1, down_after=20) as group, LocalCluster() as cluster:
        growth = run_scenario("reopens", library, PATCH_FIRST, urls=[group.url, cluster.url])
    assert growth < 20  # a few more threads may have been needed at once; a leak grows in each of 20 rounds


@pytest.mark.slow
@pytest.mark.gate
def test_zookeeper_warns_about_greenlets(request):
    [message] = run_scenario("warns", "gevent", PATCH_FIRST, url=request.getfixturevalue("zookeepers").url)
    assert "the heartbeats to ZooKeeper are sent by a greenlet" in message


@pytest.mark.slow
def test_celery_worker_keeps_its_lock_during_a_query_that_lasts_three_leases(valkey, request):
    command = ["celery", "-A", "tests.support.programs.jobs:celery", "worker", "-P", "gevent", "-l", "error"]
    database = request.getfixturevalue("postgresql").url
    with (
        server(valkey.url, *command, stdout=subprocess.DEVNULL),
        program("jobs", "ask_for_query", environment={"LOCKS": valkey.url}, database=database) as client,
    ):
        assert json.loads(finish(client, 120)) is True


@pytest.mark.slow
@each_library
def test_local_servers_start_under_greenlets_without_warnings(library: str) -> None:
    assert run_scenario("servers", library, PATCH_FIRST) is True


@pytest.mark.slow
@each_patch_time
def test_real_threads_and_greenlets_exclude_one_another(when: str, valkeys: LocalNodes) -> None:
    assert run_scenario("contention", "gevent", when, urls=three_urls(valkeys)) == dict.fromkeys(
        LOCK_TYPES, 45
    )


@pytest.mark.slow
def test_asyncio_cluster_and_compatible_locks_survive_a_later_patch(valkey: LocalNode) -> None:
    require("gevent")
    with (
        LocalCluster() as cluster,
        program(
            "greenlets", "created_before_patch", library="gevent", url=valkey.url, cluster_url=cluster.url
        ) as process,
    ):
        assert json.loads(finish(process)) == [True] * 6


@pytest.mark.slow
@needs_epoll
def test_locks_in_native_threads_raise_under_eventlet(valkeys: LocalNodes) -> None:
    result = run_scenario("refused", "eventlet", PATCH_FIRST, urls=three_urls(valkeys), forced=None)
    text = (
        "eventlet has patched threads, so locks do not work in native threads (eventlet.tpool): use the lock"
        " in a green thread"
    )
    assert result == dict.fromkeys(LOCK_TYPES, f"RuntimeError: {text}")


@pytest.mark.slow
@each_library
def test_patching_after_the_pure_engine_was_used_is_refused(library: str, valkeys: LocalNodes) -> None:
    result = run_scenario("refused", library, PATCH_AFTER_LOCKS, urls=three_urls(valkeys), forced="pure")
    assert result["Lock"].startswith(
        f"SetupError: {library} has patched threads after locks of the pure engine"
    )
    assert result["Lock"].endswith("apply the monkey patch before using any lock")


@contextmanager
def server(url: str, *command: str, **options: Any) -> Iterator[subprocess.Popen[bytes]]:
    """Run a server with `tests.support.programs.jobs`. At the end it is terminated, and must exit."""
    environment = {**os.environ, "LOCKS": url}
    with subprocess.Popen([sys.executable, "-m", *command], env=environment, **options) as process:
        try:
            yield process
        finally:
            process.terminate()
            try:
                process.wait(20 * SLACK)
            except subprocess.TimeoutExpired:
                process.kill()
                raise


@pytest.mark.slow
@pytest.mark.parametrize("preload", [False, True], ids=["loaded by the workers", "preloaded"])
def test_lock_is_exclusive_across_gunicorn_gevent_requests(preload: bool, valkey: LocalNode) -> None:
    """With ``--preload`` the lock is created in the master process, before gevent patches the workers."""
    require("gevent", "gunicorn")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port, fd = listener.getsockname()[1], listener.fileno()
        command = ["gunicorn", "-k", "gevent", "-w", "2", "-b", f"fd://{fd}", "--log-level", "error"]
        command += ["--preload"] * preload
        with server(valkey.url, *command, "tests.support.programs.jobs:application", pass_fds=[fd]):

            def fetch(_: int) -> str:
                with urlopen(f"http://127.0.0.1:{port}/", timeout=30 * SLACK) as response:
                    text: str = response.read().decode()
                    return text

            with ThreadPoolExecutor(10) as pool:
                responses = list(pool.map(fetch, range(30)))
    assert {response.partition(" (gevent has patched")[0] for response in responses} == {"pure"}
    assert int(raw(valkey, "GET", "count")) == 30


@pytest.mark.slow
@each_library
def test_lock_is_exclusive_across_celery_tasks(library: str, valkey: LocalNode) -> None:
    require(library, "celery")
    command = [
        "celery",
        "-A",
        "tests.support.programs.jobs:celery",
        "worker",
        "-P",
        library,
        "-c",
        "10",
        "-l",
        "error",
    ]
    with (
        server(valkey.url, *command, "-l", "error", stdout=subprocess.DEVNULL),
        program("jobs", "ask", environment={"LOCKS": valkey.url}, count=30, limit=90 * SLACK) as client,
    ):
        responses = json.loads(finish(client, 120))
    assert {response.partition(" has patched")[0] for response in responses} == {f"pure ({library}"}
    assert int(raw(valkey, "GET", "count")) == 30
