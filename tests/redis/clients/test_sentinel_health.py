"""What the log and `redbolt doctor` say of sentinels that fail, disagree, or are listed as a quorum."""

import json
import logging

import pytest
import redis
from click.testing import CliRunner

import redbolt
from redbolt._cli.commands import cli
from tests.support.clients import eventually
from tests.support.command_line import invoke
from tests.support.scripted_sentinels import GET_ADDRESS, ScriptedSentinel, scripted_service  # noqa: F401

FAILURES = dict.fromkeys(["MASTERS", GET_ADDRESS], "ERR try again")
SILENT, SPLIT = "no sentinel has named a primary", "have named different primaries"
TWICE = "put all sentinels in one URL"


@pytest.fixture
def elapse(service, clock, caplog):
    """Let seconds pass in steps. Each listener acts on each step. Returns the levels of the new records."""
    caplog.set_level(logging.INFO, "redbolt")

    def hurry():
        for sentinel in service.sentinels:
            sentinel.announce()
        clock(0.1)

    def wait_for_questions(sentinel, count):
        eventually(lambda: hurry() or len(sentinel.questions) >= count)

    def elapse(*steps):
        caplog.clear()
        for seconds in (0, *steps):
            clock(seconds)
            for sentinel, asked in [(each, len(each.questions)) for each in service.sentinels]:
                wait_for_questions(sentinel, asked + 7)  # a turn of a listener takes up to three
        return [record.levelname for record in caplog.records if "has changed" not in record.getMessage()]

    return elapse


def address(server):
    return f"{server.host}:{server.port}"


def test_failure_of_all_sentinels_is_logged_once_and_so_is_its_end(service, elapse, caplog):
    lock = service.lock_on_old()
    for _ in range(2):
        for sentinel in service.sentinels:
            sentinel.errors = FAILURES
        assert elapse() == []
        assert elapse(10, 10) == ["WARNING"]
        assert SILENT in caplog.text
        assert not lock.locked()

        caplog.clear()
        service.sentinels[1].errors = {}
        eventually(lambda: "names a primary again" in caplog.text)
        assert [record.levelname for record in caplog.records] == ["INFO"]


def test_rival_primaries_are_logged_once_and_so_is_their_end(service, elapse, caplog):
    lock, (wrong, *_) = service.lock_on_old(), service.sentinels
    wrong.name_primary(service.new, 1)
    assert elapse() == []
    assert elapse(3, 3, 3, 3, 3) == ["WARNING"]
    assert all(text in caplog.text for text in (SPLIT, address(service.old), address(service.new)))
    assert not lock.locked()

    caplog.clear()
    wrong.name_primary(service.old, 1)
    eventually(lambda: "no longer disagree" in caplog.text)
    assert elapse(11) == []


@pytest.mark.parametrize("event", ["outdated", "failover", "one fails", "two fail", "two names", "restart"])
def test_harmless_events_are_not_logged(service, elapse, event):
    first, second, _ = service.sentinels
    for sentinel in service.sentinels:
        sentinel.run_id = "one" if event in ("two names", "restart") else None
    service.lock_on_old()
    assert elapse() == []

    if event == "outdated":
        first.name_primary(service.new, 0)
    elif event in ("one fails", "two fail"):
        first.errors, second.errors = FAILURES, FAILURES if event == "two fail" else {}
    elif event == "two names":
        first.name_primary(service.new, 1)
    elif event == "restart":  # of a server with two names
        for sentinel in service.sentinels:
            sentinel.run_id = "two"
        first.name_primary(service.new, 1)
    else:
        for sentinel in service.sentinels:
            sentinel.fail_over(service.new)
    assert elapse(11, 11) == []


def test_failure_before_close_does_not_count_afterwards(service, elapse, clock):
    service.lock_on_old()
    for sentinel in service.sentinels:
        sentinel.errors = FAILURES
    assert elapse() == []
    redbolt.close()
    clock(60)
    with pytest.raises(redbolt.NodesUnavailable):
        service.lock(database=1).locked()
    assert elapse() == []


