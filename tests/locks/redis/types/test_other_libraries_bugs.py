"""Bugs of other lock libraries, as described in their public bug reports, do not occur here.

Each comment names the project and the number of its report. The clients A, B and C have separate connections.
"""

from __future__ import annotations

import itertools
import math
import random
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import redis

import redbolt
from redbolt import (
    Lock,
    LockError,
    LockLost,
    LockNotOwned,
    LockTimeout,
    NodesUnavailable,
    RedLock,
    ReleaseUnconfirmed,
)
from redbolt._base.clock import now_ns
from redbolt.local import LocalNode, LocalNodes
from tests.support.clients import LONG_NODE_TIMEOUT, SLACK, eventually, raw
from tests.support.deployments import command_calls, release_with_retry
from tests.support.programs import expect, finish, program
from tests.support.proxy import FaultProxy
from tests.support.renewed_locks import lease_of
from tests.support.resp import OK, error, reply
from tests.support.scripted_node import ScriptedNode
from tests.support.steps import Argv, handshake, reset
from tests.support.timing_checks import timing_check

SCHEDULING_DELAY = 0.15 * SLACK

LockFactory = Callable[..., Lock]


def lock_factory(url: str, engine_kind: str) -> LockFactory:
    """Return a lock factory for one client. Its locks share only their connections."""

    def lock(timeout: float = 10, name: str = "name", **options: Any) -> Lock:
        return Lock(url, name, timeout, engine=engine_kind, **options)

    return lock


@pytest.fixture
def client_a(engine_kind: str, node: LocalNode) -> LockFactory:
    return lock_factory(node.url, engine_kind)


@pytest.fixture
def client_b(engine_kind: str, node: LocalNode) -> LockFactory:
    return lock_factory(node.unix_url, engine_kind)


@pytest.fixture
def client_c(engine_kind: str, node: LocalNode) -> LockFactory:
    return lock_factory(f"redis://localhost:{node.port}", engine_kind)


@pytest.fixture
def background() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(2) as pool:
        yield pool


# Guards against the bug in redis/redis-py PR 1031.
def test_delayed_release_does_not_free_the_next_holders_lock(
    engine_kind: str,
    node: LocalNode,
    node_proxy: FaultProxy,
    client_b: LockFactory,
    client_c: LockFactory,
    background: ThreadPoolExecutor,
) -> None:
    mine = Lock(node_proxy.url, "name", 10, node_timeout=5, thread_local=False, engine=engine_kind)
    mine.acquire()
    node_proxy.hold("up")
    before = node_proxy.bytes_up
    releasing = background.submit(mine.release)
    eventually(lambda: not mine.held, what="the release has begun")
    raw(node, "DEL", "name")  # the lease expires
    theirs = client_b()
    theirs.acquire()
    assert node_proxy.bytes_up == before
    node_proxy.clear_faults()
    with pytest.raises(LockLost):
        releasing.result(5 * SLACK)
    assert raw(node, "GET", "name") == lease_of(theirs).token
    assert client_c().acquire(blocking=False) is False


# Guards against the bug in redis/redis-py issue 416.
def test_expired_thread_cannot_release_another_threads_hold_on_a_shared_lock(
    node: LocalNode, client_a: LockFactory, client_c: LockFactory
) -> None:
    shared = client_a()
    shared.acquire()
    raw(node, "DEL", "name")  # the lease expires
    with ThreadPoolExecutor(1) as second:
        assert second.submit(shared.acquire).result() is True
        with pytest.raises(LockNotOwned):
            shared.release()
        assert client_c().acquire(blocking=False) is False
        assert second.submit(lambda: shared.held).result() is True
        second.submit(shared.release).result()
    assert raw(node, "EXISTS", "name") == 0


