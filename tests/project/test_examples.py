"""Each program in examples/ runs standalone, and prints its expected output."""

from __future__ import annotations

import asyncio
import os
import re
import runpy
import subprocess
import sys
from pathlib import Path
from unittest import mock

import httpx
import pytest
import redis

import redbolt
import redbolt.asyncio
from tests.support.clients import SLACK

FOLDER = Path(__file__).parents[2] / "examples"
EXPECTED_OUTPUT = {
    "orders.py": ["40 deliveries: 20 orders shipped", "parcels for each order: {1}"],
    "settlement.py": ["30 requests got {'12,340 EUR'}", "it was computed 1 time(s)"],
    "stock.py": [
        "threads, no lock .*the stock is wrong",
        *(f"{form} .* 50 carts sold, 10 tables and 2 chairs left: exact"
          for form in ("threads, transaction", "threads, update", "asyncio, update")),
    ],
    "sql_stock.py": [
        "database alone: 20 of 20", "transaction inside the lock: 20 of 20", "until the commit: 20 of 20",
        "lock inside the transaction: .* oversold",
    ],
    "web_shop.py": [
        "1 over the limit", "buyers own 47 chairs", "chairs left: 0",
        "SQLite: 50 chairs added, 3 broken, 48 sold, 1 returned, 0 left",
    ],
    "nightly_job.py": [
        "failed, the disk is full", "sent the report", "runs: 2, of which one failed",
    ],
    "long_job.py": ["held for 3.. leases: True", "stopped after .* of 100 steps: .*was lost"],
    "payment_channels.py": ["50 payments, at most 10 at a time"],
    "cache.py": ["5 changes, many reads, 0 of them saw half a change", "readers together: yes"],
    "outage.py": ["servers that run: 4 of 5", "counted: 200 of 200"],
    "celery_report.py": [
        "4 deliveries: ['sent', 'skipped', 'skipped', 'skipped']",
    ],
    "django_pay.py": ["5 clicks: [200, 409, 409, 409, 409]", "charged: 1 time(s)"],
    "idempotency_key.py": ['20 requests got {"charge":1}\n', "another amount: 422", "charged: [4200]"],
    "fill_cache.py": ["30 readers got {49}, queries: 1", "after a change: 39, queries: 2"],
    "api_rate_limit.py": [
        "user 1 sends 50 requests: {200: 20, 429: 30}", "user 2 has 19 requests left",
        "while the server is down: {200: 50}",
    ],
    "prompt_batch.py": ["without a limiter: 20 answers, 30 refusals", "with a limiter: 50 answers"],
    "ticket_shop.py": ["10 orders reserved", "after one failed payment: 2 tickets left"],
    "locked_stream.py": ["while the conversation is busy: 409", "afterwards: 200, one word after another"],
    "celery_export.py": ["two requests: [True, False]", "exporting 17\nthe worker has released the lock"],
}  # fmt: skip
"""What each program prints: text, or a pattern if it has ``.*`` or ``..``."""


@pytest.mark.slow
def test_every_example_has_expected_output_and_a_readme_entry() -> None:
    programs = {path.name for path in FOLDER.glob("*.py")}
    # The example django_stock.py needs a database, so tests/locks/sql runs it.
    assert programs == {*EXPECTED_OUTPUT, "django_stock.py"}
    assert set(re.findall(r"\]\((\w+\.py)\)", (FOLDER / "README.md").read_text())) == programs


@pytest.mark.slow
@pytest.mark.parametrize("name", EXPECTED_OUTPUT)
def test_example_prints_its_expected_output(name: str) -> None:
    result = subprocess.run(
        [sys.executable, FOLDER / name],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=60 * SLACK,
        env={**os.environ, "PYTHONWARNINGS": "ignore"},
    )
    assert result.returncode == 0, result.stdout
    if name == "nightly_job.py":
        assert "runs may be skipped" not in result.stdout
    for expected in EXPECTED_OUTPUT[name]:
        pattern = expected if ".." in expected or ".*" in expected else re.escape(expected)
        assert re.search(pattern, result.stdout), result.stdout


@pytest.mark.slow
@pytest.mark.parametrize("error", [redis.ConnectionError, redis.TimeoutError])
def test_the_celery_task_retries_the_errors_of_its_client(valkey, monkeypatch, error):
    monkeypatch.setenv("SHOP_REDIS", valkey.url)
    send_report = runpy.run_path(str(FOLDER / "celery_report.py"))["send_report"]
    with mock.patch.object(redis.Redis, "rpush", side_effect=[error, 1]) as rpush:
        assert send_report.apply().successful()
    assert [call.args for call in rpush.call_args_list] == [("outcomes", "sent"), ("outcomes", "skipped")]


@pytest.mark.slow
def test_ticket_shop_fails_a_webhook_during_a_stop(valkey, monkeypatch) -> None:
    monkeypatch.setenv("SHOP_REDIS", valkey.url)
    shop = runpy.run_path(str(FOLDER / "ticket_shop.py"))
    redbolt.Stock(valkey.url).pause()

    async def send_webhook():
        transport = httpx.ASGITransport(shop["app"])
        async with httpx.AsyncClient(transport=transport, base_url=f"http://{valkey.host}") as client:
            response = await client.post("/webhooks/1/succeeded")
        await redbolt.asyncio.close()
        return response.status_code

    assert asyncio.run(send_webhook()) == 503
