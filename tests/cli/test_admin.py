"""`redbolt.admin`: what `who`, `ls` and `reset` do, from Python."""

import os
import subprocess
import sys

import fakeredis
import pytest
import redis

import redbolt
from redbolt import Node, NodesUnavailable, admin
from redbolt.local import LocalNodes, isolated_locks
from tests.support.clients import PATIENT


class OwnConnection(redis.Connection):
    pass


FORMS = {
    "url": lambda url: url,
    "list": lambda url: [url],
    "node": Node.from_url,
    "client": redis.Redis.from_url,
    "own class, text": lambda url: redis.Redis.from_url(
        url, connection_class=OwnConnection, decode_responses=True
    ),
}


def job_on(servers, **options):
    return redbolt.once(servers, "report", "24h", node_timeout=PATIENT, **options)(lambda: True)


@pytest.mark.parametrize("form", FORMS)
def test_locks_are_found_and_a_job_is_due_again(valkey, form):
    servers, job = FORMS[form](valkey.url), job_on(valkey.url, prefix="shop:")
    with redbolt.Lock(valkey.url, "order", prefix="shop:", node_timeout=PATIENT):
        [held] = admin.who(servers, "order", prefix="shop:")
        assert (held.name, held.kind, held.pid) == ("shop:order", "lock", os.getpid())
        assert admin.who(servers, "order")[0].kind is None
        assert [one.name for one in admin.ls(servers, "o*", prefix=b"shop:")] == ["shop:order"]
    assert [job(), job()] == [True, None]
    assert admin.reset(servers, "report") is False
    assert admin.reset(servers, "report", prefix="shop:") is True
    assert job()


@pytest.mark.parametrize("prefix", ["*", "?", "[a]", "\\"])
def test_a_prefix_has_no_wildcards(valkey, prefix):
    locks = redbolt.connect(valkey.url, node_timeout=PATIENT)
    with locks.lock("ax"), locks.lock("x"), locks.lock(f"{prefix}x"):
        assert [held.name for held in admin.ls(valkey.url, "x", prefix=prefix)] == [f"{prefix}x"]


@pytest.mark.slow
def test_servers_that_do_not_answer():
    with LocalNodes(3) as nodes:
        urls = [node.url for node in nodes]
        nodes[0].kill()
        assert job_on(urls)()
        assert [bool(held.error) for held in admin.who(urls, "report")] == [True, False, False]
        assert [(held.name, bool(held.error)) for held in admin.ls(urls, "order:*")] == [("", True)]
        assert admin.reset(",".join(urls), "report")
        nodes[1].kill()
        with pytest.raises(NodesUnavailable, match="'report' could not be reset") as caught:
            admin.reset(urls, "report")
        assert len(caught.value.causes) == 2


@pytest.mark.slow
def test_an_isolated_test_does_not_reset_the_real_job(valkey):
    job = job_on(valkey.url)
    assert job()
    with isolated_locks():
        assert [job(), job()] == [True, None]
        assert admin.reset(valkey.url, "report")
        assert job()
    assert job() is None


def test_a_fake_client_needs_isolation():
    with pytest.raises(LookupError, match="redbolt_isolated"):
        admin.reset(fakeredis.FakeRedis(), "report")


@pytest.mark.slow
def test_it_needs_no_extra():
    code = "import sys, redbolt.admin; assert not {'click', 'kazoo'} & set(sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True)
