"""Only the script's status, or an error from the server itself, proves whether a commit has happened."""

import itertools
import threading
from contextlib import closing
from types import SimpleNamespace

import pytest

from redbolt import ReleaseUnconfirmed, SetupError
from redbolt._base.clock import now_ns
from redbolt._locks.redis.lease.lease import State
from redbolt._locks.redis.transaction import commit
from redbolt._locks.redis.transaction.commit import IN_DOUBT, NOT_WRITTEN, WRITTEN, proven_state
from redbolt._redis.engine.drivers import Sleep
from redbolt._redis.protocol.quorum import GRANTED, UNDECIDED
from tests.support.clients import eventually
from tests.support.requests import InBackground
from tests.support.transactions import (
    NAME,
    SoldOut,
    TransactionQueue,
    as_acl_user,
    batch_outcomes,
    in_thread_or_task,
    sell,
)

OOM = "-OOM command not allowed when used memory > 'maxmemory'."
NOPERM = "-NOPERM No permissions to access a key"
PROXY_TIMEOUT, NO_REPLY = "-ERR Connection timed out", "-no answer within 300 ms"


@pytest.mark.parametrize(
    ("replies", "written"),
    [
        (["DONE"], True),
        ([PROXY_TIMEOUT, NO_REPLY, "DONE"], True),
        ([NOPERM, "DONE"], True),
        ([NO_REPLY, "LOST"], False),
        ([PROXY_TIMEOUT, "CHANGED 3"], False),
        (["UNRECORDED FAILED 1 OOM"], False),
        ([NO_REPLY, "UNRECORDED FAILED 1 OOM"], None),
        ([NO_REPLY, "UNRECORDED LOST"], None),
        ([OOM], None),
        ([OOM, OOM], False),
        ([NOPERM, NOPERM], False),
        ([OOM] * 3, False),  # several callers of a batch have sent the commit concurrently
        (["-@user_script: 69: " + OOM] * 2, False),  # the error format of Redis 5 and 6
        (["-@user_script: 72: The user executing the script can't run this command"] * 2, False),
        ([NO_REPLY, OOM], None),
        ([PROXY_TIMEOUT, NOPERM, NOPERM], None),
        ([PROXY_TIMEOUT] * 2, None),
        (["-PROXYERR the backend is gone"] * 2, None),
        (["-LOADING Redis is loading the dataset in memory"] * 2, None),
    ],
)
def test_commit_outcome_is_derived_from_the_sequence_of_replies(replies, written):
    assert decide(replies) is written


def test_lost_status_leaves_the_outcome_unknown_after_the_receipt_expired():
    assert decide([NO_REPLY, "LOST"], 20 * 10**9) is None
    assert decide([NO_REPLY, "DONE"], 20 * 10**9) is True


def decide(replies, age_ns=0):
    """Return whether the replies show that the commit was written, or None if that is unknown.

    A reply that starts with "-" is a fault. Any other reply is a status from the commit script.
    """
    copies = [
        SimpleNamespace(
            verdict=UNDECIDED if text[0] == "-" else GRANTED,
            outcomes=lambda text=text: [(0, text.removeprefix("-"))],
        )
        for text in replies
    ]
    return {WRITTEN: True, NOT_WRITTEN: False, IN_DOUBT: None}[proven_state(copies, copies[-1], age_ns)]


def test_batch_is_written_once_despite_a_proxy_error(data, proxy):
    queue = TransactionQueue(data)
    data.ask("SET", "stock", 10)
    assert batch_outcomes(queue, sell) == [9]  # loads the script
    for error, left in (("ERR Connection timed out", 9), ("PROXYERR the backend is gone", 6)):
        proxy.replace_reply(error, containing=b"DONE")
        assert batch_outcomes(queue, sell, sell, sell) == [left - 1, left - 2, left - 3]
    assert (proxy.replies_lost, data.ask("GET", "stock")) == (2, b"3")
    queue.close()


@in_thread_or_task
async def test_command_results_survive_a_proxy_error(data, proxy):
    data.ask("RPUSH", "jobs", "first job", "second job")
    async with data.block() as tx:
        tx.run("LPOP", "jobs")
        proxy.replace_reply("ERR Connection timed out", containing=b"first job")
    assert (tx.results, proxy.replies_lost, data.ask("LLEN", "jobs")) == ([b"first job"], 1, 1)


@pytest.fixture
def fast_resends(monkeypatch):
    """Add a second to each reading of a commit's clock, so that it gives up after a few resends.

    Moving the library's clock instead would also time out the requests of other callers.
    """
    offsets_ns = itertools.count(step=1_000_000_000)
    monkeypatch.setattr(commit, "now_ns", lambda: now_ns() + next(offsets_ns))
    monkeypatch.setattr(commit, "Sleep", lambda until_ns: Sleep(0))


