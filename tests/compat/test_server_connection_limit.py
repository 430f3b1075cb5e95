"""After `install`, a connected client still works if the server accepts no connection from redbolt."""

from importlib import import_module

import pytest

from tests.compat.proxies import ConnectionLimitProxy
from tests.support.clients import SLACK, raw

REFUSALS = {"hangs_up": b"", "other_words": b"-ERR your plan allows no further connection\r\n"}


@pytest.fixture
def mode():
    return "install"


@pytest.fixture(params=["redis", "valkey"])
def library(request):
    return request.param


@pytest.fixture
def proxy(valkey):
    with ConnectionLimitProxy(valkey) as proxy:
        yield proxy


def use_locks(harness, client, valkey):
    for _ in range(3):
        with harness.redbolt_lock(client, "report", timeout=60, blocking=False) as lock:
            assert raw(valkey, "GET", "report") == lock.local.token
    assert not raw(valkey, "EXISTS", "report")


@pytest.mark.gate
@pytest.mark.slow
@pytest.mark.parametrize("refusal", REFUSALS)
def test_lock_falls_back_to_the_client_if_new_connections_are_rejected(harness, valkey, proxy, refusal):
    client = harness.connect(proxy)
    harness.resolve(client.ping())
    proxy.reject_new_connections(REFUSALS[refusal])
    use_locks(harness, client, valkey)


@pytest.mark.timing
def test_retry_falls_back_to_the_client_if_new_connections_hang(harness, library, valkey, proxy):
    retry = harness.retry(import_module(f"{library}.backoff").NoBackoff(), 1)
    retried_errors = [import_module(f"{library}.exceptions").TimeoutError]
    client = harness.connect(proxy, retry=retry, retry_on_error=retried_errors, socket_timeout=0.5 * SLACK)
    harness.resolve(client.ping())
    proxy.reject_new_connections("waiting")
    use_locks(harness, client, valkey)
