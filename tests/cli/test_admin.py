"""`redbolt.admin`: the Python API for `who`, `ls` and `reset`."""

import os
import subprocess
import sys

import fakeredis
import pytest
import redis

import redbolt
from redbolt import Node, NodesUnavailable, admin
from redbolt.local import LocalNodes, isolated_locks
from tests.support.clients import LONG_NODE_TIMEOUT


class CustomConnection(redis.Connection):
    pass


SERVER_FORMS = {
    "url": lambda url: url,
    "list": lambda url: [url],
    "node": Node.from_url,
    "client": redis.Redis.from_url,
    "own class, text": lambda url: redis.Redis.from_url(
        url, connection_class=CustomConnection, decode_responses=True
    ),
}


def make_job(servers, **options):
    return redbolt.once(servers, "report", "24h", node_timeout=LONG_NODE_TIMEOUT, **options)(lambda: True)


@pytest.mark.parametrize("form", SERVER_FORMS)
def test_who_and_ls_find_a_lock_and_reset_makes_a_job_due(valkey, form):
    servers, job = SERVER_FORMS[form](valkey.url), make_job(valkey.url, prefix="shop:")
    with redbolt.Lock(valkey.url, "order", prefix="shop:", node_timeout=LONG_NODE_TIMEOUT):
        [held] = admin.who(servers, "order", prefix="shop:")
        assert (held.name, held.kind, held.pid) == ("shop:order", "lock", os.getpid())
        assert admin.who(servers, "order")[0].kind is None
        assert [entry.name for entry in admin.ls(servers, "o*", prefix=b"shop:")] == ["shop:order"]
    assert [job(), job()] == [True, None]
    assert admin.reset(servers, "report") is False
    assert admin.reset(servers, "report", prefix="shop:") is True
    assert job()


@pytest.mark.parametrize("prefix", ["*", "?", "[a]", "\\"])
def test_ls_treats_wildcards_in_the_prefix_literally(valkey, prefix):
    locks = redbolt.connect(valkey.url, node_timeout=LONG_NODE_TIMEOUT)
    with locks.lock("ax"), locks.lock("x"), locks.lock(f"{prefix}x"):
        assert [held.name for held in admin.ls(valkey.url, "x", prefix=prefix)] == [f"{prefix}x"]


@pytest.mark.slow
def test_unreachable_servers_are_reported_and_reset_needs_a_quorum():
    with LocalNodes(3) as nodes:
        urls = [node.url for node in nodes]
        nodes[0].kill()
        assert make_job(urls)()
        assert [bool(held.error) for held in admin.who(urls, "report")] == [True, False, False]
        assert [(held.name, bool(held.error)) for held in admin.ls(urls, "order:*")] == [("", True)]
        assert admin.reset(",".join(urls), "report")
        nodes[1].kill()
        with pytest.raises(NodesUnavailable, match="'report' could not be reset") as caught:
            admin.reset(urls, "report")
        assert len(caught.value.causes) == 2


@pytest.mark.slow
def test_an_isolated_test_does_not_reset_the_real_job(valkey):
    job = make_job(valkey.url)
    assert job()
    with isolated_locks():
        assert [job(), job()] == [True, None]
        assert admin.reset(valkey.url, "report")
        assert job()
    assert job() is None


def test_reset_with_a_fake_client_raises_outside_isolation():
    with pytest.raises(LookupError, match="redbolt_isolated"):
        admin.reset(fakeredis.FakeRedis(), "report")


@pytest.mark.slow
def test_importing_admin_does_not_import_click_or_kazoo():
    code = "import sys, redbolt.admin; assert not {'click', 'kazoo'} & set(sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True)