# Guards against the bug in sibson/redbeat issue 127 and CERT-Polska/Artemis PR 2670.
@pytest.mark.parametrize("late", [False, True])
def test_extend_does_not_lengthen_another_clients_lease(
    engine_kind: str,
    node: LocalNode,
    node_proxy: FaultProxy,
    client_b: LockFactory,
    clock: Callable[[float], None],
    late: bool,
) -> None:
    mine = Lock(node_proxy.url, "name", 1, engine=engine_kind)
    mine.acquire()
    node_proxy.hold()
    raw(node, "DEL", "name")  # the lease expires on the server
    if late:
        clock(1)  # the lease also expires in the client
    client_b(5).acquire()
    node_proxy.clear_faults()
    with pytest.raises(LockLost):
        mine.extend(60)
    assert not mine.held
    assert 4000 < raw(node, "PTTL", "name") <= 5000


# Guards against the bug in redis/redis-py issues 694 and 1091.
@pytest.mark.parametrize(
    "settings", [{"decode_responses": True}, {}, {"decode_responses": True, "encoding": "latin-1"}]
)
def test_token_comparison_works_with_decode_responses(
    engine_kind: str, node: LocalNode, settings: dict[str, Any]
) -> None:
    with redis.Redis(port=node.port, **settings) as theirs:
        lock = Lock(theirs, "name", 10, engine=engine_kind)
        for token in (None, "ключ", b"\xff\x00"):
            assert lock.acquire(token=token)
            assert lock.owned()
            assert lock.extend(1)
            assert lock.reacquire()
            lock.release()
            assert raw(node, "EXISTS", "name") == 0


# Guards against the bug in redis/redis-py issues 818 and 554.
@pytest.mark.timing
@pytest.mark.slow
def test_the_key_never_exists_without_a_ttl(engine_kind: str, node: LocalNode, client_b: LockFactory) -> None:
    program = (
        "import sys, redbolt\n"
        f"lock = redbolt.Lock({node.url!r}, 'name', 0.3, engine={engine_kind!r})\n"
        "print('ready', flush=True)\n"
        "while True:\n"
        "    lock.acquire(); lock.extend(0.3, replace_ttl=True); lock.release()\n"
    )
    with redis.Redis(port=node.port) as watcher:
        for _ in range(3):
            with subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE) as worker:
                assert worker.stdout is not None
                worker.stdout.readline()
                until = time.monotonic() + random.uniform(0.01, 0.05)
                while time.monotonic() < until:
                    assert watcher.pttl("name") != -1
                worker.send_signal(signal.SIGKILL)
                worker.wait()
            assert watcher.pttl("name") != -1
    with timing_check():
        assert client_b().acquire(sleep=0.01, blocking_timeout=0.3 + SCHEDULING_DELAY) is True


# Guards against the bug in redis/redis-py issue 370.
@pytest.mark.timing
def test_subsecond_lease_is_not_rounded_to_whole_seconds(node: LocalNode, client_a: LockFactory) -> None:
    with timing_check(LockLost), client_a(0.7) as lock:
        acquired_ms = raw(node, "PTTL", "name")
        left = lock.left()
        lock.extend(0.7, replace_ttl=True)
        extended_ms = raw(node, "PTTL", "name")

    assert max(acquired_ms, extended_ms) <= 700
    assert left <= 0.7 - 0.007 - 0.002
    with timing_check():
        assert min(acquired_ms, extended_ms) > 690 - 1000 * SCHEDULING_DELAY
        assert left > 0.6


# Guards against the bug in ionelmc/python-redis-lock issue 73.
def test_invalid_timeout_never_creates_a_lock_without_expiry(node: LocalNode, client_a: LockFactory) -> None:
    commands = raw(node, "INFO", "commandstats")
    for invalid in (0, -1, False, True, 0.0, math.nan, math.inf, -math.inf, "0", b"10"):
        with pytest.raises((ValueError, TypeError)) as caught:
            client_a(invalid).acquire()
        assert not isinstance(caught.value, LockError)
    for untouched in ("cmdstat_set", "cmdstat_eval", "cmdstat_expire"):
        assert (untouched in commands) == (untouched in raw(node, "INFO", "commandstats"))
    assert raw(node, "DBSIZE") == 0


