"""`redbolt who` shows the state of an idempotent function's result, and `redbolt reset` forgets it."""

import json
import os
import pickle
import sys
from contextlib import suppress
from itertools import count

import click
import pytest
from click.testing import CliRunner

import redbolt
from redbolt import admin
from redbolt._cli.commands import cli
from redbolt._services.idempotent.placeholders import placeholder_for, rolled_back_record_for
from tests.support import old_release
from tests.support.clients import LONG_NODE_TIMEOUT, raw
from tests.support.command_line import invoke

RECORD_KEY = "redbolt_result:{pay:17}"
KEEP_KEY = "redbolt_commit:{pay:17}:keep"
SECRET = "card-4242"
DAY = 86_400
HOUR = 3600


def payment(url, function=lambda: SECRET, **options):
    return redbolt.idempotent(url, "pay:17", node_timeout=LONG_NODE_TIMEOUT, **options)(function)


def result_on(url, name="pay:17"):
    outcome = invoke(url, "who", name, "--json")
    assert outcome.exit_code == 1  # nobody holds the lock
    return json.loads(outcome.stdout)["result"]


def make_older(node, seconds):
    for key in RECORD_KEY, KEEP_KEY:
        raw(node, "PEXPIRE", key, raw(node, "PTTL", key) - seconds * 1000)


def reset(url, answer):
    return CliRunner().invoke(cli, ["reset", "pay:17", "--node", url], input=answer, catch_exceptions=False)


def store_exit(node):
    with suppress(SystemExit):
        payment(node.url, lambda: sys.exit(0))()


def store_failed_encoding(node):
    def refuse(value):
        raise ValueError(value)  # the record then quotes the result

    with suppress(redbolt.ResultUnavailable):
        payment(node.url, codec=(refuse, str))()


def store_stand_in(node, record_for):
    payment(node.url, fingerprint=True)()
    raw(node, "SET", RECORD_KEY, record_for(raw(node, "GET", RECORD_KEY)), "KEEPTTL")


RECORDS = {
    "json": ("stored", lambda node: payment(node.url)()),
    "typed": ("stored", lambda node: payment(node.url, lambda: {SECRET})()),
    "codec": ("stored", lambda node: payment(node.url, codec=pickle)()),
    "placeholder": ("withheld", lambda node: store_stand_in(node, placeholder_for)),
    "rollback": ("unknown", lambda node: store_stand_in(node, rolled_back_record_for)),
    "exit": ("unknown", store_exit),
    "failed encoding": ("unknown", store_failed_encoding),
}


@pytest.mark.every_case
@pytest.mark.parametrize("kind", RECORDS)
def test_who_shows_the_state_and_age_but_not_the_contents(valkey, kind):
    state, store = RECORDS[kind]
    store(valkey)
    make_older(valkey, 2 * HOUR)

    age = pytest.approx(2 * HOUR, abs=600)
    left = pytest.approx(22 * HOUR, abs=600)
    assert result_on(valkey.url) == {"state": state, "age": age, "left": left}
    text = invoke(valkey.url, "who", "pay:17").output
    assert f"free; {state} result, 2:0" in text
    question = reset(valkey.url, "n\n").output
    assert f"{state} result" in question
    assert SECRET not in text + question + invoke(valkey.url, "who", "pay:17", "--json").output


def test_who_shows_no_result_for_other_names(valkey):
    payment(valkey.url)()
    for name in "pay:1", "{pay:17}", "n" * 5000:
        assert result_on(valkey.url, name) is None
        assert invoke(valkey.url, "reset", name).exit_code == 1
    assert result_on(valkey.url)


def test_who_shows_a_holder_beside_the_result(valkey):
    payment(valkey.url)()
    with redbolt.Lock(valkey.url, "pay:17"):
        outcome = invoke(valkey.url, "who", "pay:17")
    assert outcome.exit_code == 0
    assert "left; stored result" in outcome.stdout


def test_age_is_unknown_unless_both_keys_expire_together(valkey):
    payment(valkey.url)()
    make_older(valkey, HOUR)
    raw(valkey, "SET", RECORD_KEY, "text::1", "EX", DAY)  # 0.12.1 has forgotten the result, and run again
    assert result_on(valkey.url)["age"] is None
    assert "age not recorded, expires in " in invoke(valkey.url, "who", "pay:17").stdout

    raw(valkey, "PERSIST", RECORD_KEY)
    assert result_on(valkey.url) == {"state": "stored", "age": None, "left": None}
    assert reset(valkey.url, "y\n").exit_code == 0


