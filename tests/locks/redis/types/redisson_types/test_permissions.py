"""The commands, keys and channels in docs/permissions.md are sufficient for each lock type, and every listed
command is necessary.
"""

from __future__ import annotations

import re
import shutil
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import redis

import redbolt
from redbolt.local import LocalNode, LocalNodes
from tests.support.clients import SLACK, eventually, raw
from tests.support.requests import InBackground

PERMISSIONS_PAGE = Path(__file__).parents[5] / "docs" / "permissions.md"
ROWS = re.findall(r"^\| (`[A-Z].*?) \| (.*?) \| (`~.*?) \| ?(.*?) ?\|$", PERMISSIONS_PAGE.read_text(), re.M)
COMMANDS = {
    lock_type: [command.replace("\\", "").lower() for command in re.findall("`(.*?)`", commands)]
    for type_names, commands, _, _ in ROWS
    for lock_type in re.findall("`(.*?)`", type_names)
}
ACL_PATTERNS = {
    lock_type: re.findall("`(.*?)`", f"{keys} {channels}")
    for type_names, _, keys, channels in ROWS
    for lock_type in re.findall("`(.*?)`", type_names)
}
SINGLE_NODE_TYPES = [lock_type for lock_type in COMMANDS if lock_type not in ("RedLock", "MultiLock")]
LOCK_ACL_LINES = re.findall("^ACL SETUSER (?:shop|payments) .*", PERMISSIONS_PAGE.read_text(), re.M)
HANDSHAKE_COMMANDS = ["+hello", "+ping", "+client|setname"]
WAITING_MODES = {"usual way": None, "by channel": "channel"}


def has_command(node: LocalNode, command: str) -> bool:
    """Whether the server has a command."""
    try:
        return bool(raw(node, "ACL", "SETUSER", "clerk", f"+{command}"))
    except redis.ResponseError:
        return False


def acl_denials(node: LocalNode) -> set[str]:
    return {entry[entry.index(b"object") + 1].decode() for entry in raw(node, "ACL", "LOG")}


@contextmanager
def restricted_user_url(lock_type: str, node: LocalNode) -> Iterator[str]:
    """Yield the server's URL for a user who has only the permissions of this lock type."""
    known = [f"+{name}" for name in COMMANDS[lock_type] if has_command(node, name)]
    permissions = ["-@all", *HANDSHAKE_COMMANDS, *known, *ACL_PATTERNS[lock_type]]
    raw(node, "ACL", "SETUSER", "clerk", "reset", "on", ">secret", *permissions)
    raw(node, "ACL", "LOG", "RESET")
    raw(node, "CONFIG", "RESETSTAT")
    try:
        yield node.url.replace("//", "//clerk:secret@")
    finally:
        raw(node, "ACL", "DELUSER", "clerk")


def test_permissions_table_lists_every_lock_type() -> None:
    assert set(COMMANDS) == {
        "Lock", "RedLock", "MultiLock", "ReentrantLock", "FencedLock", "FairLock", "ReadWriteLock",
        "Semaphore", "PlainSemaphore", "CountDownLatch",
    }  # fmt: skip


@pytest.mark.every_case
@pytest.mark.parametrize("waiting", WAITING_MODES.values(), ids=WAITING_MODES)
@pytest.mark.parametrize("lock_type", SINGLE_NODE_TYPES)
@pytest.mark.heavy
def test_documented_permissions_are_sufficient(
    lock_type: str, engine_kind: str, waiting: str | None, node: LocalNode
) -> None:
    with restricted_user_url(lock_type, node) as url:
        exercise_lock(url, lock_type, engine_kind, waiting, node)


def exercise_lock(url: str, lock_type: str, engine_kind: str, waiting: str | None, node: LocalNode) -> None:
    """Run every operation of this lock type, and check that the server denies nothing."""
    options: dict[str, Any] = {"engine": engine_kind, "node_timeout": 2, "sleep": 60}
    if lock_type != "Lock":
        options["waiting"] = waiting
    by_channel = options.get("waiting") == "channel" or lock_type == "FairLock"
    waiter_commands = {
        "cmdstat_pttl",
        "cmdstat_type",
        "cmdstat_subscribe" if by_channel else "cmdstat_client|tracking",
    }

    def wait_for_waiter() -> None:
        eventually(
            lambda: waiter_commands <= set(raw(node, "INFO", "commandstats")),
            what=f"the server has {waiter_commands}",
        )

    if lock_type == "CountDownLatch":
        latch = redbolt.CountDownLatch(url, "name", **options)
        assert latch.set_count(1)
        thread = threading.Thread(target=latch.wait)
        thread.start()
        wait_for_waiter()
        latch.count_down()
    elif lock_type == "PlainSemaphore":
        semaphore = redbolt.PlainSemaphore(url, "name", **options)
        assert semaphore.set_permits(1)
        assert semaphore.available() == 1
        with semaphore:
            thread = threading.Thread(target=semaphore.acquire)
            thread.start()
            wait_for_waiter()
    else:
        if lock_type == "Semaphore":
            options["permits"] = 1
        lock = getattr(redbolt, lock_type)(url, "name", **options)
        sides = [lock.write, lock.read] if lock_type == "ReadWriteLock" else [lock]
        with sides[0]:
            assert sides[0].lease.renewed
            assert sides[0].extend(10)
            assert sides[0].owned()
            assert sides[0].locked()
            assert lock_type == "Semaphore" or sides[0].holder() is not None
            no_local_queue = (
                {"local_queue": False} if lock_type in ("Lock", "ReentrantLock", "FencedLock") else {}
            )
            # The waiter must wait on the server, not in the holder's local queue.
            waiter = getattr(redbolt, lock_type)(url, "name", **options, **no_local_queue)
            other = waiter.read if lock_type == "ReadWriteLock" else waiter
            thread = threading.Thread(target=lambda: other.acquire() and other.release())
            thread.start()
            wait_for_waiter()
        thread.join(5 * SLACK)
        exercise_rare_paths(lock_type, lock, other, node)
    thread.join(5 * SLACK)
    assert not thread.is_alive()
    assert acl_denials(node) <= {"redbolt_queue:{name}"}  # the queue permissions are optional


