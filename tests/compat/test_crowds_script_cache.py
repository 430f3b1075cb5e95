"""A waiter in a crowd quits the queue by the script's digest, and also if the server lacks the script."""

import pytest
from redis.backoff import NoBackoff

from tests.support.clients import client_list, eventually
from tests.support.crowds import TIMEOUT, in_crowd
from tests.support.monitor import Monitor

pytestmark = in_crowd


@pytest.fixture
def take_turn(harness, callers, contenders, valkey, clock):
    """Lets a waiter join, get the lock and quit, and returns its ticket. It has done so once already,
    because a connection sends a command's script as text at first.
    """
    client = callers.connect(valkey, retry=harness.retry(NoBackoff(), 1))

    def take_turn(while_waiting=lambda: None):
        acquiring = callers.start(callers.lock(client).acquire)
        ticket = contenders.await_join()
        contenders.await_watcher()
        while_waiting()
        contenders.release()
        assert acquiring.result(TIMEOUT)
        eventually(lambda: not contenders.waiters() or clock(0.2), what="the waiter has quit the queue")
        contenders.acquire()
        return ticket.decode()

    take_turn()
    return take_turn


def test_waiter_quits_by_digest(take_turn, valkey):
    with Monitor(valkey) as monitor:
        tickets = [take_turn() for _ in range(3)]
        sent = [argv[0] for argv in monitor.seen() if argv[-2:] in [("quit", each) for each in tickets]]

    assert len(sent) >= 3
    assert sent.count("EVAL") <= 1  # a thread may have used a second connection


@pytest.mark.parametrize("reconnects", [False, True], ids=["same connection", "new connection"])
def test_waiter_quits_after_the_scripts_were_flushed(take_turn, contenders, valkey, reconnects):
    def flush():
        contenders.client.script_flush()
        if reconnects:
            senders = [each for each in client_list(valkey) if each["cmd"] in ("set", "eval", "evalsha")]
            assert [contenders.client.client_kill_filter(_id=each["id"]) for each in senders]

    take_turn(flush)