# Guards against the bug in SPSCommerce/redlock-py PR 3.
@pytest.mark.timing
def test_drift_allowance_is_subtracted_from_the_validity(engine_kind: str, nodes: LocalNodes) -> None:
    proxies = [FaultProxy(node) for node in nodes]
    try:
        lock = RedLock(
            [node_proxy.url for node_proxy in proxies], "name", 10, node_timeout=2, engine=engine_kind
        )
        lock.acquire()
        lock.release()
        for node_proxy in proxies:
            node_proxy.delay(up=0.05, down=0.05)
        started = time.monotonic()
        lock.acquire()
        left, elapsed = lock.left(), time.monotonic() - started
        assert elapsed >= 0.1
        assert left <= 10 - 0.1 - 0.002 - 0.1
        with timing_check():
            assert left > 10 - 0.102 - elapsed - SCHEDULING_DELAY
        for node_proxy in proxies:
            node_proxy.clear_faults()
        lock.release()
    finally:
        redbolt.close()
        for node_proxy in proxies:
            node_proxy.close()


# Guards against the bug in redisson/redisson issue 1606 and joanvila/aioredlock issue 59.
def test_a_failed_acquire_is_also_undone_on_a_node_whose_reply_was_lost(
    engine_kind: str, nodes: LocalNodes, node_proxy: FaultProxy
) -> None:
    lock = RedLock(
        [node_proxy.url, nodes[1].url, nodes[2].url],
        "name",
        10,
        engine=engine_kind,
        node_timeout=LONG_NODE_TIMEOUT,
    )
    with lock:
        pass
    raw(nodes[1], "SET", "name", "somebody else's", "PX", 60_000)
    node_proxy.drop_reply("SET", then="silence")
    with pytest.raises(NodesUnavailable):
        lock.acquire(blocking=False)
    assert node_proxy.replies_lost == 1
    eventually(lambda: raw(nodes[0], "GET", "name") is None, 2, "the node whose reply was lost is free")
    assert raw(nodes[1], "GET", "name") == b"somebody else's"
    eventually(lambda: raw(nodes[2], "GET", "name") is None, 1, "the granting node is free")


# Guards against the bug in leandromoreira/redlock-rb issue 129.
def test_acquire_succeeds_with_one_of_three_nodes_unreachable(engine_kind: str, nodes: LocalNodes) -> None:
    three = list(nodes)[:3]
    three[0].kill()
    lock = RedLock(
        [node.url for node in three], "name", 10, engine=engine_kind, node_timeout=LONG_NODE_TIMEOUT
    )
    assert lock.acquire(blocking=False) is True
    assert lock.held
    lock.release()
    eventually(lambda: [raw(node, "EXISTS", "name") for node in three[1:]] == [0, 0], 1)
    three[1].kill()
    with pytest.raises(NodesUnavailable) as caught:
        lock.acquire(blocking=False)
    assert set(caught.value.causes) == {f"127.0.0.1:{node.port}" for node in three[:2]}


# Guards against the bug in redisson/redisson issue 1636.
@pytest.mark.timing
@pytest.mark.parametrize("how", ["swallow", "pause", "kill"])
def test_acquire_does_not_wait_for_the_timeout_of_one_failed_node(
    engine_kind: str, nodes: LocalNodes, node_proxy: FaultProxy, how: str
) -> None:
    urls = [node_proxy.url, *[node.url for node in nodes][1:]]
    lock = RedLock(urls, "name", 10, node_timeout=0.5, engine=engine_kind)
    with lock:
        pass
    if how == "swallow":
        node_proxy.blackhole()
    else:
        getattr(nodes[0], how)()
    took = []
    for _ in range(100):
        started = time.monotonic()
        with lock:
            pass
        took.append(time.monotonic() - started)
    if how == "pause":
        nodes[0].resume()
    with timing_check():
        assert sorted(took)[50] < 0.02 * SLACK
        assert sum(took) < 0.5 + 100 * 0.01 * SLACK


# Guards against the bug in leandromoreira/redlock-rb issues 27 and 148.
def test_scripts_are_reloaded_after_a_script_flush(
    engine_kind: str, node: LocalNode, client_a: LockFactory
) -> None:
    lock = client_a()
    lock.acquire()
    for _ in range(2):
        lock.extend(1)
        raw(node, "SCRIPT", "FLUSH")
    assert lock.extend(1) is True
    assert raw(node, "PTTL", "name") > 12_000
    raw(node, "SCRIPT", "FLUSH")
    lock.release()
    assert raw(node, "EXISTS", "name") == 0


