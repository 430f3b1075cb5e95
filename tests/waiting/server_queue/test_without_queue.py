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
from tests.support.proxy import FaultProxy
from tests.support.rivals import LIMIT
from tests.support.twemproxy import sharding_proxy

LOCK_TYPES = ["Lock", "ReentrantLock", "WriteLock", "Semaphore", "PlainSemaphore"]


@pytest.fixture
def permit(rivals):
    def permit(*rights):
        known = [right for right in rights if right[0] != "+" or has_command(rivals.server, right[1:])]
        rivals.ask("ACL", "SETUSER", "clerk", "reset", "on", ">secret", *known)
        rivals.url = rivals.url.replace("//", "//clerk:secret@")

    yield permit
    rivals.ask("ACL", "DELUSER", "clerk")


def least(lock_type):
    lock_type = lock_type.replace("Write", "ReadWrite")
    return [*HANDSHAKE_COMMANDS, *(f"+{name}" for name in COMMANDS[lock_type]), *ACL_PATTERNS[lock_type]]


def waits_without_queue(rivals, holder, api="tracking"):
    waiter = rivals.new().acquire()
    lock = getattr(waiter.lock, "_lock", waiter.lock)
    eventually(lambda: lock.waiting == api and re.search("no queue|not know or permit", lock.waiting.reason))
    rivals.serve(holder, waiter)


@pytest.mark.parametrize("lock_type", LOCK_TYPES)
def test_the_least_rights(rivals, permit, lock_type):
    rivals.lock_type = lock_type
    permit(*least(lock_type))
    waits_without_queue(rivals, rivals.new().acquire().holds())


@pytest.mark.parametrize("lock_type", LOCK_TYPES)
def test_the_documented_rights_for_the_queue(rivals, permit, lock_type, only_messages):
    rivals.lock_type = lock_type
    [row] = re.findall(r"^\| the optional \[waiter queue.*?\|(.*)", PERMISSIONS_PAGE.read_text(), re.M)
    permit(
        *least(lock_type), *(word if word[0] in "~&" else f"+{word}" for word in re.findall("`(.*?)`", row))
    )
    rivals.serve(rivals.holder(), rivals.waiter(), rivals.waiter())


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
def test_partial_rights(rivals, permit, lack):
    holder = rivals.holder()
    permit("allcommands", "~*", "&*", lack)
    waits_without_queue(rivals, holder, "polling" if "tracking" in lack else "tracking")


@pytest.mark.optional
@pytest.mark.gate
def test_a_sharding_proxy(rivals, tmp_path):
    with sharding_proxy(rivals.nodes, tmp_path) as rivals.url:
        holder, *waiters = everybody = [rivals.new() for _ in range(3)]
        for number, rival in enumerate(everybody * 2):  # the proxy hangs up on deletes that it does not know
            with (
                suppress(redbolt.ReleaseUnconfirmed),
                redbolt.Lock(rival.url, f"{number}", engine=rivals.engine_kind),
            ):
                pass
        holder.acquire().holds()
        for waiter in waiters:
            waiter.acquire()
        eventually(lambda: all(waiter.lock.waiting == "polling" for waiter in waiters))
        holder.release()
        eventually(lambda: any(waiter.got.done() for waiter in waiters))
        rivals.serve(*sorted(waiters, key=lambda waiter: not waiter.got.done()))


def test_the_queue_can_be_demanded(rivals, permit):
    holder, waiter = rivals.holder(), rivals.waiter(waiting="queue")
    assert waiter.lock.waiting == "queue"
    permit(*least("Lock"))
    with pytest.raises(redbolt.SetupError, match=r"no queue on the server.*NOPERM"):
        rivals.new(waiting="queue").acquire().got.result(LIMIT)
    rivals.serve(holder, waiter)


@pytest.mark.parametrize(
    ("lock_type", "options"),
    [("FairLock", {}), ("Lock", {"local_queue": False})],
)
def test_the_queue_cannot_be_demanded_of_a_lock_without_one(valkey, lock_type, options):
    with pytest.raises(ValueError, match="waiting='queue' needs"):
        getattr(redbolt, lock_type)(valkey.url, "name", waiting="queue", **options)


@pytest.mark.slow
def test_a_waiter_tracks_again_after_a_reset_in_the_handshake(rivals):
    holder = rivals.new().acquire().holds()
    with FaultProxy(rivals.server) as proxy:
        proxy.drop_reply("HELLO", then="reset")
        waiter = rivals.new(proxy.url).acquire()
        eventually(lambda: waiter.lock.waiting == "polling")
        eventually(lambda: waiter.lock.waiting == "tracking")
        eventually(lambda: any("t" in client["flags"] for client in rivals.ask("CLIENT LIST")))
        rivals.serve(holder, waiter)


def test_the_queue_is_used_again_after_a_reset_in_the_handshake(rivals, clock):
    holder = rivals.holder()
    with FaultProxy(rivals.server) as proxy:
        proxy.drop_reply("HELLO", then="reset")
        waiter = rivals.new(proxy.url).acquire()
        eventually(lambda: waiter.lock.waiting == "polling")
        rivals.serve(holder, waiter)
        clock(1)
        holder = rivals.holder()
        waiter.acquire()
        rivals.listed(2)
        rivals.serve(holder, waiter)
