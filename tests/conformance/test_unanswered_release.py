"""An unanswered release never hides a loss, because a retry cannot tell what the first request did."""

from contextlib import ExitStack
from urllib.parse import urlsplit

import pytest
import redis
import redis.asyncio

from redbolt import ReleaseUnconfirmed
from tests.conformance.cases import rule
from tests.conformance.entry_styles import WITH_STATEMENT
from tests.conformance.scenario import TIMEOUT
from tests.conformance.test_conformance import is_loss, snapshot_held_by_other_client
from tests.support.clients import eventually
from tests.support.proxy import FaultProxy


@pytest.fixture
def proxies(servers, monkeypatch):
    """Put a proxy in front of each server, for all locks of the scenario."""
    with ExitStack() as stack:
        fault_proxies, urls = [], []
        for url in servers.urls:
            parts = urlsplit(url)
            fault_proxies.append(stack.enter_context(FaultProxy((parts.hostname, parts.port))))
            urls.append(
                url.replace(
                    f"{parts.hostname}:{parts.port}", f"{fault_proxies[-1].host}:{fault_proxies[-1].port}"
                )
            )
        monkeypatch.setattr(servers, "urls", urls)

        if hasattr(servers, "client"):
            servers.client = stack.enter_context(redis.Redis.from_url(urls[0]))
            servers.async_client = redis.asyncio.Redis.from_url(urls[0])
        yield fault_proxies


@rule("direct", lambda lock_type: lock_type.leased and lock_type.confirms_release)
def test_unanswered_release_does_not_hide_a_lost_lock(proxies, scenario):
    held_snapshot = snapshot_held_by_other_client(scenario)
    hold = scenario.enter(WITH_STATEMENT, False)
    scenario.servers.wait_for_writes()
    in_use = [proxy for proxy in proxies if proxy.connections]
    for proxy in in_use:
        proxy.blackhole("up")
    scenario.servers.restore(held_snapshot)

    hold.may_leave.set_result(None)
    eventually(lambda: hold.ended.done() or all(proxy.has_lost_bytes for proxy in in_use), TIMEOUT)
    for proxy in in_use:
        proxy.clear_faults()

    error = hold.ended.result(TIMEOUT)
    unconfirmed = redis.ConnectionError if scenario.type.name == "compat" else ReleaseUnconfirmed
    assert is_loss(scenario, error) or isinstance(error, unconfirmed), error
    for before, after in zip(held_snapshot, scenario.servers.snapshot(), strict=True):
        assert before.items() <= after.items()
