"""Runs the tests of django_cases.py on each database."""

import os
import sys

import pytest

from tests.support import forked


def check_cases(valkey, database_url):
    environment = {**os.environ, "SHOP_LOCKS": valkey.url, "SHOP_DATABASE": database_url}
    command = [sys.executable, "-m", "unittest", "tests.services.until_commit.django_cases"]
    done = forked.run(
        command, preload=forked.DJANGO, env=environment, capture_output=True, text=True, timeout=120
    )
    assert done.returncode == 0, done.stderr
    assert "Ran 0 tests" not in done.stderr


@pytest.mark.heavy
def test_lock_ends_with_the_transaction_on_sqlite(forced_engine, valkey, tmp_path):
    check_cases(valkey, f"sqlite3:///{tmp_path}/shop")


@pytest.mark.slow
@pytest.mark.gate
def test_lock_ends_with_the_transaction_on_a_server(valkey, database):
    check_cases(valkey, database.url)


@pytest.mark.slow
@pytest.mark.gate
def test_cacheops_still_invalidates_after_a_lost_lease(valkey, tmp_path):
    command = [sys.executable, "-m", "tests.services.until_commit.cached_shop", valkey.url, tmp_path / "shop"]
    assert forked.check_output(command, preload=forked.DJANGO, text=True, timeout=120) == "20\n"