@pytest.mark.optional
@pytest.mark.slow
@pytest.mark.gate
def test_results_are_shared_with_the_last_release(valkey):
    program = "import redbolt, sys; print(redbolt.idempotent(sys.argv[1], 'pay:17')(lambda: 'old')())"
    assert old_release.run("-c", program, valkey.url) == b"old\n"
    assert result_on(valkey.url) == pytest.approx({"state": "stored", "age": 0, "left": DAY}, abs=600)

    assert reset(valkey.url, "y\n").exit_code == 0
    assert payment(valkey.url, lambda: "new")() == "new"
    assert old_release.run("-c", program, valkey.url) == b"new\n"


def test_reset_forgets_a_result_only_after_confirmation(valkey):
    pay = payment(valkey.url, count(1).__next__)
    assert pay() == 1
    for answer in "n\n", "\n", "":
        assert reset(valkey.url, answer).exit_code == 1
    assert not admin.reset(valkey.url, "pay:17")
    assert pay() == 1

    assert reset(valkey.url, "y\n").exit_code == 0
    assert raw(valkey, "EXISTS", RECORD_KEY, KEEP_KEY, "pay:17") == 0
    assert pay() == 2
    assert json.loads(invoke(valkey.url, "reset", "pay:17", "--yes", "--json").stdout)["reset"]
    assert pay() == 3


def test_forget_result_deletes_both_keys(valkey):
    payment(valkey.url)()
    assert redbolt.forget_result(valkey.url, "pay:17")
    assert raw(valkey, "EXISTS", RECORD_KEY, KEEP_KEY) == 0


def test_reset_keeps_a_result_that_is_committed_during_the_question(valkey, monkeypatch):
    store_stand_in(valkey, placeholder_for)
    monkeypatch.setattr(
        click, "confirm", lambda *_, **__: raw(valkey, "SET", RECORD_KEY, "text::1", "KEEPTTL")
    )
    outcome = invoke(valkey.url, "reset", "pay:17")
    assert outcome.exit_code == 1
    assert "the result has changed" in outcome.stdout
    assert raw(valkey, "GET", RECORD_KEY) == b"text::1"


def test_reset_keeps_an_equal_result_of_a_run_during_the_question(valkey, monkeypatch):
    pay = payment(valkey.url)
    pay()
    make_older(valkey, HOUR)

    def colleague_is_faster(*_, **__):
        redbolt.forget_result(valkey.url, "pay:17")
        pay()

    monkeypatch.setattr(click, "confirm", colleague_is_faster)
    assert json.loads(invoke(valkey.url, "reset", "pay:17", "--json").stdout)["changed"]
    assert result_on(valkey.url)["state"] == "stored"


def test_reset_keeps_the_result_while_its_lock_is_held(valkey, monkeypatch):
    payment(valkey.url)()
    with redbolt.Lock(valkey.url, "pay:17"):
        token = raw(valkey, "GET", "pay:17")
    raw(valkey, "SET", "pay:17", token, "EX", 600)
    monkeypatch.setattr("redbolt._tools.admin.results._LOCK_WAIT", 0.01)
    assert reset(valkey.url, "y\n").exit_code == 69
    assert raw(valkey, "EXISTS", RECORD_KEY)


def test_key_patterns_of_an_idempotent_function_suffice(valkey):
    """The user has access to exactly the keys that docs/permissions.md names."""
    keys = "~pay:17", f"~{RECORD_KEY}", "~redbolt_commit:{pay:17}*"
    url = valkey.url.replace("//", "//clerk:secret@")
    raw(valkey, "ACL", "SETUSER", "clerk", "on", ">secret", "+@all", "&*", *keys)
    try:
        assert payment(url)() == SECRET
        assert result_on(url)["age"] is not None
        assert reset(url, "y\n").exit_code == 0

        payment(url)()
        raw(valkey, "ACL", "SETUSER", "clerk", "resetkeys", *keys[:2])
        assert result_on(url)["age"] is None
        assert reset(url, "y\n").exit_code == 69
        raw(valkey, "ACL", "SETUSER", "clerk", "resetkeys", keys[0])
        assert result_on(url) is None
    finally:
        raw(valkey, "ACL", "DELUSER", "clerk")


def test_unfinished_run_is_shown_and_can_be_reset(valkey):
    def interrupt():
        raise KeyboardInterrupt

    with suppress(KeyboardInterrupt):
        payment(valkey.url, interrupt)()
    raw(valkey, "EXPIRE", KEEP_KEY, DAY - HOUR)

    result = result_on(valkey.url)
    assert result.pop("started_by").startswith(f"process {os.getpid()} on ")
    assert result == pytest.approx({"state": "unfinished", "age": HOUR, "left": DAY - HOUR}, abs=600)
    assert "free; unfinished run, 1:0" in invoke(valkey.url, "who", "pay:17").stdout

    assert reset(valkey.url, "y\n").exit_code == 0
    assert payment(valkey.url)() == SECRET