def exercise_rare_paths(lock_type: str, lock: Any, other: Any, node: LocalNode) -> None:
    """Run the paths that need extra commands: a waiter times out, a permit expires, a reader leaves while
    another remains, and a holder is evicted.
    """
    if lock_type == "ReadWriteLock":
        with lock.read:
            thread = threading.Thread(target=lambda: other.acquire() and other.release())
            thread.start()
            thread.join(5 * SLACK)
        lock = lock.write
    elif lock_type == "Semaphore":
        raw(node, "ZADD", "{name}:timeout", 1, "a permit that ended")
        raw(node, "PEXPIRE", "name", 60_000)
        with lock:
            assert lock.set_permits(3) == 2
    if lock_type not in ("Lock", "Semaphore"):
        lock.acquire()
        raw(node, "RPUSH", "redisson_lock_queue:{name}", "a client of Redisson")
        raw(node, "ZADD", "redisson_lock_timeout:{name}", 1e13, "a client of Redisson")

        def time_out_waiter() -> bool:
            """Let a waiter time out. For a FairLock, return whether the server has run ``LREM``: the waiter
            leaves the queue in the background, and may time out before it joins.
            """
            InBackground(lambda: other.acquire(blocking_timeout=0.1)).result()
            return lock_type != "FairLock" or "cmdstat_lrem" in raw(node, "INFO", "commandstats")

        eventually(time_out_waiter)
        assert lock.force_unlock()


def commands_used(lock_type: str, engine_kind: str, node: LocalNode) -> set[str]:
    """Return the commands that the server runs for this lock type, in both waiting modes."""
    used = set()
    for waiting in WAITING_MODES.values():
        raw(node, "FLUSHALL")
        with restricted_user_url(lock_type, node) as url:
            exercise_lock(url, lock_type, engine_kind, waiting, node)
            used |= {name.removeprefix("cmdstat_") for name in raw(node, "INFO", "commandstats")}
        redbolt.close()
    if "eval" in used:
        used.add("evalsha")  # a connection uses EVALSHA after its first EVAL of a script
    return used


@pytest.mark.every_case
@pytest.mark.parametrize("lock_type", [lock_type for lock_type in SINGLE_NODE_TYPES if lock_type != "Lock"])
@pytest.mark.heavy
def test_every_documented_command_is_used(lock_type: str, engine_kind: str, valkey: LocalNode) -> None:
    assert set(COMMANDS[lock_type]) - commands_used(lock_type, engine_kind, valkey) == set()


@pytest.mark.optional
@pytest.mark.skipif(
    shutil.which("redis-server") is None,
    reason="redis-server is not installed (Debian: apt-get install redis-server)",
)
def test_lock_uses_every_documented_command_on_valkey_or_redis(engine_kind: str, valkey: LocalNode) -> None:
    """A Lock uses scripts only on a server that lacks ``DELIFEQ`` and ``SET IFEQ``."""
    with LocalNodes(server="redis-server") as others:
        used = commands_used("Lock", engine_kind, valkey) | commands_used("Lock", engine_kind, others[0])
    assert set(COMMANDS["Lock"]) - used == set()


@pytest.mark.parametrize("line", LOCK_ACL_LINES, ids=["lock", "pay"])
def test_documented_acl_lines_work_verbatim(line: str, engine_kind: str, node: LocalNode) -> None:
    raw(node, *line.split())
    raw(node, "ACL", "LOG", "RESET")
    user, name = line.split()[2], "pay:17" if "~pay:" in line else "lock:17"
    url = node.url.replace("//", f"//{user}:secret@")
    decorator = redbolt.idempotent if "~pay:" in line else redbolt.locked
    call = decorator(url, name, engine=engine_kind, blocking_timeout=60, node_timeout=5)(lambda: 1)
    with ThreadPoolExecutor(1) as pool, redbolt.Lock(node.url, name, local_queue=False):
        waiter = pool.submit(call)
        eventually(lambda: raw(node, "EXISTS", f"redbolt_queue:{{{name}}}"), what="the waiter has a ticket")
    assert (waiter.result(), call()) == (1, 1)
    assert decorator is redbolt.locked or redbolt.forget_result(url, name)
    assert acl_denials(node) <= {"delifeq", "delex"}
    raw(node, "ACL", "DELUSER", user)
