"""Where there can be no queue, waiters watch the key or poll."""

import re
from contextlib import suppress

import pytest

import redbolt
from tests.lock.family.test_permissions import (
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
    def permit(*rights):
        known = [right for right in rights if right[0] != "+" or has_command(contenders.server, right[1:])]
        contenders.ask("ACL", "SETUSER", "clerk", "reset", "on", ">secret", *known)
        contenders.url = contenders.url.replace("//", "//clerk:secret@")

    yield permit
    contenders.ask("ACL", "DELUSER", "clerk")


def least(lock_type):
    lock_type = lock_type.replace("Write", "ReadWrite")
    return [*HANDSHAKE_COMMANDS, *(f"+{name}" for name in COMMANDS[lock_type]), *ACL_PATTERNS[lock_type]]


def waits_without_queue(contenders, holder, api="tracking"):
    waiter = contenders.new().acquire()
    lock = getattr(waiter.lock, "_lock", waiter.lock)
    eventually(lambda: lock.waiting == api and re.search("no queue|not know or permit", lock.waiting.reason))
    contenders.assert_served_in_order(holder, waiter)


@pytest.mark.parametrize("lock_type", LOCK_TYPES)
def test_the_least_rights(contenders, permit, lock_type):
    contenders.lock_type = lock_type
    permit(*least(lock_type))
    waits_without_queue(contenders, contenders.new().acquire().wait_until_held())


@pytest.mark.parametrize("lock_type", LOCK_TYPES)
def test_the_documented_rights_for_the_queue(contenders, permit, lock_type, only_messages):
    contenders.lock_type = lock_type
    [row] = re.findall(r"^\| the optional \[waiter queue.*?\|(.*)", PERMISSIONS_PAGE.read_text(), re.M)
    permit(
        *least(lock_type), *(word if word[0] in "~&" else f"+{word}" for word in re.findall("`(.*?)`", row))
    )
    contenders.assert_served_in_order(contenders.holder(), contenders.waiter(), contenders.waiter())


@pytest.mark.parametrize(
    "lack",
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
def test_partial_rights(contenders, permit, lack):
    holder = contenders.holder()
    permit("allcommands", "~*", "&*", lack)
    waits_without_queue(contenders, holder, "polling" if "tracking" in lack else "tracking")


@pytest.mark.optional
@pytest.mark.gate
def test_a_sharding_proxy(contenders, tmp_path):
    with sharding_proxy(contenders.nodes, tmp_path) as contenders.url:
        holder, *waiters = everybody = [contenders.new() for _ in range(3)]
        # The proxy hangs up on deletes that it does not know.
        for number, contender in enumerate(everybody * 2):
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


def test_the_queue_can_be_demanded(contenders, permit):
    holder, waiter = contenders.holder(), contenders.waiter(waiting="queue")
    assert waiter.lock.waiting == "queue"
    permit(*least("Lock"))
    with pytest.raises(redbolt.SetupError, match=r"no queue on the server.*NOPERM"):
        contenders.new(waiting="queue").acquire().acquisition.result(WAIT_TIMEOUT)
    contenders.assert_served_in_order(holder, waiter)


@pytest.mark.parametrize(
    ("lock_type", "options"),
    [("FairLock", {}), ("Lock", {"local_queue": False})],
)
def test_the_queue_cannot_be_demanded_of_a_lock_without_one(valkey, lock_type, options):
    with pytest.raises(ValueError, match="waiting='queue' needs"):
        getattr(redbolt, lock_type)(valkey.url, "name", waiting="queue", **options)


@pytest.mark.slow
def test_a_waiter_tracks_again_after_a_reset_in_the_handshake(contenders):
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
