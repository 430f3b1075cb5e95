"""After a failover, a stock stops only if it has lost a change that was reported as done."""

from contextlib import ExitStack

import pytest

import redbolt
from redbolt import OutcomeUnknown, SetupError
from redbolt.local import LocalNodes
from tests.services.stock.helpers import assert_raises
from tests.support.actors import each_api
from tests.support.clients import eventually, raw
from tests.support.proxy import FaultProxy
from tests.support.replicas import SERVER_OPTIONS, Primary

CHAIR = {"chair": 1}
CHANGES = {
    "take": lambda stock: stock.take(CHAIR),
    "reserve": lambda stock: stock.reserve(CHAIR, id="order"),
    "confirm": lambda stock: stock.confirm("held"),
    "add": lambda stock: stock.add(CHAIR),
}

each_change = pytest.mark.parametrize("change", CHANGES)
each_path = pytest.mark.parametrize("pause", [0, 1], ids=["between checks", "with a check"])


class Pair:
    """A primary and its replica, behind one address that a failover moves."""

    def __init__(self, servers, stack):
        self.primary = Primary(servers, stack)
        self.replica = self.primary.add_replica()
        self.front = stack.enter_context(FaultProxy(self.primary.proxy))

    def hold_replication(self):
        """Let the replica catch up, and then keep all further changes from it."""
        raw(self.primary.server, "SET", "caught up", 1)
        eventually(lambda: raw(self.replica.server, "EXISTS", "caught up"))
        self.replica.hold()

    def fail_over(self):
        self.replica.promote()
        self.front.redirect(self.replica.server)
        self.front.reset_connections()


@pytest.fixture(scope="module")
def _two_servers():
    with LocalNodes(2, config=SERVER_OPTIONS) as servers:
        yield servers


@pytest.fixture
def pair(_two_servers, _used_servers):
    _used_servers.use(_two_servers)
    with ExitStack() as stack:
        yield Pair(_two_servers, stack)
        redbolt.close()


@pytest.fixture
def open_shop(pair, new_worker):
    """Return a factory for a stock whose replica has all changes so far, and will get no further ones."""

    def open_shop(**options):
        stock = new_worker(pair.front.url, **options)
        stock.add({"chair": 12})
        stock.reserve(CHAIR, id="held")
        stock.reserve(CHAIR, id="also held")
        stock.reserve(CHAIR, id="loads the script")
        stock.confirm("loads the script")
        pair.hold_replication()
        return stock

    return open_shop


@each_change
@each_path
def test_failover_that_loses_a_reported_change_stops_the_sales(pair, open_shop, clock, change, pause):
    stock = open_shop(replicas=0)
    clock(pause)
    CHANGES[change](stock)
    pair.fail_over()

    with pytest.raises(SetupError, match="has lost changes"):
        stock.take(CHAIR)


@each_change
@each_path
def test_change_that_its_replica_did_not_confirm_is_no_evidence(pair, open_shop, clock, change, pause):
    stock = open_shop(replicas=1, node_timeout=0.5)
    clock(pause)
    assert_raises(OutcomeUnknown, CHANGES[change], stock)
    pair.fail_over()

    clock(1)
    assert redbolt.Stock(pair.front.url, replicas=0).take(CHAIR) == {"chair": 8}


@each_api
@each_change
@each_path
def test_failover_during_the_wait_for_the_replica_is_no_loss(pair, open_shop, clock, change, pause):
    stock = open_shop(node_timeout=20)
    clock(pause)
    with pair.primary.on_stall(pair.fail_over):
        CHANGES[change](stock)

    clock(1)
    assert stock.take(CHAIR) == {"chair": {"add": 9, "confirm": 8}.get(change, 7)}
