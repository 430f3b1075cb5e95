"""The compat classes, and the library's locks after `install`, give the library's own results and errors."""

import logging
import threading
from functools import partial
from types import SimpleNamespace

import pytest
import redis
from redis.backoff import NoBackoff

import redbolt
from redbolt.local import LocalNodes
from tests.compat import scenarios
from tests.compat.redis_py.helpers import Counting
from tests.compat.scenarios import SCENARIOS, Look
from tests.compat.sides import Blocking
from tests.support.clients import SLACK, eventually, raw
from tests.support.timing_checks import timing_check

LIMIT = 0.2 * SLACK


def compare(side, scenario, node, **options):
    reference, mine = (Look(make, side.connect(node, **options)) for make in (side.theirs, side.ours))
    for look in (reference, mine):
        raw(node, "FLUSHALL")
        if options.get("encoding") and scenario is scenarios.names:
            raw(node, "SET", "ü".encode("latin-1"), "taken")
        scenario(look)
    assert mine.seen == reference.seen
    assert reference.seen


@pytest.mark.timing  # they compare TTLs to the second
@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda scenario: scenario.__name__)
def test_it_reports_what_redis_py_reports(side, scenario, node):
    compare(side, scenario, node)


@pytest.mark.timing
@pytest.mark.parametrize("library", ["valkey"])
@pytest.mark.parametrize("scenario", SCENARIOS[1:], ids=lambda scenario: scenario.__name__)
def test_it_reports_what_valkey_py_reports(side, scenario, valkey):
    """Its lock lacks one option. Its ``release`` for asyncio raises at the call, and the compat lock's
    later.
    """

    def without_option(make):
        return lambda *arguments, raise_on_release_error=True, **options: make(*arguments, **options)

    seen = []
    for make in (side.theirs, side.ours):
        raw(valkey, "FLUSHALL")
        look = Look(without_option(make), side.connect(valkey))
        scenario(look)
        seen.append([one[:3] if isinstance(one, tuple) and len(one) == 4 else one for one in look.seen])
    assert seen[1] == seen[0] != []


@pytest.mark.parametrize(
    ("options", "scenario"),
    [
        (options, scenario)
        for options in ({"decode_responses": True}, {"encoding": "latin-1"}, {"protocol": 2}, {"protocol": 3})
        for scenario in (scenarios.one_hold, scenarios.tokens, scenarios.names, scenarios.lost_holds)
    ],
    ids=lambda value: getattr(value, "__name__", str(value)),
)
def test_it_follows_the_clients_settings(side, scenario, options, valkey):
    if side.way == "compat" and scenario is scenarios.tokens and "decode_responses" in options:
        scenario = (
            scenarios.one_hold
        )  # redis-py then does not recognise its own empty token; that is not copied
    compare(side, scenario, valkey, **options)


def test_logging(side, valkey, caplog):
    told = []
    for make in (side.theirs, side.ours):
        caplog.clear()
        with caplog.at_level(logging.DEBUG, side.lock_module.__name__):
            with make(side.connect(valkey), "name", raise_on_release_error=False):
                raw(valkey, "DEL", "name")
        told.append([(one.name, one.levelno, one.getMessage()) for one in caplog.records])
    assert told[0] == told[1] != []


def test_a_client_makes_it(side, valkey, engine_kind):
    client = side.connect(valkey, db=3, client_name="mine")
    lock = client.lock("name", timeout=50, sleep=0.2, blocking=False, lock_class=side.lock_class())
    assert (lock.timeout, lock.sleep, lock.blocking) == (50, 0.2, False)
    assert redbolt.engine(lock).name == engine_kind
    with Blocking(lock, side.do):
        assert side.do(client.get("name")) == lock.local.token
    assert side.do(client.get("name")) is None


def test_local_is_shared_or_not(side, valkey):
    client = side.connect(valkey)
    assert isinstance(side.ours(client, "name").local, threading.local)
    assert isinstance(side.ours(client, "name", thread_local=False).local, SimpleNamespace)


def test_its_script_texts_work_as_scripts(side, valkey):
    """Subclasses may run the scripts directly, with the same effect as the methods."""
    client = side.connect(valkey)
    lock = side.ours(client, "name", timeout=20)
    lock.acquire(token="t")
    for script, arguments, result in (
        ("lua_extend", ["foreign", 1000, "1"], 0),
        ("lua_extend", ["t", 50_000, "1"], 1),
        ("lua_extend", ["t", 50_000, "0"], 1),
        ("lua_reacquire", ["foreign", 1000], 0),
        ("lua_reacquire", ["t", 90_000], 1),
        ("lua_release", ["foreign"], 0),
        ("lua_release", ["t"], 1),
        ("lua_release", ["t"], 0),
    ):
        assert getattr(lock, script)(keys=["name"], args=arguments, client=client) == result
        if result and script == "lua_reacquire":
            assert 80_000 < raw(valkey, "PTTL", "name") <= 90_000


