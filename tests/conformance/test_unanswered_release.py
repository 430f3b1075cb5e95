"""A release whose request gets no answer never hides a loss: a second request cannot tell what it did."""

from contextlib import ExitStack
from urllib.parse import urlsplit

import pytest
import redis
import redis.asyncio

from redbolt import ReleaseUnconfirmed
from tests.conformance.cases import rule
from tests.conformance.scene import LIMIT
from tests.conformance.test_conformance import as_another_client_holds_it, is_loss
from tests.conformance.ways import STATEMENT
from tests.support.clients import eventually
from tests.support.proxy import FaultProxy


@pytest.fixture
def proxies(servers, monkeypatch):
    """One in front of each server, for all locks of the scene."""
    with ExitStack() as stack:
        made, urls = [], []
        for url in servers.urls:
            parts = urlsplit(url)
            made.append(stack.enter_context(FaultProxy((parts.hostname, parts.port))))
            urls.append(url.replace(f"{parts.hostname}:{parts.port}", f"{made[-1].host}:{made[-1].port}"))
        monkeypatch.setattr(servers, "urls", urls)

        if hasattr(servers, "client"):
            servers.client = stack.enter_context(redis.Redis.from_url(urls[0]))
            servers.async_client = redis.asyncio.Redis.from_url(urls[0])
        yield made


@rule("direct", lambda lock_type: lock_type.leased and lock_type.confirms_release)
def test_a_loss_is_not_taken_for_the_work_of_an_unanswered_release(proxies, scene):
    taken = as_another_client_holds_it(scene)
    visit = scene.enter(STATEMENT, False)
    scene.servers.wait_for_writes()
    in_use = [proxy for proxy in proxies if proxy.connections]
    for proxy in in_use:
        proxy.swallow("up")
    scene.servers.restore(taken)

    visit.may_leave.set_result(None)
    eventually(lambda: visit.ended.done() or all(proxy.has_lost_bytes for proxy in in_use), LIMIT)
    for proxy in in_use:
        proxy.heal()

    error = visit.ended.result(LIMIT)
    unconfirmed = redis.ConnectionError if scene.type.name == "compat" else ReleaseUnconfirmed
    assert is_loss(scene, error) or isinstance(error, unconfirmed), error
    for before, after in zip(taken, scene.servers.snapshot(), strict=True):
        assert before.items() <= after.items()
