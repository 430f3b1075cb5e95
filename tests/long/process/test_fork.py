"""Forks and exec: the parent keeps its lock; a child neither uses its connections nor keeps them open."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from typing import Any

import pytest

from redbolt.local import LocalNode, LocalNodes
from tests.support.clients import SLACK, eventually, raw
from tests.support.processes import no_asan
from tests.support.programs import expect, finish, program, send_line
from tests.support.programs.lock_factories import lock_on

needs_proc = pytest.mark.skipif(
    not os.path.isdir("/proc/self/fd"), reason="only Linux shows the descriptors of a process"
)


def assert_no_locks_left(urls: list[str], within: float = 2) -> None:
    """Check that no lock is left on the servers after ``within`` seconds (x SLACK) at most."""

    def is_empty() -> bool:
        keys = [(url, key) for url in urls for key in raw(url, "KEYS", "*")]
        assert [(url, key) for url, key in keys if not key.startswith(b"redisson_unlock_latch")] == []
        return True

    eventually(is_empty, within, "nothing is left")


def urls_for(lock_type: str, nodes: LocalNodes) -> list[str]:
    """The servers for a lock of this class."""
    return [node.url for node in nodes][: 5 if lock_type == "RedLock" else 1]


# ---- forks ----


@pytest.mark.gate
@pytest.mark.slow
@pytest.mark.parametrize("thread_local", [True, False])
def test_parent_keeps_its_lock_after_a_fork(engine_kind: str, urls: list[str], thread_local: bool) -> None:
    with program(
        "forks", "while_holding", urls=urls, engine_kind=engine_kind, thread_local=thread_local
    ) as process:
        finish(process)
    assert_no_locks_left(urls)


@pytest.mark.slow
def test_a_forked_child_acquires_the_inherited_lock_after_its_parents_release(
    engine_kind: str, urls: list[str]
) -> None:
    with program("forks", "then_take_over", urls=urls, engine_kind=engine_kind) as process:
        finish(process)
    assert_no_locks_left(urls)


@pytest.mark.slow
def test_grandchild_does_not_own_the_locks_of_its_ancestors(engine_kind: str, valkey: LocalNode) -> None:
    with program("forks", "with_grandchild", urls=[valkey.url], engine_kind=engine_kind) as process:
        finish(process)
    assert_no_locks_left([valkey.url])


@pytest.mark.slow
def test_tokens_are_different_after_a_fork(engine_kind: str, valkey: LocalNode) -> None:
    with program("forks", "tokens", urls=[valkey.url], engine_kind=engine_kind, children=3) as process:
        finish(process)


@pytest.mark.slow
def test_fork_in_a_signal_handler_during_a_request_is_safe(
    engine_kind: str, valkeys: LocalNodes, urls: list[str]
) -> None:
    with program("forks", "in_a_handler", urls=urls, engine_kind=engine_kind, waiting=False) as process:
        expect(process, "ready")
        for node in valkeys:
            node.pause()
        send_line(process)
        expect(process, "forked")
        for node in valkeys:
            node.resume()
        finish(process)
    assert_no_locks_left(urls)


@pytest.mark.timing  # the program's first attempts must finish before its signal arrives after 50 ms
def test_fork_in_a_signal_handler_between_two_requests_is_safe(engine_kind: str, urls: list[str]) -> None:
    with program("forks", "in_a_handler", urls=urls, engine_kind=engine_kind, waiting=True) as process:
        expect(process, "ready")
        for url in urls:
            raw(url, "SET", "name", "somebody else's", "PX", 60_000)
        send_line(process)
        expect(process, "forked")
        for url in urls:
            raw(url, "PEXPIRE", "name", 150)
        finish(process)
    assert_no_locks_left(urls)


# ---- forks while leases are renewed ----


@pytest.mark.timing
@pytest.mark.slow
@needs_proc
@pytest.mark.parametrize(
    ("lock_type", "api", "holder"),
    [
        ("Lock", "os.fork", "the forking thread"),
        ("RedLock", "os.fork", "another thread"),
        ("RedLock", "multiprocessing", "the forking thread"),
        ("ReentrantLock", "os.fork", "the forking thread"),
        ("ReentrantLock", "os.fork", "another thread"),
    ],
)
def test_parent_keeps_its_renewed_lock_after_a_fork(
    engine_kind: str, valkeys: LocalNodes, lock_type: str, api: str, holder: str
) -> None:
    urls = urls_for(lock_type, valkeys)
    with program(
        "forks_with_renewal",
        "while_renewed",
        lock_type=lock_type,
        urls=urls,
        engine_kind=engine_kind,
        api=api,
        holder=holder,
    ) as process:
        finish(process)
    assert_no_locks_left(urls)


@pytest.mark.timing
@pytest.mark.slow
@needs_proc
@no_asan
def test_fork_is_safe_at_any_moment_of_requests_and_renewals(engine_kind: str, valkeys: LocalNodes) -> None:
    urls = urls_for("RedLock", valkeys)
    with program(
        "forks_with_renewal", "at_any_moment", urls=urls, engine_kind=engine_kind, times=100
    ) as process:
        finish(process, 60, may_lose=r"kept \d")  # a stall can expire the 90 ms leases of the "kept" locks


@pytest.mark.timing
@pytest.mark.slow
@needs_proc
@pytest.mark.parametrize("lock_type", ["RedLock", "ReentrantLock"])
def test_a_child_forked_in_c_does_not_own_its_parents_lock(
    engine_kind: str, valkeys: LocalNodes, lock_type: str
) -> None:
    urls = urls_for(lock_type, valkeys)
    with program(
        "forks_with_renewal", "forked_in_c", lock_type=lock_type, urls=urls, engine_kind=engine_kind, times=25
    ) as process:
        finish(process)
    assert_no_locks_left(urls)


def test_child_forked_in_c_opens_its_own_connections_for_calls_without_a_lease(
    engine_kind: str, valkeys: LocalNodes
) -> None:
    urls = urls_for("RedLock", valkeys)
    with program("forks_with_renewal", "without_a_lease", urls=urls, engine_kind=engine_kind) as process:
        finish(process)


# ---- exec ----


LIST_DESCRIPTORS = """
import os
for fd in os.listdir("/proc/self/fd"):
    try:
        if int(fd) > 2:
            print(os.readlink(f"/proc/self/fd/{fd}"))
    except FileNotFoundError:
        pass  # that of the listing itself
