"""After `install`, a server that admits no connection of redbolt fails no call of a connected client."""

from importlib import import_module

import pytest

from tests.compat.proxies import FullProxy
from tests.support.clients import SLACK, raw

REFUSALS = {"hangs_up": b"", "other_words": b"-ERR your plan allows no further connection\r\n"}


@pytest.fixture
def way():
    return "install"


@pytest.fixture(params=["redis", "valkey"])
def library(request):
    return request.param


@pytest.fixture
def proxy(valkey):
    with FullProxy(valkey) as proxy:
        yield proxy


def use_locks(side, client, valkey):
    for _ in range(3):
        with side.ours(client, "report", timeout=60, blocking=False) as lock:
            assert raw(valkey, "GET", "report") == lock.local.token
    assert not raw(valkey, "EXISTS", "report")


@pytest.mark.gate
@pytest.mark.slow
@pytest.mark.parametrize("refusal", REFUSALS)
def test_the_client_sends_if_the_server_turns_redbolt_away(side, valkey, proxy, refusal):
    client = side.connect(proxy)
    side.do(client.ping())
    proxy.fill(REFUSALS[refusal])
    use_locks(side, client, valkey)


@pytest.mark.timing
def test_the_client_retries_if_the_server_leaves_redbolt_waiting(side, library, valkey, proxy):
    retry = side.retry(import_module(f"{library}.backoff").NoBackoff(), 1)
    repeated = [import_module(f"{library}.exceptions").TimeoutError]
    client = side.connect(proxy, retry=retry, retry_on_error=repeated, socket_timeout=0.5 * SLACK)
    side.do(client.ping())
    proxy.fill("waiting")
    use_locks(side, client, valkey)
