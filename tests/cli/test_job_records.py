"""`redbolt who` shows the runs of a job, and `redbolt reset` deletes their record."""

import json
import time
from datetime import UTC, datetime

import pytest

import redbolt
from tests.support.clients import raw
from tests.support.command_line import invoke


def test_an_idle_job_is_shown_and_reset(node):
    job = redbolt.once(node.url, "report", cron="@yearly", tz="UTC")(lambda: True)
    assert invoke(node.url, "reset", "report").exit_code == 1
    assert job()
    row = json.loads(invoke(node.url, "who", "report", "--json").stdout)
    assert datetime.fromisoformat(row["last_run"]).timestamp() == pytest.approx(time.time(), abs=300)
    assert row["next_run"] == f"{datetime.now(UTC).year + 1}-01-01T00:00:00Z"
    assert "redbolt reset" in invoke(node.url, "unlock", "report", "--yes").stdout
    assert not job()
    assert invoke(node.url, "reset", "report").exit_code == 0
    assert invoke(node.url, "who", "report").stdout.endswith("free\n")
    assert job()


def test_job_works_without_permission_for_the_last_run_key(node):
    keys = "~report", "~other", "~redbolt_once:{report}"
    raw(node, "ACL", "SETUSER", "jobs", "on", ">secret", "+@all", *keys)
    url = node.url.replace("//", "//jobs:secret@")
    try:
        job = redbolt.once(url, "report", "24h")(lambda: True)
        assert [job(), job()] == [True, None]
        assert "idle job, next run" in invoke(url, "who", "report").stdout
        assert invoke(url, "who", "other").stdout.endswith("free\n")
        assert invoke(url, "reset", "other").exit_code == 69
    finally:
        raw(node, "ACL", "DELUSER", "jobs")
