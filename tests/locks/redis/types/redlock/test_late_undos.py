"""The undo of an unanswered write may reach a node long after the other nodes have granted the lock."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

import redbolt
from redbolt._redis.engine import Engine, Settings
from redbolt._redis.protocol.commands import EXISTS, EXTEND, HAND_OFF
from redbolt._redis.protocol.quorum import FAULT, GRANTED, UNDECIDED
from redbolt.local import LocalNodes
from tests.support.clients import LONG_NODE_TIMEOUT, SLACK, eventually, raw
from tests.support.event_loops import LoopClient, run
from tests.support.leases import acquire_and_renew, stored_tokens, wait_for_replies
from tests.support.proxy import FaultProxy
from tests.support.renewed_locks import lease_of, renewal_count, wait_for_renewal
from tests.support.requests import KEY, TOKEN, attempt, by_command, node_votes, send_request
from tests.support.resp import OK, PONG, error
from tests.support.scripted_node import ScriptedNode
from tests.support.steps import Argv, Step, expect, expect_end, hang_up, send, tell, wait, was_reset
from tests.support.timing_checks import timing_check

NODE_TIMEOUT = 0.5  # seconds (x SLACK) for a reply
RETIRE_AFTER = 9  # seconds after which a silent connection is retired: over four node timeouts


@pytest.fixture
def proxies(valkeys: LocalNodes) -> Iterator[list[FaultProxy]]:
    """Proxies for three nodes. The third drops the reply to the first SET, and that connection then stays
    silent.
    """
    with ExitStack() as stack:
        fault_proxies = [stack.enter_context(FaultProxy(node)) for node in list(valkeys)[:3]]
        fault_proxies[2].drop_reply("SET")
        yield fault_proxies


def retire_the_silent_connection(engine: Engine, proxies: list[FaultProxy], last, clock) -> None:
    eventually(lambda: proxies[2].replies_lost)
    clock(RETIRE_AFTER)
    eventually(lambda: not raw(last, "EXISTS", KEY), what="the first undo was sent on a new connection")
    eventually(lambda: not engine.unavailable())


@pytest.mark.parametrize("how", ["renewal", "extend"])
def test_late_undo_cannot_produce_two_holders(engine_kind, valkeys, proxies, clock, how) -> None:
    first, _, last = servers = list(valkeys)[:3]
    options = {"timeout": 30, "engine": engine_kind, "node_timeout": NODE_TIMEOUT * SLACK}
    lock = redbolt.RedLock([proxy.url for proxy in proxies], KEY, renew=how == "renewal", **options)
    lock.acquire()
    retire_the_silent_connection(lock._lock_engine, proxies, last, clock)
    raw(last, "SET", KEY, lease_of(lock).token, "PX", 30_000)  # restore the key as a renewal would
    if how == "renewal":
        clock(1.2)
        eventually(lambda: renewal_count(lock) and lock.left() > 28)
        wait_for_renewal(lock, 1)
    proxies[0].refuse()
    proxies[0].reset_connections()
    expires_in = lock.left() + 0.5  # when the key expires on the unreachable first node
    clock(10.2)
    if how == "renewal":
        eventually(lambda: lease_of(lock).renewal.failed or lock.left() > 28)
    else:
        with pytest.raises(redbolt.NodesUnavailable):
            lock.reacquire()

    proxies[2].clear_faults()  # closing the silent connection triggers another undo
    eventually(lambda: not raw(last, "EXISTS", KEY))
    clock(expires_in - 10.2)
    raw(first, "DEL", KEY)
    other = redbolt.RedLock(
        [server.url for server in servers], KEY, engine=engine_kind, node_timeout=LONG_NODE_TIMEOUT
    )
    assert other.acquire(blocking=False)
    assert not lock.held
    other.release()


def extend_in_a_thread(engine: Engine, key: bytes) -> int:
    return send_request(engine, EXTEND, TOKEN, b"60000", key=key, quorum=3).verdict


def extend_on_a_loop(engine: Engine, key: bytes) -> int:
    async def main() -> int:
        asker = LoopClient(engine)
        try:
            return (await asker.ask(EXTEND, TOKEN, b"60000", key=key, quorum=3)).verdict
        finally:
            asker.close()

    return run(main)


@pytest.mark.parametrize("extend", [extend_in_a_thread, extend_on_a_loop])
def test_node_with_pending_undo_does_not_count_toward_extend_quorum(
    engine_of, valkeys, proxies, clock, extend
) -> None:
    engine, servers = engine_of(*(proxy.url for proxy in proxies)), list(valkeys)[:3]
    assert attempt(engine, lease=60, limit=NODE_TIMEOUT).verdict == GRANTED
    retire_the_silent_connection(engine, proxies, servers[2], clock)
    for server in servers:
        raw(server, "MSET", KEY, TOKEN, "other", TOKEN)
    eventually(lambda: extend(engine, b"other") == GRANTED)  # the same token under another key is unaffected
    assert extend(engine, KEY) == UNDECIDED

    proxies[2].clear_faults()
    eventually(lambda: stored_tokens(servers) == [TOKEN, TOKEN, None])
    wait_for_replies(engine)
    raw(servers[2], "SET", KEY, TOKEN)
    eventually(lambda: extend(engine, KEY) == GRANTED)


def test_node_with_unanswered_delete_does_not_count_toward_extend_quorum(
    engine_of, valkeys, proxies, clock
) -> None:
    """A held lock can have a pending delete if one node rejected its write as an unknown command."""
    proxies[2].clear_faults()
    engine, servers = engine_of(*(proxy.url for proxy in proxies)), list(valkeys)[:3]
    assert attempt(engine, lease=60, quorum=3).verdict == GRANTED
    proxies[2].drop_reply()
    engine.undo(KEY, TOKEN, 0b100)
    eventually(lambda: proxies[2].replies_lost)
    clock(RETIRE_AFTER)
    for server in servers:
        raw(server, "MSET", KEY, TOKEN, "other", TOKEN)
    eventually(lambda: extend_in_a_thread(engine, b"other") == GRANTED)
    assert extend_in_a_thread(engine, KEY) == UNDECIDED


def test_undo_precedes_renewal_when_only_renewal_connection_is_left(
    engine_of, valkeys, proxies, clock
) -> None:
    """Only the renewal connection is left, and the node accepts no new connection."""
    proxies[2].clear_faults()
    engine = engine_of(*(proxy.url for proxy in proxies))
    # The short lease keeps the renewal connection from being probed as idle.
    renewed_lease = acquire_and_renew(engine, lease=4.5)
    clock(1.55)
    renewed_lease.granted(1)
    eventually(lambda: not renewed_lease.renewal.busy)
    proxies[2].refuse()
    proxies[2].drop_reply("EXISTS", then="reset")
    assert send_request(engine, EXISTS, quorum=3).verdict == UNDECIDED
    engine.undo(KEY, TOKEN, 0b100)
    eventually(lambda: not raw(valkeys[2], "EXISTS", KEY), what="the undo was sent")
    raw(valkeys[0], "DEL", KEY)
    eventually(lambda: not renewed_lease.renewal.busy)
    before = renewed_lease.renewal.renewed
    clock(1.55)
    eventually(
        lambda: (
            renewed_lease.renewal.failed
            or renewed_lease.renewal.lost
            or renewed_lease.renewal.renewed > before
        )
    )
    assert renewed_lease.renewal.renewed == before
    renewed_lease.renewal.stop()


def test_write_acknowledged_on_retired_connection_is_undone(engine_of, valkeys, clock) -> None:
    """The node may have executed the write after all deletes on other connections."""
    late = threading.Event()
    first = [expect("SET"), expect_end(), wait(late), send(OK), hang_up()]
    with ScriptedNode(first, answer=by_command(PING=PONG, EXISTS=b":0\r\n", EVAL=b":0\r\n")) as node:
        engine = engine_of(valkeys[0].url, valkeys[1].url, node.url)
        assert attempt(engine, lease=60, limit=NODE_TIMEOUT).verdict == GRANTED
        clock(RETIRE_AFTER)
        eventually(lambda: node.received("EVAL"))
        early = len(node.received("EVAL"))
        late.set()
        wait_for_replies(engine)
        assert len(node.received("EVAL")) > early
        engine.close()


class SlowNode:
    """A node without ``SET IFEQ``. If ``late_error`` is set, the node withholds its replies until it receives
    an extension. It then answers the first command with that error, and confirms the others.
    """

    def __init__(self) -> None:
        self.late_error = ""
        self._unanswered: list[Argv] = []

    def __call__(self, argv: Argv) -> bytes | None:
        if argv[0] == b"SET" and b"IFEQ" in argv:
            return error("ERR syntax error")
        if not self.late_error:
            return b":1\r\n"
        self._unanswered.append(argv)
        if argv[-1] != b"45000":
            return None
        late_error, self.late_error = self.late_error, ""
        return error(late_error) + b":1\r\n" * (len(self._unanswered) - 1)


@pytest.mark.every_case
@pytest.mark.parametrize("on_loop", [False, True], ids=["thread", "loop"])
@pytest.mark.parametrize("late_error", ["NOSCRIPT to a hand-off", "BUSY to an undo"])
def test_extend_vote_is_discarded_if_late_error_reply_triggers_delete(
    engine_of, valkeys, late_error, on_loop
) -> None:
    """The node confirms the extension but then receives the delete, so counting its vote would give a false
    quorum.
    """
    slow, servers, limit_ns = SlowNode(), list(valkeys)[:2], int(LONG_NODE_TIMEOUT * 1e9)

    async def main() -> None:
        sender = LoopClient(engine).connections if on_loop else engine

        async def collect_votes(call, *arguments):
            votes = engine.votes()
            result = call(votes, KEY, *arguments)
            if on_loop:
                await result
            return votes

        async def hand_off(old: bytes, new: bytes, quorum: int) -> int:
            return (
                await collect_votes(
                    sender.attempt, new, Settings(60_000, quorum, 0, limit_ns, HAND_OFF), (old,)
                )
            ).verdict

        def extend(votes, key):
            return sender.request(votes, EXTEND, key, (TOKEN, b"45000"), 3, limit_ns)

        assert await hand_off(b"first", TOKEN, 3) == GRANTED
        for _ in range(3):  # repeat until the scripts are sent by digest
            assert await hand_off(TOKEN, b"first", 3) == GRANTED
            assert await hand_off(b"first", TOKEN, 3) == GRANTED
            assert (await collect_votes(extend)).verdict == GRANTED
        scripts = len(node.received("EVAL"))
        if late_error.startswith("NOSCRIPT"):
            assert await hand_off(TOKEN, b"second", 3) == GRANTED
            slow.late_error = late_error
            assert await hand_off(b"second", TOKEN, 2) == GRANTED
        else:
            slow.late_error = late_error
            sender.undo(KEY, TOKEN, 0b100)
            eventually(lambda: node.received("EVAL")[scripts:])
        votes = await collect_votes(extend)
        assert (votes.verdict, node_votes(votes)[2]) == (UNDECIDED, FAULT)
        eventually(lambda: node.received()[-1].name == "EVAL", what="the delete has followed")

    with ScriptedNode(answer=slow) as node:
        engine = engine_of(*(server.url for server in servers), node.url)
        for server in servers:
            raw(server, "SET", KEY, "first")
        run(main)
        engine.close()


@pytest.mark.timing
def test_retired_connection_is_reset_if_server_never_closes_it(engine_of, clock) -> None:
    """After a plain close, the kernel would still retransmit the connection's deletes."""
    retired, expired = threading.Event(), threading.Event()

    def is_reset(peer) -> None:
        eventually(lambda: was_reset(peer))

    first = [expect("SET"), expect("EVAL"), expect_end(), tell(retired), wait(expired)]
    answer = by_command(PING=PONG, EXISTS=b":0\r\n", EVAL=b":0\r\n")
    with ScriptedNode([*first, Step("is reset", is_reset), hang_up()], answer=answer) as node:
        engine = engine_of(node.url)
        assert attempt(engine, lease=60, limit=0.1).verdict == UNDECIDED
        clock(RETIRE_AFTER)
        with timing_check():
            assert retired.wait(5 * SLACK)
        clock(31)
        expired.set()
        wait_for_replies(engine)
        with timing_check():
            node.check()
        engine.close()
