"""With ``replicas=n``, calls fail early once they know that too few replicas answer."""

import pytest

import redbolt
from tests.system.replicas.calls import LEASE, as_callback

pytestmark = pytest.mark.heavy

CART = {"apple": 1}


@pytest.mark.parametrize("method", ["take", "reserve"])
def test_stock_refuses_before_it_deducts_until_the_replica_is_back(primary, replica, new, clock, method):
    options = {"replicas": 1, "replica_timeout": 5}
    stock = new("Stock", **options)
    stock.set({"apple": 10})
    replica.kill()
    primary.speed_up(clock, 2)

    with pytest.raises(redbolt.OutcomeUnknown):
        getattr(stock, method)(CART, id="first")
    for each in stock, new("Stock", **options):
        with pytest.raises(redbolt.NodesUnavailable, match="0 of 1 replicas"):
            getattr(each, method)(CART, id="second")
    assert stock.available("apple") == 9

    replica.restart()
    primary.speed_up(clock, 0)
    getattr(stock, method)(CART, id="second")
    assert new("Stock", url=replica.server.url, replicas=0).available("apple") == 8


def test_once_does_not_repeat_a_release_that_lacks_only_its_replica(primary, replica, actors, clock):
    def work():
        replica.kill()
        primary.proxy.packets.clear()
        primary.speed_up(clock, 6)

    job = redbolt.once(
        primary.url, "job", "1h", timeout=LEASE, replicas=1, replica_timeout=5, node_timeout=20
    )
    with pytest.raises(redbolt.ReleaseUnconfirmed, match="0 of 1 replicas"):
        actors.do(job(as_callback(actors, work)))
    assert primary.proxy.waits == [1]