def doctor(*urls):
    options = [word for url in urls[1:] for word in ("--node", url)]
    text, as_json = (invoke(urls[0], "doctor", *options, *more) for more in ([], ["--json"]))
    assert text.exit_code == as_json.exit_code
    return text.exit_code, text.output, json.loads(as_json.stdout)["nodes"]


@pytest.fixture
def sentinels(valkey, forced_engine):
    with ScriptedSentinel("main", valkey) as a, ScriptedSentinel("main", valkey) as b:
        with ScriptedSentinel("main", valkey) as c:
            yield sorted([a, b, c], key=lambda each: each.port)
            redbolt.close()


def url_of(*sentinels):
    return f"sentinel://{','.join(map(address, sentinels))}/main?sentinel_socket_timeout=30"


@pytest.mark.parametrize("failing", range(4))
def test_doctor_shows_each_answer_and_a_missing_majority(sentinels, valkey, failing):
    for sentinel in sentinels[:failing]:
        sentinel.errors = FAILURES
    status, text, [node] = doctor(url_of(*sentinels))

    assert status == (failing == 3)
    assert ("a failover needs a majority" in text) == (failing >= 2)
    answer = {"primary": address(valkey), "epoch": 1, "reached": True}
    for position, (sentinel, row) in enumerate(zip(sentinels, node["sentinels"], strict=True)):
        assert row.pop("sentinel") == address(sentinel)
        if position < failing:
            assert "try again" in row["error"]
            assert f"sentinel {address(sentinel)} gives no answer" in text
        else:
            assert row == answer
            assert f"sentinel {address(sentinel)} answers {address(valkey)} in epoch 1\n" in text


@pytest.mark.parametrize("epoch", [0, 1])
def test_doctor_hints_at_rival_primaries_of_one_epoch(sentinels, valkeys, epoch):
    sentinels[2].name_primary(valkeys[1], epoch)
    sentinels[2].flags = "s_down,master"
    status, text, _ = doctor(url_of(*sentinels))
    assert status == 0
    assert "which it does not reach" in text
    assert ("hint: the sentinels name different primaries" in text) == (epoch == 1)
    caveat = ", but can have two holders until the sentinels agree" if epoch == 1 else ""
    assert text.endswith(f"locks work here{caveat}\n")


@pytest.mark.parametrize("is_one_primary", [True, False])
def test_quorum_of_one_primarys_sentinels_is_reported(sentinels, valkeys, make, caplog, is_one_primary):
    for sentinel, server in zip(sentinels, valkeys, strict=False):
        sentinel.name_primary(valkeys[0] if is_one_primary else server, 1)
    urls = list(map(url_of, sentinels))
    lock = make(urls, node_timeout=30)
    assert lock.acquire(blocking=False) != is_one_primary
    if is_one_primary:
        eventually(lambda: TWICE in caplog.text)
    else:
        lock.release()

    status, text, _ = doctor(*urls)
    assert (status, TWICE in text) == (is_one_primary, is_one_primary)
    assert caplog.text.count(TWICE) == is_one_primary


def test_variable_may_have_spaces_in_a_list_of_hosts_and_between_urls(sentinels, valkeys):
    urls = [url_of(*sentinels).replace(",", ", "), valkeys[1].url, address(valkeys[2])]
    result = CliRunner(env={"REDBOLT_NODE": f" {'  '.join(urls)}\n"}).invoke(cli, ["doctor", "--json"])
    assert [node["node"] for node in json.loads(result.stdout)["nodes"]] == list(
        map(address, list(valkeys)[:3])
    )


def test_failure_of_a_sentinel_that_a_client_lists_twice_is_logged(service, make, clock, caplog):
    sentinel = service.sentinels[0]
    manager = redis.Sentinel([(sentinel.host, sentinel.port)] * 2, socket_timeout=30)
    assert not make([manager.master_for(service.name)]).locked()
    sentinel.errors = FAILURES
    eventually(lambda: sentinel.announce() or clock(0.5) or SILENT in caplog.text)
