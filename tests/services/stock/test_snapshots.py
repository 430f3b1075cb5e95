"""Copies of a memory snapshot share no producer IDs, tokens or owner IDs."""

import os
import platform
import subprocess
import sys
import time

import pytest

import redbolt
from redbolt._base import tokens
from redbolt._services.stock.exactly_once import take_producer_id
from tests.support.clients import SLACK

CLONE_SYSCALL = {"x86_64": 56, "aarch64": 220}.get(platform.machine()) if sys.platform == "linux" else None
# A raw clone() simulates restoring a snapshot: no fork hook runs, and os.getpid is patched to stay the same.
# Unlike a snapshot, it copies only one thread. So the watchdog must have ended, or its mutex may stay locked.
SNAPSHOT_PROGRAM = """
import asyncio, ctypes, os, signal
os.getpid = lambda pid=os.getpid(): pid
import redbolt, redbolt.asyncio
from tests.support.clients import eventually, thread_count

url = {url!r}

def draw():
    for lock in redbolt.Lock(url, "a", timeout=60), redbolt.ReentrantLock(url, "b", timeout=60):
        with lock:
            print(lock.lease.token[:32].decode(), flush=True)

def sell(order):
    if {api!r} == "threads":
        redbolt.Stock(url).take(dict(ticket=1), id=order)
    else:
        asyncio.run(redbolt.asyncio.Stock(url).take(dict(ticket=1), id=order))

draw()
redbolt.Stock(url).add(dict(ticket=3))
redbolt.close()
eventually(lambda: thread_count() == 1, what="the watchdog has ended")
for order in "abc":
    if ctypes.PyDLL(None).syscall({clone}, signal.SIGCHLD, 0, 0, 0, 0) == 0:
        draw()
        sell(order)
        os._exit(0)
    os.wait()
"""


@pytest.mark.slow
@pytest.mark.skipif(
    CLONE_SYSCALL is None, reason="simulating a snapshot restore needs Linux's clone system call"
)
def test_snapshots_taken_after_close_share_no_tokens_or_ids(valkey, engine_kind, api):
    command = [sys.executable, "-c", SNAPSHOT_PROGRAM.format(url=valkey.url, api=api, clone=CLONE_SYSCALL)]
    output = subprocess.check_output(
        command, env={**os.environ, "REDBOLT_ENGINE": engine_kind}, timeout=30 * SLACK
    )

    assert len(set(output.split())) == 8
    assert redbolt.Stock(valkey.url).available("ticket") == 0


def test_close_discards_buffered_random_bytes(monkeypatch):
    tokens.fresh_token()
    redbolt.close()
    with monkeypatch.context() as patch:
        patch.setattr(os, "urandom", bytes)
        token = tokens.fresh_token()
    tokens.discard_random_values()
    assert token == b"0" * 32


def test_a_producer_id_is_dropped_after_an_idle_minute():
    assert take_producer_id([(b"used", time.time())]) == b"used"
    for seconds in (61, -3600):
        assert take_producer_id([(b"used", time.time() - seconds)]) != b"used"
