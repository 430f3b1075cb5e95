"""guarantees.toml names the tests for each sentence of the guarantees. Tests that fit no other module are
here, and in the other test_guarantees_*.py files.
"""

import re
import subprocess
import sys
import time
import tomllib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import redbolt
from redbolt.local import LocalNodes
from tests.support.clients import SLACK, eventually, raw
from tests.support.lock_uses import enter_and_exit
from tests.support.proxy import FaultProxy
from tests.support.timing_checks import timing_check

TESTS = Path(__file__).parents[2]
CHECKED_BY = tomllib.loads(Path(__file__).with_name("guarantees.toml").read_text())


def plain_text(page):
    """A page of docs/ without inline markup."""
    return re.sub(r"\]\(.*?\)|[`*\[]", "", (TESTS.parent / "docs" / page).read_text())


def guaranteed_sentences():
    section = plain_text("guarantees.md").split("## What is guaranteed")[1].split("\n## ")[0]
    prose = re.sub(r"^(#.*|\|[-| ]*$|\|.*?\||- )|\|$", "\n\n", section, flags=re.MULTILINE)
    return [" ".join(part.split()) for part in re.split(r"\.\s|\n\n", prose) if part.strip()]


def test_each_guarantee_names_its_tests():
    sentences = guaranteed_sentences()
    assert sentences
    assert [sentence for sentence in sentences if not sentence.startswith(tuple(CHECKED_BY))] == []


def test_statements_and_tests_cited_in_guarantees_toml_exist():
    text = " ".join((plain_text("guarantees.md") + plain_text("not-guaranteed.md")).split())
    assert [
        first_words for first_words, tests in CHECKED_BY.items() if first_words not in text or not tests
    ] == []
    known = {
        f"{path.name}::{name}"
        for path in TESTS.rglob("test_*.py")
        for name in re.findall(r"def (test_\w+)", path.read_text())
    }
    assert set().union(*CHECKED_BY.values()) - known == set()


def named_tests_of_the_gate():
    """Return the tests that the CI gate runs from the files cited in guarantees.toml."""
    names = {test.partition("::")[0] for tests in CHECKED_BY.values() for test in tests}
    files = [path for path in TESTS.rglob("test_*.py") if path.name in names]
    command = [
        sys.executable,
        "-m",
        "pytest",
        "--collect-only",
        "--verbosity=-1",
        "--quick",
        "--gate",
        *files,
    ]
    collected = subprocess.run(command, cwd=TESTS.parent, capture_output=True, text=True)
    assert collected.returncode == 0, collected.stdout + collected.stderr
    return set(re.findall(r"^tests/(?:\w+/)*(test_\w+\.py::\w+)", collected.stdout, flags=re.MULTILINE))


@pytest.mark.gate
@pytest.mark.slow
def test_each_guarantee_has_a_test_that_runs_in_ci():
    in_gate = named_tests_of_the_gate()
    assert [first_words for first_words, tests in CHECKED_BY.items() if in_gate.isdisjoint(tests)] == []


def permanent_keys(node):
    return [key for key in raw(node, "KEYS", "*") if raw(node, "PTTL", key) == -1]


def test_the_default_lease_has_30_seconds(engine_kind, valkey):
    with redbolt.Lock(valkey.url, "name", engine=engine_kind):
        assert 20_000 < raw(valkey, "PTTL", "name") <= 30_000


def test_the_replica_timeout_is_added_to_the_node_timeout(engine_kind, valkey):
    lock = redbolt.Lock(
        valkey.url, "name", engine=engine_kind, node_timeout=0.1, replicas=1, replica_timeout=0.1
    )
    valkey.pause()
    started = time.monotonic()
    with pytest.raises(redbolt.NodesUnavailable):
        lock.acquire(blocking=False)
    assert time.monotonic() - started > 0.19
    valkey.resume()


@pytest.mark.timing
def test_multi_lock_release_waits_one_node_timeout_per_unresponsive_server(engine_kind, valkeys):
    nodes, node_timeout = list(valkeys)[:2], 0.3 * SLACK
    lock = redbolt.MultiLock(
        *[redbolt.Lock(node.url, "name", engine=engine_kind, node_timeout=node_timeout) for node in nodes]
    )
    assert lock.acquire()
    for node in nodes:
        node.pause()
    started = time.monotonic()
    with pytest.raises(redbolt.ReleaseUnconfirmed):
        lock.release()
    took = time.monotonic() - started
    assert took > 1.5 * node_timeout
    with timing_check():
        assert took < 3 * node_timeout
    for node in nodes:
        node.resume()


