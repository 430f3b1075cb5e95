"""Fixtures for the servers and the scenario in which a rule is checked."""

from contextlib import ExitStack, closing
from dataclasses import replace
from urllib.parse import urlsplit

import pytest
import redis
import redis.asyncio

from redbolt._locks.holders import periodic_checks
from tests.locks.zookeeper.conftest import zookeepers  # noqa: F401
from tests.support.databases import mariadb, postgresql  # noqa: F401
from tests.support.other_servers import kvrocks, sentinel_failover, twemproxy  # noqa: F401
from tests.support.proxy import FaultProxy
from tests.system.conformance.scenario import Scenario


@pytest.fixture
def twemproxy_shards(request, valkeys):
    return request.getfixturevalue("twemproxy"), valkeys


@pytest.fixture
def servers(request, engine_kind, case, monkeypatch):
    deployment = case[0]
    monkeypatch.setenv("REDBOLT_ENGINE", engine_kind)
    monkeypatch.setattr(periodic_checks, "_POLL_INTERVAL_S", 0.02)  # the leak check waits for the last poll
    with closing(deployment.connect(request.getfixturevalue(deployment.fixture))) as instance:
        yield instance


@pytest.fixture
def scenario(servers, case):
    deployment, lock_type, callers = case
    lock_type = replace(lock_type, features=deployment.features(lock_type))
    with closing(Scenario(lock_type, servers, deployment.capabilities, callers)) as instance:
        yield instance


@pytest.fixture
def _shared_servers(request):
    if "case" in request.fixturenames:
        request.getfixturevalue(request.getfixturevalue("case")[0].fixture)


@pytest.fixture(autouse=True)
def _isolate_test(_shared_servers, _isolate_test):
    """Start the shared servers before the file descriptor leak check begins, since they outlive the test."""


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