"""


def inherited_descriptors() -> list[str]:
    """The descriptors that a program inherits when it is executed now."""
    child = subprocess.run(
        [sys.executable, "-c", LIST_DESCRIPTORS],
        close_fds=False,
        stdout=subprocess.PIPE,
        check=True,
        text=True,
    )
    return sorted(name for name in child.stdout.split() if name.startswith(("socket", "anon_inode", "pipe")))


@needs_proc
def test_an_executed_child_inherits_no_connection(engine_kind: str, valkeys: LocalNodes) -> None:
    before = inherited_descriptors()
    urls = [node.url if i % 2 else node.unix_url for i, node in enumerate(valkeys)]
    local = [f"redis://localhost:{valkeys[0].port}"]
    with (
        lock_on(urls, engine_kind, "a"),
        lock_on(urls[:1], engine_kind, "b"),
        lock_on(local, engine_kind, "c"),
    ):
        assert inherited_descriptors() == before
        valkeys[4].kill()  # so that the watchdog has work to do, too
        with lock_on(urls, engine_kind, "d"):
            assert inherited_descriptors() == before


@pytest.mark.slow
@needs_proc
def test_executed_child_inherits_no_descriptor_of_the_watchdog(engine_kind: str, valkeys: LocalNodes) -> None:
    """No descriptor leaks, even while leases are renewed and a thread waits for the loss of one."""
    before = inherited_descriptors()
    urls = [node.url for node in valkeys]
    options = {"timeout": 0.5 * SLACK, "renew": True, "node_timeout": 2 * SLACK}
    with lock_on(urls, engine_kind, "a", **options) as lock, lock_on(urls[:1], engine_kind, "b", **options):
        assert lock.lease is not None
        renewal: Any = lock.lease.renewal
        lost = lock.lost
        waiting = threading.Thread(target=lost.wait)
        waiting.start()
        eventually(lambda: renewal.renewed)
        for _ in range(5):
            assert inherited_descriptors() == before
    waiting.join()
    assert not lost.is_set()
