"""What ``redbolt doctor`` says about the replicas of real servers."""

import json
import re
from contextlib import ExitStack
from unittest.mock import ANY

import pytest

import redbolt
from redbolt.local import LocalCluster, LocalNodes, LocalSentinels
from tests.support.clients import eventually, raw
from tests.support.command_line import invoke
from tests.support.other_servers import kvrocks  # noqa: F401
from tests.support.replicas import HIDDEN_REPLICAS, SERVER_OPTIONS, Primary, kvrocks_replica
from tests.support.script_editor import FORBIDDEN_INFO
from tests.support.twemproxy import sharding_proxy

SLOW_HINT = "a replica takes"
AT_RISK = "locks work here, but a failover can lose one\n"
NO_REPLICA = {"online": 0, "awaited": None, "confirmation_ms": None}
AWAITED = {"online": 1, "awaited": True, "confirmation_ms": ANY}
NOT_AWAITED = {"online": 1, "awaited": False, "confirmation_ms": None}


def doctor(url, *arguments):
    """Return the report and the hints on the replicas, for each primary.

    A busy machine can cause the hint on a slow replica, so that is left out.
    """
    nodes = json.loads(invoke(url, "doctor", "--json", *arguments).stdout)["nodes"]
    redbolt.close()
    return [(node["replicas"], [hint for hint in node["hints"] if is_on_replicas(hint)]) for node in nodes]


def is_on_replicas(hint):
    return ("replica" in hint or "failover" in hint) and not hint.startswith(SLOW_HINT)


def user_without(node, *denied):
    raw(node, "ACL", "SETUSER", "clerk", "reset", "on", ">secret", "~*", "&*", "+@all", *denied)
    return node.url.replace("//", "//clerk:secret@")


@pytest.fixture
def pair(server):
    """A primary and its replica."""
    with LocalNodes(2, server=server, config=["--repl-diskless-sync-delay", "0"]) as nodes:
        primary, replica = nodes
        raw(replica, "REPLICAOF", primary.host, primary.port)

        def receives_writes():
            raw(primary, "PUBLISH", "any", 1)
            return raw(primary, "INFO", "replication").get("slave0", {}).get("offset")

        eventually(receives_writes, 10)
        yield nodes
        redbolt.close()


@pytest.fixture
def primary():
    """A primary behind a proxy that can edit its replies, as yet without a replica."""
    with LocalNodes(2, config=SERVER_OPTIONS) as nodes, ExitStack() as stack:
        primary = Primary(nodes, stack)
        primary.proxy.shortens_waits = False
        yield primary
        redbolt.close()


@pytest.mark.parametrize("denied", ["-copy", "-wait", "-info", "-@scripting"])
def test_single_server_without_replicas_gets_no_hint(server, denied):
    with LocalNodes(server=server) as nodes:
        assert doctor(user_without(nodes[0], denied)) == [(NO_REPLICA, [])]


def test_user_who_cannot_see_replicas_is_told_what_to_allow():
    with LocalNodes() as nodes:
        [(report, [hint])] = doctor(user_without(nodes[0], "-info", "-wait"))
    assert report == {"online": None, "awaited": None, "confirmation_ms": None}
    assert hint.startswith("if it has replicas")
    assert "+wait" in hint


@pytest.mark.slow
def test_healthy_replica_is_reported_with_its_time_and_without_a_hint(pair, monkeypatch):
    monkeypatch.setattr("redbolt._redis.protocol.replicas.SLOW_NS", 10**10)  # the machine may be busy
    text = invoke(pair[0].url, "doctor").stdout
    assert re.search(r"  replicas: 1 online; locks and sales wait for them \(\d+\.\d ms\)\n", text)
    assert "hint" not in text
    assert "(replicas)" not in text
    assert text.endswith("locks work here\n")


@pytest.mark.slow
def test_slow_replica_is_timed_and_gets_a_hint(primary):
    primary.add_replica().link.delay(up=0.1)
    result = invoke(primary.url, "doctor", "--json")
    [node] = json.loads(result.stdout)["nodes"]

    assert result.exit_code == 0
    assert node["replicas"] == AWAITED
    assert node["replicas"]["confirmation_ms"] >= 20
    [hint] = [hint for hint in node["hints"] if hint.startswith(SLOW_HINT)]
    assert f"{node['replicas']['confirmation_ms']:.0f} ms" in hint
    assert "replicas=" in hint


