"""The guarantees of stocks and rate limiters hold only if the server loses no data."""

import pytest

import redbolt
from redbolt.local import LocalNodes
from tests.support.clients import raw

pytestmark = pytest.mark.parametrize("is_durable", [False, True], ids=["writes lost", "writes kept"])


@pytest.fixture
def own_node():
    with LocalNodes(aof=True) as (node,):
        yield node


def stop_writing_to_disk(node):
    raw(node, "CONFIG", "SET", "appendonly", "no")


def crash_and_restart(node):
    node.kill()
    node.start(empty=False)
    redbolt.close()


def test_a_restart_oversells_unless_each_write_is_on_disk(own_node, is_durable):
    stock = redbolt.Stock(own_node.url, node_timeout=30)
    stock.add({"chair": 1})
    if not is_durable:
        stop_writing_to_disk(own_node)
    stock.take({"chair": 1}, id="first")

    crash_and_restart(own_node)

    if is_durable:
        assert stock.order("first").state == "sold"
        with pytest.raises(redbolt.OutOfStock):
            stock.take({"chair": 1}, id="second")
    else:
        assert stock.order("first") is None
        with pytest.raises(redbolt.SetupError, match="has lost changes"):
            stock.take({"chair": 1}, id="second")
        careless = redbolt.Stock(own_node.url, node_timeout=30, fail_on_data_loss=False)
        assert careless.take({"chair": 1}, id="second") == {"chair": 0}


def test_restart_lets_callers_exceed_a_rate_limit_unless_each_write_is_on_disk(own_node, is_durable):
    limiter = redbolt.RateLimiter(own_node.url, "sms", "5/h", blocking=False, node_timeout=30)
    assert limiter.acquire(2)
    if not is_durable:
        stop_writing_to_disk(own_node)
    assert limiter.acquire(3)
    assert not limiter.acquire()

    crash_and_restart(own_node)

    assert limiter.peek().remaining == (0 if is_durable else 3)