@pytest.mark.parametrize("holder_writes", [False, True])
def test_unknown_outcome_is_raised_only_to_callers_that_wrote(data, proxy, fast_resends, holder_writes):
    def holder(tx):
        for _ in range(100):
            proxy.replace_reply("ERR the backend is gone", containing=b"DONE")
        if holder_writes:
            tx["stock"] = tx["stock"]

    data.ask("SET", "stock", 1)
    with closing(TransactionQueue(data)) as queue:
        found = batch_outcomes(queue, holder, sell, sell)
    assert found == [ReleaseUnconfirmed if holder_writes else None, ReleaseUnconfirmed, SoldOut]


@in_thread_or_task
async def test_commit_raises_release_unconfirmed_if_every_reply_is_an_error(data, proxy, fast_resends):
    with pytest.raises(ReleaseUnconfirmed, match=r"is not known.*the backend is gone"):
        async with data.block() as tx:
            tx["key"] = 1
            for _ in range(50):
                proxy.replace_reply("ERR the backend is gone", containing=b"DONE")
    assert data.ask("GET", "key") == b"1"


@in_thread_or_task
async def test_outcome_is_known_without_permission_to_get_the_receipt(data, proxy):
    async with data.block(lock=data.lock(url=data.server.url)) as tx:  # loads the script
        tx["key"] = 0
    with as_acl_user(data, "~*", "&*", "+@all", "-get", f"(~{NAME.replace(' ', '?')} +get)"):
        async with data.block() as tx:
            tx["key"] = 1
            proxy.replace_reply("ERR the backend is gone", containing=b"DONE")
    assert (data.ask("GET", "key"), proxy.replies_lost) == (b"1", 1)


@pytest.mark.parametrize("lock_type", ["ReentrantLock"])
def test_commit_succeeds_if_the_hand_off_fails_after_the_write(data):
    """The script lacks the permission to hand the lock to the next waiter."""
    with as_acl_user(data, "~*", "&*", "+@all"):
        queue = TransactionQueue(data)
        with queue.first() as tx:
            tx["key"] = 1
            waiter = queue.update(lambda tx: None)
            data.ask("ACL", "SETUSER", "weak", "-hset")
        with pytest.raises(SetupError):
            waiter.result()
        queue.close()
    assert data.ask("GET", "key") == b"1"


@pytest.mark.parametrize("api", ["threads"])
@pytest.mark.parametrize("has_lease", [False, True])
def test_the_lease_is_renewed_until_the_commit_is_written(data, proxy, clock, has_lease):
    """The proxy delays the commit until the watchdog has connected to renew the lease."""
    losses = []
    lock = data.lock(
        timeout=None, node_timeout=25, on_lost=(lambda *loss: losses.append(loss)) if has_lease else None
    )

    def commit():
        with lock.transaction() as tx:
            tx["key"] = 1
            proxy.hold("up")
            is_delayed.set()

    is_delayed = threading.Event()
    committing = InBackground(commit)
    assert is_delayed.wait(20)
    eventually(lambda: not lock.held or not has_lease)
    before = proxy.connections
    clock(11)
    eventually(lambda: proxy.connections > before, what="the watchdog connects to renew the lease")
    proxy.clear_faults()
    committing.result()
    assert (data.ask("GET", "key"), losses) == (b"1", [])


@pytest.mark.parametrize("api", ["threads"])
def test_a_renewal_that_follows_the_commit_reports_no_loss(data, proxy, clock):
    """The renewal runs after the commit has deleted the token, but before the commit's reply arrives."""
    leases, losses = [], []
    lock = data.lock(timeout=None, node_timeout=25, on_lost=lambda *loss: losses.append(loss))

    def commit(then):
        with lock.transaction() as tx:
            tx["key"] = 1
            then(tx)

    commit(lambda tx: None)  # loads the script
    committing = InBackground(
        lambda: commit(lambda tx: (leases.append(tx.lease), proxy.drop_reply("EVALSHA")))
    )
    eventually(lambda: proxy.replies_lost)
    clock(11)
    eventually(lambda: leases[0].renewal.lost, what="the watchdog has found the token missing")
    assert not leases[0].lost.is_set()
    proxy.reset_connections()
    committing.result()
    assert (leases[0].state, losses) == (State.RELEASED, [])


def test_the_lease_is_renewed_after_a_conflict(queue, clock):
    def restocked(tx):
        runs.append(sell(tx))
        if len(runs) == 1:
            queue.data.ask("INCR", "stock")
            return
        queue.data.ask("PEXPIRE", NAME, 9_000)
        clock(11)
        eventually(lambda: queue.data.ask("PTTL", NAME) > 9_000, what="the lease is renewed")

    runs = []
    queue.data.ask("SET", "stock", 1)
    queue.update(restocked, "stock", waits=False).result()
    assert runs == [0, 1]