@pytest.mark.slow
def test_user_without_publish_gets_no_time(pair):
    assert doctor(user_without(pair[0], "-publish")) == [(AWAITED | {"confirmation_ms": None}, [])]


@pytest.mark.slow
def test_missing_permission_for_wait_is_named(pair):
    [(report, [hint])] = doctor(user_without(pair[0], "-wait"))
    assert report == NOT_AWAITED
    assert "+wait" in hint


@pytest.mark.slow
@pytest.mark.parametrize("obstacle", ["-info", "-@scripting", "hidden", "no_info_in_scripts"])
def test_replica_that_the_script_cannot_read_is_reported_as_awaited_and_is_awaited(primary, obstacle):
    replica = primary.add_replica()
    url = primary.url
    if obstacle.startswith("-"):
        user_without(primary.server, obstacle)
        url = url.replace("//", "//clerk:secret@")
    else:
        primary.proxy.scripted_info = HIDDEN_REPLICAS if obstacle == "hidden" else FORBIDDEN_INFO
    assert doctor(url) == [(AWAITED, [])]

    primary.proxy.shortens_waits = True
    with primary.expect_wait(replica), redbolt.Lock(url, "name", node_timeout=5):
        pass


@pytest.mark.slow
def test_unprotected_replica_changes_the_verdict_except_in_a_quorum(pair, valkeys):
    url = user_without(pair[0], "-wait")
    result = invoke(url, "doctor")
    assert result.exit_code == 0
    assert result.stdout.endswith(AT_RISK)
    assert "    risk (replicas): " in result.stdout

    *_, last = doctor(url, "--node", valkeys[0].url, "--node", valkeys[1].url)
    assert last == (AWAITED | {"awaited": None}, [])


@pytest.mark.slow
def test_silent_replica_is_reported(pair):
    pair[1].pause()
    eventually(lambda: raw(pair[0], "INFO", "replication")["slave0"]["lag"] >= 3, 10)
    result = invoke(pair[0].url, "doctor")
    assert result.exit_code == 0
    assert "hint: a replica has not answered" in result.stdout


@pytest.mark.slow
def test_sentinel_primary_gets_a_hint_once_its_last_replica_is_gone():
    with LocalSentinels(1, 1, down_after=60) as group:
        assert doctor(group.url) == [(AWAITED, [])]
        group.servers[1].kill()
        eventually(lambda: not raw(group.primary, "INFO", "replication")["connected_slaves"])
        [(report, [hint])] = doctor(group.url)
    assert report["online"] == 0
    assert "no failover is possible" in hint
    assert "replicas=n" in hint


@pytest.mark.slow
def test_user_without_scripts_waits_for_two_replicas_behind_sentinel():
    with LocalSentinels(1, 2, down_after=60) as group:
        user_without(group.primary, "-@scripting")
        assert doctor(group.url.replace("//", "//clerk:secret@")) == [(AWAITED | {"online": 2}, [])]


@pytest.mark.slow
def test_only_the_shard_without_a_replica_gets_a_hint():
    with LocalCluster(node_timeout=60) as cluster:
        cluster[3].kill()
        eventually(lambda: not raw(cluster[0], "INFO", "replication")["connected_slaves"])
        found = doctor(cluster.url)
    assert sorted((report["online"], len(hints)) for report, hints in found) == [(0, 1), (1, 0), (1, 0)]


@pytest.mark.slow
@pytest.mark.optional
def test_proxy_that_hangs_up_on_wait_gets_a_hint_only_with_a_replica(pair, tmp_path):
    with sharding_proxy([pair[0]], tmp_path, hash_tags=True) as url:
        [(report, [hint])] = doctor(url)
        assert report == NOT_AWAITED
        assert "Connect to the primary directly" in hint

        pair[1].kill()
        eventually(lambda: not raw(pair[0], "INFO", "replication")["connected_slaves"])
        assert doctor(url) == [(NO_REPLICA, [])]


@pytest.mark.slow
@pytest.mark.optional
def test_kvrocks_with_a_replica_is_advised_a_fixed_number_which_works(kvrocks, tmp_path):  # noqa: F811
    assert doctor(kvrocks) == [(NO_REPLICA, [])]

    with kvrocks_replica(kvrocks, tmp_path) as replica:
        [(report, [hint])] = doctor(kvrocks)
        assert report == NOT_AWAITED
        assert "Pass replicas=n" in hint
        with redbolt.Lock(kvrocks, "name", replicas=1, replica_timeout=5, blocking_timeout=10):
            assert raw(replica, "EXISTS", "name")
        redbolt.close()
