"""The shop in examples/django_stock.py: under gunicorn, under ATOMIC_REQUESTS, and in Django's TestCase."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.clients import SLACK
from tests.support.timing_checks import timing_check

EXAMPLE = Path(__file__).parents[3] / "examples/django_stock.py"


def run(url, *command, has_atomic_requests):
    environment = {**os.environ, "DATABASE_URL": url, "ATOMIC_REQUESTS": str(int(has_atomic_requests))}
    environment["PYTHONPATH"] = os.pathsep.join([str(EXAMPLE.parent), *sys.path])
    done = subprocess.run(
        [sys.executable, *command],
        env=environment,
        capture_output=True,
        text=True,
        timeout=200 * SLACK,
    )
    assert done.returncode == 0, done.stderr
    return done


@pytest.mark.timing
@pytest.mark.parametrize("has_atomic_requests", [False, True], ids=["autocommit", "ATOMIC_REQUESTS"])
def test_example_does_not_oversell_if_a_holder_is_paused(database, has_atomic_requests):
    stopped, totals = run(database.url, EXAMPLE, has_atomic_requests=has_atomic_requests).stdout.splitlines()

    sold, left = map(int, re.findall(r"(-?\d+) (?:sold|left)", totals))
    assert stopped != "the stopped worker: sold"
    assert left >= 0
    assert sold + left <= 40
    with timing_check():  # after a stall, a buyer may get an error in place of an answer
        assert stopped == "the stopped worker: lock lost"
        assert totals == "40 chairs, 60 buyers: 40 sold, 0 left"


def test_the_next_buyer_waits_for_the_commit_of_an_atomic_request(database):
    script = Path(__file__).with_name("django_late_commit.py")

    assert run(database.url, script, has_atomic_requests=True).stdout == "sold, sold out, 0 left\n"


@pytest.fixture
def may_create_databases(database):
    if database.kind == "postgresql":
        grant, revoke = "ALTER USER shop CREATEDB", "ALTER USER shop NOCREATEDB"
    else:
        grant, revoke = "GRANT ALL ON test_shop.* TO shop", "REVOKE ALL ON test_shop.* FROM shop"
    database.admin(grant)
    yield
    database.admin(revoke)


@pytest.mark.usefixtures("may_create_databases")
def test_example_tests_pass_and_use_only_the_test_database(database):
    report = run(database.url, EXAMPLE, "test", has_atomic_requests=True).stderr

    assert re.search(r"Ran 2 tests in \S+\n\nOK\n", report), report
    assert database.admin("SELECT 1 FROM information_schema.tables WHERE table_name = 'redbolt_locks'") == []