# Guards against the bug in leandromoreira/redlock-rb issues 27 and 148.
def test_scripts_are_reloaded_after_a_server_restart(engine_kind: str, server: str | None) -> None:
    with LocalNodes(aof=True, server=server) as nodes:
        lock = Lock(nodes[0].url, "name", 10, engine=engine_kind)
        with lock:
            lock.extend(1)
        lock.acquire()
        nodes[0].kill()
        nodes[0].start(empty=False)
        eventually(lambda: _false_if_unavailable(lambda: lock.extend(1)), what="the node answers again")
        lock.release()
        assert raw(nodes[0], "EXISTS", "name") == 0
        redbolt.close()


def _false_if_unavailable(operation: Callable[[], bool]) -> bool:
    try:
        return operation()
    except NodesUnavailable:
        return False


# Guards against the bug in leandromoreira/redlock-rb issues 27 and 148.
@pytest.mark.parametrize(
    "text", ["NOSCRIPT No matching script. Please use EVAL.", "NOSCRIPT whatever", "NOSCRIPT"]
)
def test_noscript_is_recognized_by_its_error_code_alone(engine_kind: str, text: str) -> None:
    def respond(argv: Argv) -> bytes | None:
        name = argv[0]
        if name == b"SET" and b"IFEQ" not in argv:
            return OK
        if name == b"EVAL":
            return reply(1)
        if name == b"EVALSHA":
            return error(text)
        return handshake(argv) or error("ERR unknown command")

    with ScriptedNode(
        answer=lambda argv: error("ERR syntax error") if b"IFEQ" in argv else respond(argv)
    ) as node:
        lock = Lock(node.url, "name", 10, engine=engine_kind)
        lock.acquire()
        assert lock.extend(1) is True
        lock.release()
        assert len(node.received("EVAL")) == 2


# Guards against the bug in redis/redis issue 4850.
@pytest.mark.slow
def test_connection_reset_during_acquire_leaves_no_key(
    engine_kind: str, node: LocalNode, node_proxy: FaultProxy, client_b: LockFactory
) -> None:
    names = [f"name {i}" for i in range(100)]
    other = Lock(node_proxy.url, "other", engine=engine_kind)
    for name in names:
        eventually(lambda: _false_if_unavailable(lambda: not other.locked()), what="there is a connection")
        node_proxy.drop_reply("SET", then="reset")
        with pytest.raises(NodesUnavailable):
            Lock(node_proxy.url, name, 60, engine=engine_kind).acquire(blocking=False)
    assert node_proxy.replies_lost == 100
    eventually(lambda: raw(node, "DBSIZE") == 0, 1, "every token is deleted")
    for name in names:
        with client_b(10, name, blocking_timeout=0):
            pass


# Guards against the bug in redis/redis-py issue 621.
@pytest.mark.parametrize(
    "options",
    [
        {"blocking": False},
        {"blocking_timeout": 0},
        {"blocking_timeout": 0.1},
        {"retry": redbolt.Retry(2, 0.01)},
    ],
)
def test_with_block_does_not_run_if_the_lock_is_not_acquired(
    client_a: LockFactory, client_b: LockFactory, options: dict[str, Any]
) -> None:
    client_b().acquire()
    with pytest.raises(LockTimeout):
        with client_a(**options):
            pytest.fail("this block must not run")


# Guards against the bug in sibson/redbeat issues 208 and 238.
@pytest.mark.parametrize("blocking", [False, True])
def test_connection_error_in_acquire_is_not_swallowed(engine_kind: str, blocking: bool) -> None:
    with ScriptedNode(answer=lambda argv: reset()) as node:
        lock = Lock(node.url, "name", 0.2, sleep=0.01, engine=engine_kind)
        with pytest.raises(NodesUnavailable):
            try:
                lock.acquire(blocking=blocking)
            except BaseException:
                assert not lock.held
                assert lock.lease is None
                raise
        with pytest.raises(NodesUnavailable):
            with lock:
                pytest.fail("this block must not run")


