"""A waiter leaves the server's queue by the script's digest, and also if the server lacks the script."""

from contextlib import suppress

import pytest

import redbolt
from tests.support.clients import client_list, eventually
from tests.support.contenders import TICKETS, WAIT_TIMEOUT
from tests.support.monitor import Monitor

pytestmark = pytest.mark.parametrize("action", ["quit", "leave"])


@pytest.fixture
def wait_once(contenders, notifications_only, action, clock):
    """Lets a semaphore's waiter time out ("quit") or get a permit ("leave"), and returns its ticket. It has
    done so once already, because a connection sends a command's script as text at first.
    """
    contenders.lock_type = "Semaphore"
    options = {"timeout": 600, "renew": False, "node_timeout": 600, "blocking_timeout": 20}
    waiter, holder = contenders.new(**options), contenders.new(**options)

    def wait_once(while_waiting=lambda: None):
        holder.acquire().wait_until_held()
        waiter.acquire()
        contenders.wait_for_tickets(1)
        [ticket] = contenders.ask("ZRANGE", TICKETS, 0, -1)
        while_waiting()
        if action == "quit":
            clock(21)
            with suppress(redbolt.NodesUnavailable):  # its last attempt may meet a closed connection
                assert not waiter.acquisition.result(WAIT_TIMEOUT)
        else:
            holder.release()
            waiter.wait_until_held()
        eventually(lambda: not contenders.ask("ZCARD", TICKETS) or clock(0.2), what="the queue is empty")
        (holder if action == "quit" else waiter).release()
        return ticket.decode()

    wait_once()
    return wait_once


def test_waiter_leaves_by_digest(wait_once, contenders, action):
    with Monitor(contenders.server) as monitor:
        tickets = [wait_once() for _ in range(3)]
        sent = [argv[0] for argv in monitor.seen() if argv[-2:] in [(action, each) for each in tickets]]

    assert len(sent) >= 3
    assert sent.count("EVAL") <= 1  # a thread may have used a second connection


@pytest.mark.parametrize("reconnects", [False, True], ids=["same connection", "new connection"])
def test_waiter_leaves_after_the_scripts_were_flushed(wait_once, contenders, reconnects):
    def flush():
        contenders.ask("SCRIPT", "FLUSH")
        if reconnects:
            own = [each for each in client_list(contenders.server) if each["name"] == "contender1"]
            senders = [each["id"] for each in own if "P" not in each["flags"]]  # not the subscription
            assert [contenders.ask("CLIENT", "KILL", "ID", each) for each in senders]

    wait_once(flush)
