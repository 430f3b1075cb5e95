"""One case for each rule that a call keeps during a fault, and for each wanted difference."""

import re

import pytest

from tests.compat.differential.runs import Case
from tests.compat.differential.wanted import WANTED


def test_a_release_outlasts_a_restart(compare, way, api):
    case = Case("constructor", "retry_on_os_error", "restart", "release", has_long_backoff=True, api=api)
    assert compare(case, way) == (None, [])


@pytest.mark.parametrize("key", ["taken", "expired"])
def test_a_restart_does_not_hide_a_lost_lock(compare, way, api, key):
    case = Case("constructor", "retry_on_os_error", "restart", "release", key=key, api=api)
    assert compare(case, way) == ("LockNotOwnedError", [])


def test_retry_on_error_applies(compare, way, api):
    case = Case("from_url", "retry_on_error", "reset_reply", "reacquire", api=api)
    assert compare(case, way) == (True, [])


@pytest.mark.every_case
def test_a_question_waits_once_for_the_default_timeout(compare):
    compare(Case("from_url", "defaults", "lost_reply", "owned"))


@pytest.mark.gate
@pytest.mark.slow
def test_each_retry_waits_for_a_stalled_server(compare, way):
    case = Case("from_url", "retry_on_timeout", "stall", "reacquire")
    assert compare(case, way) == (True, [])


@pytest.mark.slow
@pytest.mark.parametrize(("call", "result"), [("acquire", True), ("release", None), ("extend", True)])
def test_a_retry_outlasts_a_silent_loss(compare, way, api, call, result):
    case = Case("from_url", "retry_on_error", "silent_loss", call, api=api)
    assert compare(case, way) == (result, [])


@pytest.mark.slow
@pytest.mark.parametrize("sentence", WANTED)
def test_a_wanted_difference_occurs(compare, sentence):
    _, found = compare(WANTED[sentence].example)
    assert found == [sentence]


def test_the_manual_lists_exactly_the_wanted_differences(pytestconfig):
    page = (pytestconfig.rootpath / "docs/compat.md").read_text()
    section = page.partition("### During an outage")[2].partition("\n#")[0]
    assert re.findall(r"^- \*\*(.+?)\*\*", section, re.MULTILINE) == list(WANTED)