@pytest.mark.slow
@pytest.mark.timing
def test_inner_release_during_a_slow_renewal_ends_within_the_node_timeout(engine_kind, valkey):
    node_timeout = SLACK
    with FaultProxy(valkey) as proxy:
        lock = redbolt.ReentrantLock(
            proxy.url, "name", 6 * node_timeout, renew=True, engine=engine_kind, node_timeout=node_timeout
        )
        assert lock.acquire()
        assert lock.acquire()
        renewal = lock.lease.renewal
        eventually(lambda: renewal.renewed)  # the watchdog is connected now
        proxy.delay(down=0.85 * node_timeout)
        eventually(lambda: renewal.awaits_quorum)
        started = time.monotonic()
        with timing_check(redbolt.LockLost):
            lock.release()
            assert time.monotonic() - started < 1.35 * node_timeout
        proxy.clear_faults()
        redbolt.close()


def test_each_lock_type_can_extend_and_release_on_an_out_of_memory_server(engine_kind, server):
    with LocalNodes(server=server) as (node,):
        r = redbolt.connect(node.url, timeout=60, engine=engine_kind)
        locks = [r.reentrant_lock("a"), r.fair_lock("b"), r.fenced_lock("c"), r.semaphore("d", 1)]
        locks += [r.read_write_lock("e").read, r.read_write_lock("f").write]
        assert all(lock.acquire() for lock in locks)
        raw(node, "CONFIG", "SET", "maxmemory", 1)
        for lock in locks:
            assert lock.extend(600)
            assert lock.left() > 600
            lock.release()
            assert not lock.locked()


def test_key_with_unrelated_data_counts_as_locked(engine_kind, valkey):
    raw(valkey, "RPUSH", "name", "data")
    assert not redbolt.Lock(valkey.url, "name", engine=engine_kind).acquire(blocking=False)


def test_a_reader_is_refused_while_a_writer_waits(engine_kind, valkey):
    lock = redbolt.ReadWriteLock(valkey.url, "name", engine=engine_kind)

    def is_refused():
        if acquired := lock.read.acquire(blocking=False):
            lock.read.release()
        return not acquired

    with ThreadPoolExecutor(2) as pool, lock.read:
        assert not pool.submit(is_refused).result()
        writer = pool.submit(enter_and_exit, lock.write)
        eventually(lambda: pool.submit(is_refused).result())
    writer.result()


def test_fence_and_semaphore_counters_have_no_ttl(engine_kind, valkey):
    enter_and_exit(redbolt.FencedLock(valkey.url, "fenced", engine=engine_kind))
    enter_and_exit(redbolt.Semaphore(valkey.url, "leased", 2, engine=engine_kind))
    redbolt.PlainSemaphore(valkey.url, "plain", engine=engine_kind).set_permits(2)
    assert len(permanent_keys(valkey)) == 3


def test_the_queue_of_a_fair_lock_is_deleted_when_empty(engine_kind, valkey):
    lock = redbolt.FairLock(valkey.url, "name", engine=engine_kind)
    with ThreadPoolExecutor(1) as pool, lock:
        waiter = pool.submit(enter_and_exit, lock)
        eventually(lambda: permanent_keys(valkey))
    waiter.result()
    assert not permanent_keys(valkey)


def test_a_latch_is_deleted_at_zero(engine_kind, valkey):
    latch = redbolt.CountDownLatch(valkey.url, "name", engine=engine_kind)
    latch.set_count(1)
    assert permanent_keys(valkey)
    latch.count_down()
    assert not permanent_keys(valkey)


def test_holder_notices_a_deleted_key_only_at_the_next_renewal(engine_kind, valkey, clock):
    lock = redbolt.Lock(valkey.url, "name", engine=engine_kind)
    assert lock.acquire()
    raw(valkey, "FLUSHALL")
    assert lock.held
    clock(11)  # the first renewal is due
    eventually(lambda: not lock.held)
    with pytest.raises(redbolt.LockLost):
        lock.release()
