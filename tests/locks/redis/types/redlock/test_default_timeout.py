"""With the default node timeout, a `RedLock` waits as long as a `Lock`, but not for a silent minority."""

from contextlib import ExitStack

import pytest

import redbolt
from tests.support.actors import each_api
from tests.support.all_nodes import wait_for_writes
from tests.support.clients import eventually, raw, urls_of
from tests.support.lock_uses import reported_timeout_ms
from tests.support.proxy import FaultProxy
from tests.support.requests import InBackground

pytestmark = each_api


@pytest.fixture
def proxies(valkeys):
    with ExitStack() as stack:
        fault_proxies = [stack.enter_context(FaultProxy(node)) for node in list(valkeys)[:3]]
        yield fault_proxies
        for proxy in fault_proxies:
            proxy.clear_faults()
        redbolt.close()


@pytest.fixture
def make_lock(actors, proxies, valkeys):
    """Return a factory of locks with default settings, whose engine has measured a low latency."""

    def make(kind="RedLock", name="name", **options):
        return getattr(actors.classes, kind)(urls_of(proxies), name, engine=actors.engine_kind, **options)

    # Warm up under another name: after many holds, a lock yields to other processes, which uses up part of
    # its next acquire's timeout.
    for _ in range(40):
        with make(name="warm-up"):
            pass
    # Wait for all three servers, so that no warm-up reply is still pending and times out during the test.
    with make(name="warm-up", quorum=3):
        pass
    wait_for_writes(list(valkeys)[:3])
    return make


@pytest.mark.parametrize("kind", ["RedLock", "ReentrantRedLock"])
def test_acquire_and_release_survive_latency_spike_on_all_servers(make_lock, proxies, kind):
    lock = make_lock(kind)
    with lock:
        for proxy in proxies:
            proxy.delay(down=0.1)
    assert lock.acquire(blocking=False)
    lock.release()


@pytest.mark.slow
@pytest.mark.gate
@pytest.mark.parametrize("timeout", [None, 0.8])
def test_redlock_waits_one_second_for_unresponsive_majority(make_lock, proxies, timeout):
    for proxy in proxies[1:]:
        proxy.hold()
    assert reported_timeout_ms(make_lock(timeout=timeout)) == 1000


@pytest.mark.timing
def test_split_vote_waits_only_briefly_for_unresponsive_server(make_lock, proxies, valkeys):
    raw(valkeys[0], "SET", "name", "somebody else's")
    proxies[2].hold()
    assert reported_timeout_ms(make_lock()) < 500


@pytest.mark.timing
def test_waiter_quickly_marks_unresponsive_queue_server_unavailable(make_lock, proxies, valkeys, engine_of):
    for node in valkeys:
        raw(node, "SET", "name", "somebody else's", "PX", 900)
    min(proxies, key=lambda proxy: redbolt.Node.from_url(proxy.url).address).hold()

    waiter = make_lock(thread_local=False)
    waiting = InBackground(waiter.acquire)
    try:
        eventually(engine_of(*urls_of(proxies)).unavailable, 0.7)
    finally:
        assert waiting.result()
        waiter.release()
