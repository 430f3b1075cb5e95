"""The workers of the sales benchmarks: which of them are patched, and how they report timeouts."""

import json
import subprocess
import sys

import pytest

from bench.harness.patching import INSTALLED
from bench.workers.shop import REDIS_PY, Sale
from bench.workers.tables import slice_figures
from tests.long.benchmark.helpers import ROOT
from tests.support.clients import raw

LOCK_KEYS = {"Lock": "stock:chair:lock", REDIS_PY: "stock:chair:lock", INSTALLED: "stock:chair:lock:patched"}
SELL_ONCE = """
import contextlib, functools, json, sys
from bench.workers import pools, shop
url, *rows = sys.argv[1:]
with contextlib.ExitStack() as stack:
    store = shop.Shop([url], "stock:chair", {}, blocking_timeout=0.5)
    sell = pools.start_for_rows(functools.partial(pools.processes, stack, count=1), store, rows)
    print(json.dumps([sale for row in rows for sale in sell(row, 0)]))
"""
PATCH_UNSUPPORTED_CLIENT = """
import sys, redis
from bench.harness.patching import patch_process
patch_process(redis.Redis.from_url(sys.argv[1], single_connection_client=True))
"""


def run(program, *arguments):
    command = [sys.executable, "-c", program, *arguments]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=120, check=False)


def sell_once(server, *rows):
    raw(server, "SET", "stock:chair", "100")
    result = run(SELL_ONCE, server.url, *rows)
    assert result.returncode == 0, result.stderr
    return [Sale(*fields) for fields in json.loads(result.stdout)]


def test_row_after_install_has_processes_of_its_own(valkey):
    patched, plain = sell_once(valkey, INSTALLED, REDIS_PY)

    assert patched.pid != plain.pid
    assert [patched.left, plain.left] == [99, 98]


def test_row_after_install_fails_if_the_client_would_send_the_commands(valkey):
    assert "RuntimeError: after install()" in run(PATCH_UNSUPPORTED_CLIENT, valkey.url).stderr


@pytest.mark.parametrize("row", LOCK_KEYS)
def test_wait_that_times_out_is_reported_and_sells_nothing(row, valkey):
    raw(valkey, "SET", LOCK_KEYS[row], "another holder")

    [attempt] = sell_once(valkey, row)

    assert attempt.left is None
    assert attempt.wait > 0
    assert raw(valkey, "GET", "stock:chair") == b"100"


def test_timeout_counts_as_a_wait_but_not_as_a_sale():
    attempts = [Sale(1, 9, at=1.5, wait=0.25), Sale(1, None, at=1.75, wait=1), Sale(1, None, at=0.5, wait=2)]

    figures = slice_figures(attempts, workers=1, begin=1, end=2, requests=7)

    assert figures._asdict() == {"sales": 1, "requests": 7, "share": 1, "wait_p99_ms": 1000, "timeouts": 2}
