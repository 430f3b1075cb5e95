"""`redbolt who` shows the runs of a job, and `redbolt reset` forgets them."""

import json
import time
from datetime import UTC, datetime

import pytest
from click.testing import CliRunner

import redbolt
from redbolt._cli.commands import cli
from tests.support.clients import raw


def command(url, *words):
    return CliRunner().invoke(cli, [*words, "--node", url], catch_exceptions=False)


def test_an_idle_job_is_shown_and_reset(node):
    job = redbolt.once(node.url, "report", cron="@yearly")(lambda: True)
    assert command(node.url, "reset", "report").exit_code == 1
    assert job()
    row = json.loads(command(node.url, "who", "report", "--json").stdout)
    assert datetime.fromisoformat(row["last_run"]).timestamp() == pytest.approx(time.time(), abs=300)
    assert row["next_run"] == f"{datetime.now(UTC).year + 1}-01-01T00:00:00Z"
    assert "redbolt reset" in command(node.url, "unlock", "report", "--yes").stdout
    assert not job()
    assert command(node.url, "reset", "report").exit_code == 0
    assert command(node.url, "who", "report").stdout.endswith("free\n")
    assert job()


def test_the_key_of_the_last_run_is_optional(node):
    keys = "~report", "~other", "~redbolt_once:{report}"
    raw(node, "ACL", "SETUSER", "jobs", "on", ">secret", "+@all", *keys)
    url = node.url.replace("//", "//jobs:secret@")
    try:
        job = redbolt.once(url, "report", "24h")(lambda: True)
        assert [job(), job()] == [True, None]
        assert "idle job, next run" in command(url, "who", "report").stdout
        assert command(url, "who", "other").stdout.endswith("free\n")
        assert command(url, "reset", "other").exit_code == 69
    finally:
        raw(node, "ACL", "DELUSER", "jobs")
