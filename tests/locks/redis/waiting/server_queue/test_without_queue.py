"""If the server-side queue is unavailable, waiters track the key or poll."""

import re
from contextlib import suppress

import pytest

import redbolt
from tests.locks.redis.types.redisson_types.test_permissions import (
    ACL_PATTERNS,
    COMMANDS,
    HANDSHAKE_COMMANDS,
    PERMISSIONS_PAGE,
    has_command,
)
from tests.support.clients import eventually
from tests.support.contenders import WAIT_TIMEOUT
from tests.support.proxy import FaultProxy
from tests.support.twemproxy import sharding_proxy

LOCK_TYPES = ["Lock", "ReentrantLock", "WriteLock", "Semaphore", "PlainSemaphore"]


@pytest.fixture
def permit(contenders):
    def permit(*permissions):
        known = [
            permission
            for permission in permissions
            if permission[0] != "+" or has_command(contenders.server, permission[1:])
        ]
        contenders.ask("ACL", "SETUSER", "clerk", "reset", "on", ">secret", *known)
        contenders.url = contenders.url.replace("//", "//clerk:secret@")

    yield permit
    contenders.ask("ACL", "DELUSER", "clerk")


def minimal_permissions(lock_type):
    lock_type = lock_type.replace("Write", "ReadWrite")
    return [*HANDSHAKE_COMMANDS, *(f"+{name}" for name in COMMANDS[lock_type]), *ACL_PATTERNS[lock_type]]


def assert_waits_without_queue(contenders, holder, method="tracking"):
    waiter = contenders.new().acquire()
    lock = getattr(waiter.lock, "_lock", waiter.lock)
    eventually(
        lambda: lock.waiting == method and re.search("no queue|not know or permit", lock.waiting.reason)
    )
    contenders.assert_served_in_order(holder, waiter)


@pytest.mark.parametrize("lock_type", LOCK_TYPES)
def test_user_with_minimal_permissions_waits_without_the_queue(contenders, permit, lock_type):
    contenders.lock_type = lock_type
    permit(*minimal_permissions(lock_type))
    assert_waits_without_queue(contenders, contenders.new().acquire().wait_until_held())


@pytest.mark.parametrize("lock_type", LOCK_TYPES)
def test_documented_permissions_suffice_for_the_queue(contenders, permit, lock_type, notifications_only):
    contenders.lock_type = lock_type
    [row] = re.findall(r"^\| the optional \[waiter queue.*?\|(.*)", PERMISSIONS_PAGE.read_text(), re.M)
    permit(
        *minimal_permissions(lock_type),
        *(word if word[0] in "~&" else f"+{word}" for word in re.findall("`(.*?)`", row)),
    )
    contenders.assert_served_in_order(contenders.holder(), contenders.waiter(), contenders.waiter())


@pytest.mark.parametrize(
    "denied",
    [
        "-zadd",
        "-zrank",
        "-zrange",
        "-zrem",
        "-hset",
        "-hdel",
        "-time",
        "-publish",
        "-subscribe",
        "resetchannels",
        "-client|tracking",
    ],
)
def test_waiter_falls_back_if_one_queue_permission_is_missing(contenders, permit, denied):
    holder = contenders.holder()
    permit("allcommands", "~*", "&*", denied)
    assert_waits_without_queue(contenders, holder, "polling" if "tracking" in denied else "tracking")


@pytest.mark.optional
@pytest.mark.gate
def test_waiters_poll_behind_a_sharding_proxy(contenders, tmp_path):
    with sharding_proxy(contenders.nodes, tmp_path) as contenders.url:
        holder, *waiters = callers = [contenders.new() for _ in range(3)]
        # Warm up: the proxy hangs up on unsupported delete commands until each engine has stopped using them.
        for number, contender in enumerate(callers * 2):
            with (
                suppress(redbolt.ReleaseUnconfirmed),
                redbolt.Lock(contender.url, f"{number}", engine=contenders.engine_kind),
            ):
                pass
        holder.acquire().wait_until_held()
        for waiter in waiters:
            waiter.acquire()
        eventually(lambda: all(waiter.lock.waiting == "polling" for waiter in waiters))
        holder.release()
        eventually(lambda: any(waiter.acquisition.done() for waiter in waiters))
        contenders.assert_served_in_order(*sorted(waiters, key=lambda waiter: not waiter.acquisition.done()))


def test_forced_queue_mode_uses_the_queue_or_raises_without_permissions(contenders, permit):
    holder, waiter = contenders.holder(), contenders.waiter(waiting="queue")
    assert waiter.lock.waiting == "queue"
    permit(*minimal_permissions("Lock"))
    with pytest.raises(redbolt.SetupError, match=r"no queue on the server.*NOPERM"):
        contenders.new(waiting="queue").acquire().acquisition.result(WAIT_TIMEOUT)
    contenders.assert_served_in_order(holder, waiter)


@pytest.mark.parametrize(
    ("lock_type", "options"),
    [("FairLock", {}), ("Lock", {"local_queue": False})],
)
def test_forced_queue_mode_is_rejected_for_a_lock_without_a_queue(valkey, lock_type, options):
    with pytest.raises(ValueError, match="waiting='queue' needs"):
        getattr(redbolt, lock_type)(valkey.url, "name", waiting="queue", **options)


@pytest.mark.slow
def test_waiter_returns_from_polling_to_tracking_after_a_reset_in_the_handshake(contenders):
    holder = contenders.new().acquire().wait_until_held()
    with FaultProxy(contenders.server) as proxy:
        proxy.drop_reply("HELLO", then="reset")
        waiter = contenders.new(proxy.url).acquire()
        eventually(lambda: waiter.lock.waiting == "polling")
        eventually(lambda: waiter.lock.waiting == "tracking")
        eventually(lambda: any("t" in client["flags"] for client in contenders.ask("CLIENT LIST")))
        contenders.assert_served_in_order(holder, waiter)


def test_the_queue_is_used_again_after_a_reset_in_the_handshake(contenders, clock):
    holder = contenders.holder()
    with FaultProxy(contenders.server) as proxy:
        proxy.drop_reply("HELLO", then="reset")
        waiter = contenders.new(proxy.url).acquire()
        eventually(lambda: waiter.lock.waiting == "polling")
        contenders.assert_served_in_order(holder, waiter)
        clock(1)
        holder = contenders.holder()
        waiter.acquire()
        contenders.wait_for_tickets(2)
        contenders.assert_served_in_order(holder, waiter)