# ---- faults ----


def errors(side, make, client):
    """What each call raises when the server fails. Only the class counts if asyncio words the message."""
    lock = make(client, "name", timeout=9, thread_local=False)
    calls = partial(lock.acquire, blocking=False), lock.locked, partial(lock.extend, 1), lock.reacquire
    told = []
    for call in (*calls, lock.release, lock.owned):
        lock.local.token = b"t"
        with pytest.raises(redis.RedisError) as caught:
            call()
        is_of_asyncio = side.for_asyncio and caught.type is redis.ConnectionError
        told.append((caught.type, is_of_asyncio or str(caught.value).partition(" script: ")[0]))
        side.do(client.connection_pool.disconnect())
    return told


def test_no_server_there(side, nodes):
    nodes[0].kill()
    reference = errors(side, side.theirs, side.connect(nodes[0]))
    assert errors(side, side.ours, side.connect(nodes[0])) == reference
    assert {kind for kind, _ in reference} == {redis.ConnectionError}


@pytest.mark.parametrize("password", ["", ":wrong@", "user:wrong@"])
def test_the_password_is_wrong(side, password):
    with LocalNodes(1, password="secret") as (node,):
        client = side.connect(f"redis://{password}{node.host}:{node.port}", protocol=2)
        reference = errors(side, side.theirs, client)
        assert errors(side, side.ours, client) == reference
        redbolt.close()
    assert {kind for kind, _ in reference} == {redis.AuthenticationError}


@pytest.mark.timing
def test_an_acquire_that_times_out_raises_the_redis_py_error_and_is_undone(side, valkey):
    """No key without TTL is left when the server resumes."""
    told = []
    for make in (side.theirs, side.ours):
        raw(valkey, "DEL", "name")
        lock = make(side.connect(valkey, socket_timeout=LIMIT), "name")
        with lock:
            pass
        valkey.pause()
        began = side.loop.time()
        with pytest.raises(redis.TimeoutError) as caught:
            lock.acquire(blocking_timeout=1)
        took = side.loop.time() - began
        valkey.resume()
        with timing_check():
            assert took < LIMIT + 0.25 * SLACK
        told.append(side.for_asyncio or str(caught.value))
        assert lock.local.token is None
    assert told[0] == told[1]

    def is_taken_again():
        try:
            return lock.acquire(blocking=False)
        except redis.TimeoutError:  # the node is skipped until its late replies have been read
            return False

    eventually(is_taken_again)
    lock.release()


def test_retries_are_those_of_the_client(side, nodes, monkeypatch):
    backoff = Counting()
    monkeypatch.setattr(Counting, "computed", 0)
    lock = side.ours(side.connect(nodes[0], retry=side.retry(backoff, 3)), "name", timeout=-1)
    with pytest.raises(redis.ResponseError):  # such errors are not retried
        lock.acquire()

    nodes[0].kill()
    lock.local.token = b"t"
    for call in (lock.acquire, lock.release):
        Counting.computed = 0
        with pytest.raises(redis.ConnectionError):
            call()
        assert Counting.computed == 3 or (side.way == "install" and Counting.computed > 3)
    assert backoff.failures == 0  # the lock does not use the back-off object of the client


@pytest.mark.timing
@pytest.mark.parametrize("token", [None, "own"])
@pytest.mark.parametrize("then", ["silence", "reset"])
def test_client_retries_recover_an_acquire_whose_reply_was_lost(side, then, token, proxy, valkey):
    """redis-py finds its own key in this case, and waits for itself."""
    client = side.connect(proxy, socket_timeout=LIMIT, retry=side.retry(NoBackoff(), 100))
    lock = side.ours(client, "name", sleep=0.01)
    with lock:
        pass
    proxy.drop_reply("SET", then)
    healing = threading.Timer(2 * LIMIT, proxy.clear_faults)
    healing.start()
    with timing_check():
        assert lock.acquire(blocking_timeout=5 * SLACK, token=token)
        healing.join()
        assert proxy.replies_lost == 1
    assert raw(valkey, "GET", "name") == lock.local.token
    lock.release()
    assert not raw(valkey, "EXISTS", "name")


def test_client_retries_last_until_the_server_has_restarted(side, nodes):
    lock = side.ours(side.connect(nodes[0], retry=side.retry(NoBackoff(), -1)), "name")
    with lock:
        pass
    nodes[0].kill()
    starter = threading.Timer(0.1, nodes[0].start, kwargs={"empty": True})
    starter.start()
    assert lock.acquire()
    starter.join()
    lock.release()
