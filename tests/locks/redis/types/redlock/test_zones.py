"""Key restoration and split votes on real servers. test_zones_virtual_time.py simulates more topologies and
rounds.
"""

import threading
from contextlib import ExitStack

import pytest

import redbolt
from redbolt._locks.redis.waiting import split_vote
from tests.support.actors import each_api
from tests.support.clients import eventually, raw, urls_of
from tests.support.proxy import FaultProxy
from tests.support.timing_checks import timing_check


@pytest.fixture
def servers(valkeys):
    return list(valkeys)[:3]


@pytest.fixture
def proxies(servers):
    with ExitStack() as stack:
        yield [stack.enter_context(FaultProxy(server)) for server in servers]
        redbolt.close()


def keys_on(servers):
    return [raw(server, "EXISTS", "name") for server in servers]


def hold(actors, urls, style):
    """Acquire the lock on all servers. Returns the calls that extend and release it."""
    with actors.lock_on(urls, "connect", quorum=3):
        pass
    if style == "manager":
        manager = actors.lock_on(urls, None, None)
        token = manager.lock("name", 60_000)["token"]
        return lambda: manager.extend("name", token, 60_000), lambda: manager.unlock("name", token)

    lock = actors.lock_on(urls, lock_type="RedLock" if style == "extend" else "ReentrantRedLock")
    assert lock.acquire()
    return (
        lock.reacquire if style == "extend" else lambda: lock.acquire() and not lock.release(),
        lock.release,
    )


@each_api
@pytest.mark.parametrize("style", ["extend", "re-entry", "manager"])
def test_one_extension_restores_the_key_on_a_restarted_server(actors, servers, style, clock):
    extend, release = hold(actors, urls_of(servers), style)
    for server in servers:
        eventually(lambda: keys_on(servers) == [1, 1, 1])
        with actors.lock_on(urls_of(servers), "no reply is pending", quorum=3):
            pass
        server.kill()
        server.start(empty=True)
        clock(1)
        assert extend()
    release()
    eventually(lambda: keys_on(servers) == [0, 0, 0])


@each_api
@pytest.mark.parametrize("style", ["extend", "re-entry", "manager"])
def test_extension_restores_the_key_on_a_server_slower_than_the_quorum(
    actors, servers, proxies, style, clock
):
    extend, release = hold(actors, urls_of(proxies), style)
    eventually(lambda: raw(servers[2], "DEL", "name"))
    proxies[2].delay(up=0.03)
    clock(1)
    assert extend()
    eventually(lambda: keys_on(servers) == [1, 1, 1])
    release()
    eventually(lambda: keys_on(servers) == [0, 0, 0])


@each_api
@pytest.mark.parametrize("was_lost", [False, True])
def test_extend_then_unlock_by_another_client_leaves_no_restored_key(actors, servers, proxies, was_lost):
    extend, _ = hold(actors, urls_of(proxies), "manager")
    token = eventually(lambda: raw(servers[2], "GET", "name"))
    if was_lost:
        raw(servers[2], "DEL", "name")
    proxies[2].delay(up=0.05)
    assert extend()
    assert redbolt.RedLock(urls_of(servers), quorum=3).unlock("name", token)

    with actors.lock_on(urls_of(proxies), "all earlier commands have arrived", quorum=3):
        assert keys_on(servers) == [0, 0, 0]


@each_api
@pytest.mark.timing
def test_manager_with_default_timeout_restores_key_on_high_latency_server(actors, servers, proxies):
    manager = actors.classes.RedLock(urls_of(proxies), engine=actors.engine_kind)
    for _ in range(20):
        manager.unlock("name", "connect")
    token = manager.lock("name", 60_000)["token"]
    eventually(lambda: raw(servers[2], "DEL", "name"))
    proxies[2].delay(0.06, 0.06)
    assert manager.extend("name", token, 60_000)
    with timing_check():
        assert keys_on(servers) == [1, 1, 1]


def test_restore_that_follows_a_concurrent_unlock_is_undone(actors, servers, monkeypatch):
    def unlock_then_restore(*arguments, restore=redbolt._locks.redis.operations.by_key.restore):
        release()
        return restore(*arguments)

    extend, release = hold(actors, urls_of(servers), "manager")
    eventually(lambda: raw(servers[2], "DEL", "name"))
    monkeypatch.setattr("redbolt._locks.redis.operations.by_key.restore", unlock_then_restore)
    assert not extend()
    eventually(lambda: keys_on(servers) == [0, 0, 0])


@each_api
def test_resume_restores_key_on_server_that_lacks_it(actors, servers):
    for server in servers[:2]:
        raw(server, "SET", "name", "passed on")
    with actors.lock_on(urls_of(servers), "connect", quorum=3):
        pass
    lock = actors.lock_on(urls_of(servers))
    resumed = lock.resume("passed on")
    with resumed if actors.api == "threads" else type(lock)(actors, resumed):
        eventually(lambda: keys_on(servers) == [1, 1, 1])


@each_api
@pytest.mark.parametrize("options", [{"blocking": False}, {"blocking_timeout": 0}])
@pytest.mark.parametrize("third", ["taken", "dead"])
def test_last_attempt_is_retried_after_a_split_vote(actors, servers, proxies, monkeypatch, options, third):
    def contender_undoes_its_attempt(bound):
        raw(servers[1], "DEL", "name")
        return 0

    lock = actors.lock_on(urls_of(proxies), node_timeout=10)
    raw(servers[1], "SET", "name", "one contender")
    raw(servers[2], "SET", "name", "another")
    proxies[1].delay(down=0.05)
    if third == "dead":
        proxies[2].refuse()
    monkeypatch.setattr(split_vote, "jitter", contender_undoes_its_attempt)
    assert lock.acquire(**options)
    lock.release()


@pytest.mark.slow
@pytest.mark.gate(whole=True)
@pytest.mark.parametrize(("tokens", "warns"), [("ab", True), ("aa", False)])
def test_skipped_job_warns_only_if_no_host_has_a_quorum(forced_engine, servers, caplog, tokens, warns):
    for server, token in zip(servers, tokens, strict=False):
        raw(server, "SET", "name", token)
    assert redbolt.once(urls_of(servers), "name", every=60)(lambda: "ran")() is None
    assert ("is skipped" in caplog.text) == warns


@each_api
@pytest.mark.slow
@pytest.mark.timing
def test_simultaneous_acquires_from_three_zones_have_one_winner(actors, servers, background):
    together = threading.Barrier(3)

    def work(near):
        with ExitStack() as stack:
            routes = [stack.enter_context(FaultProxy(server)) for server in servers]
            for route in routes[:near] + routes[near + 1 :]:
                route.delay(0.002, 0.002)
            for number in range(100):
                lock = actors.lock_on(urls_of(routes), f"job:{number}")
                together.wait(30)
                yield lock.acquire(blocking=False)

    winners = list(map(sum, zip(*background.map(list, map(work, range(3))), strict=True)))
    assert max(winners) == 1
    assert winners.count(0) <= 1