# Guards against the bug in brainix/pottery PR 272.
@pytest.mark.timing
@pytest.mark.parametrize(
    ("end", "code"),
    [
        ("pass", 0),
        ("sys.exit(3)", 3),
        ("thread = threading.Thread(target=sys.exit); thread.start(); thread.join()", 0),
        ("raise SystemExit(4)", 4),
        ("raise KeyError('the program itself')", 1),
    ],
)
def test_a_lock_held_at_program_exit_causes_no_error_output(
    engine_kind: str, valkey: LocalNode, end: str, code: int
) -> None:
    program = (
        "import sys, threading, redbolt\n"
        f"lock = redbolt.Lock({valkey.url!r}, 'name', 5, node_timeout=2, engine={engine_kind!r})\n"
        "assert lock.acquire()\n"
        "print('held', flush=True)\n" + end
    )
    with subprocess.Popen(
        [sys.executable, "-c", program], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as worker:
        assert worker.stdout is not None
        assert worker.stderr is not None
        worker.stdout.readline()
        started = time.monotonic()
        stderr = worker.stderr.read()
        assert worker.wait() == code
        with timing_check():
            assert time.monotonic() - started < 1 * SLACK
    if "KeyError" in end:
        assert stderr.endswith("KeyError: 'the program itself'\n")
        assert stderr.count("Traceback") == 1
    else:
        assert stderr == ""
    assert 0 < raw(valkey, "PTTL", "name") <= 5000  # the key expires with its lease


# Guards against the bug in redis/redis-py issue 415.
def test_expired_holders_token_cannot_release_the_next_holders_lock(
    node: LocalNode,
    client_a: LockFactory,
    client_b: LockFactory,
    client_c: LockFactory,
    clock: Callable[[float], None],
) -> None:
    mine, theirs = client_a(5), client_b(10)
    mine.acquire()
    raw(node, "DEL", "name")  # the lease expires
    clock(5)
    theirs.acquire()
    assert lease_of(mine).token != lease_of(theirs).token
    with pytest.raises(LockNotOwned):
        mine.release()
    assert raw(node, "GET", "name") == lease_of(theirs).token
    assert client_c().acquire(blocking=False) is False


# Guards against the bug in py-sherlock/sherlock issue 66.
def test_reacquire_and_extend_do_not_release_the_lock(
    node: LocalNode, client_a: LockFactory, clock: Callable[[float], None]
) -> None:
    lock = client_a(5)
    lock.acquire()
    raw(node, "PEXPIRE", "name", 3000)
    clock(2)
    for operation in (lock.reacquire, lambda: lock.extend(5, replace_ttl=True)):
        operation()
        assert raw(node, "GET", "name") == lease_of(lock).token
        assert 4500 < raw(node, "PTTL", "name") <= 5000
        assert lock.held
    lock.release()
    assert raw(node, "GET", "name") is None


# Guards against the bug in redisson/redisson issue 624.
@pytest.mark.slow
def test_mutual_exclusion_holds_if_the_lease_is_shorter_than_the_wait(
    engine_kind: str, valkeys: LocalNodes
) -> None:
    spans: list[tuple[int, int]] = []
    end = time.monotonic() + 1.2
    latest_end = end + 5 * SLACK  # extra time in case the machine stalls
    url_lists = [[node.url for node in valkeys], [node.unix_url for node in valkeys]]

    def loop(urls: list[str]) -> None:
        mine = RedLock(urls, "name", 0.2, sleep=0.01, engine=engine_kind, node_timeout=LONG_NODE_TIMEOUT)
        while time.monotonic() < (end if len(spans) > 5 else latest_end):
            requested_ns = now_ns()
            if not mine.acquire(blocking_timeout=5 * SLACK):
                continue
            started = now_ns()
            lease = mine.lease
            assert lease is not None
            until = lease._expiry_ns
            assert requested_ns < until < started + 200_000_000
            if random.random() < 0.3:
                while lease.held:  # simulate a slow holder that outlives its lease
                    time.sleep(0.01)
            if started < until:  # false if the thread has stalled for the whole lease
                spans.append((started, min(now_ns(), until)))
            try:
                release_with_retry(mine)
            except LockLost:
                pass

    with ThreadPoolExecutor(4) as pool:
        for future in [pool.submit(loop, urls) for urls in url_lists * 2]:
            future.result(10 * SLACK)
    assert len(spans) > 5
    for (_, earlier_end), (later_start, _) in itertools.pairwise(sorted(spans)):
        assert earlier_end <= later_start


# Guards against the bug in go-redsync/redsync PR 71.
@pytest.mark.timing
def test_an_extension_that_takes_longer_than_the_lease_raises_lock_lost(
    engine_kind: str,
    node_proxy: FaultProxy,
    node: LocalNode,
    clock: Callable[[float], None],
    background: ThreadPoolExecutor,
) -> None:
    lock = Lock(node_proxy.url, "name", 1, thread_local=False, node_timeout=5, engine=engine_kind)
    lock.acquire()
    with timing_check(LockLost):
        assert lock.extend(1, replace_ttl=True)
    left = lock.left()
    assert left <= 1 - 0.01 - 0.002
    with timing_check():
        assert left > 0.9 - SCHEDULING_DELAY
    up = node_proxy.bytes_up
    node_proxy.hold("down")
    extending = background.submit(lock.extend, 1, True)
    eventually(lambda: node_proxy.bytes_up > up, what="the extension has been sent")
    clock(1.2)  # the reply arrives after the lease has expired
    node_proxy.clear_faults()
    with pytest.raises(LockLost):
        extending.result(5 * SLACK)
    assert not lock.held
    assert lock.left() == 0.0
    eventually(lambda: raw(node, "GET", "name") is None, 1, "the late extension is undone")


# Guards against the bug in glasslion/redlock issue 38.
@pytest.mark.parametrize("options", [{}, {"blocking_timeout": 0.1}, {"token": "mine"}])
def test_second_acquire_does_not_overwrite_the_first_token(
    node: LocalNode, client_a: LockFactory, options: dict[str, Any]
) -> None:
    lock = client_a()
    lock.acquire()
    token = lease_of(lock).token
    with pytest.raises(LockError):
        lock.acquire(**options)
    assert lock.acquire(blocking=False) is False
    assert lease_of(lock).token == token == raw(node, "GET", "name")
    lock.release()
    assert raw(node, "GET", "name") is None


# Guards against the bug in mike-marcacci/node-redlock issues 313, 65 and 168.
@pytest.mark.timing
@pytest.mark.parametrize("count", [1, 5])
def test_release_of_an_expired_lock_is_not_retried(
    engine_kind: str, nodes: LocalNodes, clock: Callable[[float], None], count: int
) -> None:
    lock = RedLock([node.url for node in nodes][:count], "name", 0.5, engine=engine_kind)
    lock.acquire()
    eventually(lambda: all(raw(node, "EXISTS", "name") for node in list(nodes)[:count]), 0.3)
    for node in nodes:
        raw(node, "DEL", "name")
    clock(1)
    with redis.Redis(port=nodes[0].port) as watcher, watcher.monitor() as monitor:
        started = time.monotonic()
        with pytest.raises(LockLost):
            lock.release()
        took = time.monotonic() - started
        assert lock.lease is None
        with timing_check():
            assert took < 0.05 + SCHEDULING_DELAY
        raw(nodes[0], "PING", "the end")
        seen = []
        for event in monitor.listen():
            if "the end" in event["command"]:
                break
            seen.append(event["command"].split()[0])
    with timing_check():
        assert (
            len([name for name in seen if name in ("DELIFEQ", "EVAL", "EVALSHA")]) <= 2
        )  # one release may send EVALSHA and then fall back to EVAL


# ---- dead holders, child processes, and servers that refuse commands ----


# Guards against the bug in rq/rq issue 1914.
def test_close_does_not_release_a_lock_that_the_client_failed_to_acquire(
    node: LocalNode, client_a: LockFactory, client_b: LockFactory
) -> None:
    theirs, refused, mine = client_b(name="q1"), client_a(name="q1", blocking=False), client_a(name="q2")
    assert theirs.acquire()
    assert not refused.acquire()
    assert mine.acquire()
    redbolt.close()
    assert theirs.lease is not None
    assert raw(node, "GET", "q1") == theirs.lease.token
    theirs.release()
    mine.release()


# Guards against the bug in mike-marcacci/node-redlock issue 296.
def test_the_lease_is_measured_from_the_successful_attempt(node, client_a, background, clock) -> None:
    """node-redlock wrongly measured the lease from the first attempt."""
    raw(node, "SET", "name", "somebody else's")
    lock = client_a(timeout=100, node_timeout=90, thread_local=False)
    acquired = background.submit(lock.acquire, blocking_timeout=80)
    eventually(lambda: command_calls(node, "SET") > 1, what="the first attempt has failed")
    clock(50)
    raw(node, "DEL", "name")
    assert acquired.result(10 * SLACK)
    assert 90 < lock.left() <= 100 * 0.99 - 0.002
    lock.release()


# Guards against the bug in leandromoreira/redlock-rb issue 44.
def test_extend_and_renewal_do_not_confuse_seconds_with_milliseconds(
    node: LocalNode, client_a: LockFactory
) -> None:
    lock = client_a(timeout=2, renew=True)
    lock.acquire()
    assert 1000 < raw(node, "PTTL", "name") <= 2000
    lock.extend(3, replace_ttl=True)
    assert 2000 < raw(node, "PTTL", "name") <= 3000
    lock.reacquire()
    lease = lock.lease
    eventually(lambda: lease is not None and lease.renewal is not None and lease.renewal.renewed > 0)
    assert 1000 < raw(node, "PTTL", "name") <= 2000
    lock.release()


# Guards against the bug in CERT-Polska/Artemis issue 2632.
@pytest.mark.slow
@pytest.mark.timing
def test_lease_is_renewed_in_a_forked_child(engine_kind: str, node: LocalNode) -> None:
    with program(
        "forks", "renewed_in_a_child", urls=[node.url], engine_kind=engine_kind, timeout=0.5 * SLACK
    ) as process:
        finish(process)


# Guards against the bug in tox-dev/filelock issue 634.
@pytest.mark.heavy
def test_forked_child_does_not_release_its_parents_lock(engine_kind: str, node: LocalNode) -> None:
    with program(
        "forks", "while_holding", urls=[node.url], engine_kind=engine_kind, thread_local=True
    ) as process:
        finish(process)


# Guards against the bug in mike-marcacci/node-redlock issue 11.
def test_release_raises_if_the_server_refuses_writes(engine_kind: str) -> None:
    misconf = error("MISCONF Redis is configured to save RDB snapshots, but it's unable to persist to disk.")

    def respond(argv: Argv) -> bytes | None:
        return handshake(argv) or (OK if argv[0] == b"SET" else misconf)

    with ScriptedNode(answer=respond) as node:
        lock = Lock(node.url, "name", 10, engine=engine_kind)
        assert lock.acquire()
        with pytest.raises(ReleaseUnconfirmed, match="MISCONF"):
            lock.release()
        assert not lock.held
        redbolt.close()


# Guards against the bug in coleifer/walrus issue 110.
@pytest.mark.timing
def test_waiter_acquires_promptly_when_a_dead_holders_key_expires(
    node: LocalNode, client_a: LockFactory
) -> None:
    raw(node, "SET", "name", "of somebody who has died", "PX", 300)
    started = time.monotonic()
    with timing_check():
        assert client_a().acquire(blocking_timeout=5 * SLACK)
        assert time.monotonic() - started < 0.3 + 2 * SCHEDULING_DELAY


# Guards against the bug in coleifer/huey issue 308.
@pytest.mark.slow
@pytest.mark.timing
def test_killed_workers_lock_expires_within_one_lease(
    engine_kind: str, node: LocalNode, client_a: LockFactory
) -> None:
    lease = 0.6 * SLACK
    with program(
        "pauses_and_clock_steps", "hold", urls=[node.url], engine_kind=engine_kind, timeout=lease
    ) as process:  # the worker renews its lease
        expect(process, "held")
        process.kill()
        started = time.monotonic()
        with timing_check():
            assert client_a().acquire(blocking_timeout=5 * SLACK)
            assert time.monotonic() - started < lease + 2 * SCHEDULING_DELAY
