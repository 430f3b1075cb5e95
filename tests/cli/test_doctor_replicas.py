"""What ``redbolt doctor`` says about the replicas of real servers."""

import json
import shutil
import subprocess
from contextlib import ExitStack

import pytest

import redbolt
from redbolt._tools.local.node import free_port
from redbolt.local import LocalCluster, LocalNodes, LocalSentinels
from tests.support.clients import eventually, raw
from tests.support.command_line import invoke
from tests.support.other_servers import kvrocks  # noqa: F401
from tests.support.peers import environment
from tests.support.twemproxy import HOST, is_listening, sharding_proxy

AT_RISK = "locks work here, but a failover can lose one\n"


def doctor(url, *arguments):
    """Return the report and the hints on the replicas, for each primary."""
    nodes = json.loads(invoke(url, "doctor", "--json", *arguments).stdout)["nodes"]
    redbolt.close()
    return [
        (node["replicas"], [hint for hint in node["hints"] if "replica" in hint or "failover" in hint])
        for node in nodes
    ]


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


@pytest.mark.parametrize("denied", ["-copy", "-wait", "-info", "-@scripting"])
def test_single_server_without_replicas_gets_no_hint(server, denied):
    with LocalNodes(server=server) as nodes:
        assert doctor(user_without(nodes[0], denied)) == [({"online": 0, "awaited": None}, [])]


def test_user_who_cannot_see_replicas_is_told_what_to_allow():
    with LocalNodes() as nodes:
        [(report, hints)] = doctor(user_without(nodes[0], "-info", "-wait"))
    assert report == {"online": None, "awaited": None}
    assert all(hint.startswith("if it has replicas") for hint in hints)
    assert "+wait" in hints[0]
    assert "+info" in hints[1]


@pytest.mark.slow
def test_healthy_replica_is_reported_without_a_hint(pair):
    text = invoke(pair[0].url, "doctor").stdout
    assert "  replicas: 1 online; locks and sales wait for them\n" in text
    assert "hint" not in text
    assert "(replicas)" not in text
    assert text.endswith("locks work here\n")


@pytest.mark.slow
@pytest.mark.parametrize(("denied", "advice"), [("-wait", "+wait"), ("-@scripting", "Allow EVAL")])
def test_missing_permission_that_leaves_a_replica_out_is_named(pair, denied, advice):
    [(report, [hint])] = doctor(user_without(pair[0], denied))
    assert report == {"online": 1, "awaited": False}
    assert advice in hint


@pytest.mark.slow
def test_report_without_info_agrees_with_what_a_lock_does(pair):
    url = user_without(pair[0], "-info")
    [(report, hints)] = doctor(url)
    with redbolt.Lock(url, "name", node_timeout=5) as lock:
        raw(pair[0], "CONFIG", "RESETSTAT")
        lock.extend(1)
        has_waited = "cmdstat_wait" in raw(pair[0], "INFO", "commandstats")

    assert report == {"online": 1, "awaited": has_waited}
    assert ["+info" in hint for hint in hints] == ([] if has_waited else [True])


@pytest.mark.slow
def test_unprotected_replica_changes_the_verdict_except_in_a_quorum(pair, valkeys):
    url = user_without(pair[0], "-wait")
    result = invoke(url, "doctor")
    assert result.exit_code == 0
    assert result.stdout.endswith(AT_RISK)
    assert "    risk (replicas): " in result.stdout

    *_, last = doctor(url, "--node", valkeys[0].url, "--node", valkeys[1].url)
    assert last == ({"online": 1, "awaited": None}, [])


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
        assert doctor(group.url) == [({"online": 1, "awaited": True}, [])]
        group.servers[1].kill()
        eventually(lambda: not raw(group.primary, "INFO", "replication")["connected_slaves"])
        [(report, [hint])] = doctor(group.url)
    assert report["online"] == 0
    assert "no failover is possible" in hint
    assert "replicas=n" in hint


@pytest.mark.slow
@pytest.mark.parametrize("replicas", [1, 2])
def test_assumed_replica_behind_sentinel_is_enough_only_for_one(replicas):
    with LocalSentinels(1, replicas, down_after=60) as group:
        user_without(group.primary, "-@scripting")
        [(report, [hint])] = doctor(group.url.replace("//", "//clerk:secret@"))
    assert report == {"online": replicas, "awaited": replicas == 1}
    assert "assumes one" in hint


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
        assert report == {"online": 1, "awaited": False}
        assert "Connect to the primary directly" in hint

        pair[1].kill()
        eventually(lambda: not raw(pair[0], "INFO", "replication")["connected_slaves"])
        assert doctor(url) == [({"online": 0, "awaited": None}, [])]


@pytest.mark.slow
@pytest.mark.optional
def test_kvrocks_with_a_replica_is_advised_a_fixed_number_which_works(kvrocks, tmp_path):  # noqa: F811
    assert doctor(kvrocks) == [({"online": 0, "awaited": None}, [])]

    port = free_port(set())
    command = [shutil.which("kvrocks"), "--bind", HOST, "--port", str(port), "--dir", tmp_path]
    with ExitStack() as stack:
        replica = stack.enter_context(subprocess.Popen(command, stdout=subprocess.DEVNULL, env=environment()))
        stack.callback(replica.kill)
        eventually(lambda: is_listening(port), 30)
        raw(f"redis://{HOST}:{port}", "SLAVEOF", HOST, kvrocks.rpartition(":")[2])
        eventually(lambda: raw(kvrocks, "INFO", "replication")["connected_slaves"], 30)

        [(report, [hint])] = doctor(kvrocks)
        assert report == {"online": 1, "awaited": False}
        assert "Pass replicas=n" in hint
        with redbolt.Lock(kvrocks, "name", replicas=1, replica_timeout=5, blocking_timeout=10):
            assert raw(f"redis://{HOST}:{port}", "EXISTS", "name")
        redbolt.close()
