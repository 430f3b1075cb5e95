"""Changing a RedLock's server list, and the warning about a misconfigured server."""

from itertools import combinations

import pytest

import redbolt
import redbolt.asyncio
from redbolt._redis.engine import setup_faults
from redbolt.local import LocalNodes
from tests.support.actors import each_api
from tests.support.clients import eventually, raw, urls_of
from tests.support.proxy import FaultProxy

pytestmark = pytest.mark.usefixtures("forced_engine")


def allows_two_holders(valkeys, old, new):
    """Whether the new list grants a lock that some bare majority of the old list has granted."""
    for majority in combinations(old, len(old) // 2 + 1):
        name = f"{old}:{new}:{majority}"
        for index in majority:
            raw(valkeys[int(index)], "SET", name, "holder", "PX", 60_000)
        lock = redbolt.RedLock([valkeys[int(index)].url for index in new], name, node_timeout=2)
        if lock.acquire(blocking=False):
            lock.release()
            return True
    return False


@pytest.mark.parametrize("longer", ["01", "012", "0123", "01234"])
def test_adding_or_removing_one_server_preserves_mutual_exclusion(valkeys, longer):
    assert not allows_two_holders(valkeys, longer[:-1], longer)
    assert not allows_two_holders(valkeys, longer, longer[:-1])


@pytest.mark.parametrize("old", ["0", "013"])
def test_adding_two_servers_or_swapping_one_allows_two_holders(valkeys, old):
    assert allows_two_holders(valkeys, old, "012")


@pytest.fixture(scope="module")
def password_server():
    with LocalNodes(1, password="right") as nodes:
        raw(nodes[0], "ACL", "SETUSER", "reader", "on", ">hunter2", "~*", "+@all", "-set")
        yield nodes[0]


@pytest.fixture(params=["named", "manager", "Locker"])
def use_lock(request, actors, monkeypatch, caplog):
    """Acquire a new lock on some URLs, and return the warnings so far."""
    monkeypatch.setattr(setup_faults, "_warned", {})
    api = redbolt if actors.api == "threads" else redbolt.asyncio
    actor = actors.new()
    names = map(str, range(100_000))

    def use(urls):
        if request.param == "named":
            lock = api.RedLock(urls, next(names))
            assert actor.do(lock.acquire)
            actor.do(lock.release)
        elif request.param == "manager":
            assert actor.do(lambda: api.RedLock(urls).lock(next(names), 10_000))
        else:
            assert actor.do(lambda: api.Locker(urls).acquire(next(names), 10))
        return [record.getMessage() for record in caplog.records if record.name == "redbolt"]

    return use


@each_api
@pytest.mark.slow
@pytest.mark.gate
@pytest.mark.parametrize("credentials", [":hunter2@", "", "reader:hunter2@"])
def test_auth_error_that_arrives_after_the_quorum_warns_once(valkeys, password_server, use_lock, credentials):
    with FaultProxy(password_server) as proxy:
        proxy.delay(down=0.02)
        urls = [*urls_of(valkeys)[:2], f"redis://{credentials}127.0.0.1:{proxy.port}"]
        eventually(lambda: use_lock(urls))
        [message] = use_lock(urls)
    assert f"127.0.0.1:{proxy.port}" in message
    assert "hunter2" not in message


@each_api
def test_a_server_that_is_down_does_not_warn(valkeys, proxy, use_lock):
    proxy.refuse()
    for _ in range(5):
        assert not use_lock([*urls_of(valkeys)[1:3], proxy.url])
