"""A `Stock` with ``replicas=n`` stops deducting once it knows that too few replicas answer."""

import pytest

import redbolt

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
