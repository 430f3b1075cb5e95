"""hold_until_commit when the interpreter exits."""

import pytest

from tests.support.clients import raw
from tests.support.programs import finish, program

pytestmark = [pytest.mark.slow, pytest.mark.gate, pytest.mark.usefixtures("forced_engine")]


def test_open_transaction_leaves_the_lock_to_expire(api, valkey):
    with program("open_transaction", api, url=valkey.url) as process:
        finish(process)
    assert raw(valkey, "PTTL", "item") > 0


def test_commit_in_an_exit_handler_releases_the_lock(valkey):
    with program("open_transaction", "commit_at_exit", url=valkey.url) as process:
        finish(process)
    assert raw(valkey, "INFO", "commandstats")["cmdstat_set"]["calls"] == 1
    assert not raw(valkey, "EXISTS", "item")
