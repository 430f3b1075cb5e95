"""The watcher's commands leave no entry in ACL LOG."""

import re
from pathlib import Path

import pytest

from tests.support.clients import eventually
from tests.support.replicas import watcher_threads
from tests.system.replicas.calls import LEASE, use
from tests.system.replicas.harmless.watched import only_threads, only_with_info, only_without_info

pytestmark = only_threads

PAGE = (Path(__file__).parents[4] / "docs" / "permissions.md").read_text()
OPTIONAL_COMMANDS = {"delifeq", "delex"}


@pytest.fixture(scope="module")
def _three_servers(each_kind_of_server):
    return each_kind_of_server


@pytest.fixture
def use_as(primary, new):
    """``use_as(rules)`` uses a lock as a user with these rules."""

    def use_as(rules):
        primary.ask("ACL", "SETUSER", "shop", *rules.split())
        primary.ask("ACL", "LOG", "RESET")
        use(new("Lock", "lock:name", LEASE, url=primary.url.replace("//", "//shop:secret@")))

    return use_as


def documented_rules():
    [rules] = re.findall("^ACL SETUSER shop (on .*)", PAGE, re.M)
    return rules


def refusals(primary):
    return {entry["object"] for entry in primary.ask("ACL LOG")} - OPTIONAL_COMMANDS


def test_documented_user_without_a_replica_gets_no_watcher_and_no_refusal(primary, use_as):
    use_as(documented_rules())
    assert watcher_threads() == []
    assert refusals(primary) == set()


@only_with_info
def test_documented_user_with_a_replica_gets_no_refusal(primary, watched, use_as, clock):
    use_as(documented_rules())
    primary.pass_time(clock, 3)
    assert refusals(primary) == set()


@only_without_info
def test_documented_user_without_info_gets_no_refusal(primary, watched, use_as, clock):
    use_as(f"{documented_rules()} -info")
    primary.pass_time(clock, 3)
    assert refusals(primary) == set()


@only_without_info
def test_user_without_info_and_channels_gets_no_refusal(primary, watched, use_as, clock):
    use_as("on >secret ~* resetchannels +@all -@dangerous")
    primary.pass_time(clock, 3)
    assert refusals(primary) == set()


def test_user_with_neither_info_nor_wait_gets_one_warning_and_no_watcher(primary, use_as, caplog):
    for _ in range(3):
        use_as(f"{documented_rules()} -info -wait")
        assert refusals(primary) == set()
    eventually(lambda: not watcher_threads())
    [warning] = caplog.messages
    assert "WAIT" in warning
