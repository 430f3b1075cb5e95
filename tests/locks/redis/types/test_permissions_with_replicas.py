"""The ACL lines of docs/permissions.md wait for replicas, and those of 0.12.1 keep working."""

import re
from contextlib import ExitStack
from pathlib import Path

import pytest

import redbolt
from redbolt.local import LocalCluster, LocalNodes, LocalSentinels
from tests.support.clients import raw

PAGE = (Path(__file__).parents[4] / "docs" / "permissions.md").read_text()
CURRENT_LINES = re.findall("^ACL SETUSER (?:shop|payments|limits) on .*", PAGE, re.M)
LINES_OF_0_12_1 = [
    (
        "ACL SETUSER shop on >secret ~lock:* ~redbolt_queue:*lock:* resetchannels &redbolt_mailbox:* -@all "
        "+hello +ping +client|setname +set +get +del +eval +evalsha +pexpire +exists +getrange +pttl +type "
        "+client|tracking +zadd +zrank +zrange +zrem +hset +hget +hgetall +hdel +time +publish +subscribe "
        "+bzpopmin"
    ),
    (
        "ACL SETUSER payments on >secret ~pay:* ~redbolt_result:?pay:* ~redbolt_commit:*pay:* "
        "~redbolt_queue:*pay:* resetchannels &redbolt_mailbox:* -@all +hello +ping +client|setname +set "
        "+get +del +eval +evalsha +pexpire +exists +getrange +pttl +type +client|tracking +zadd +zrank "
        "+zrange +zrem +hset +hget +hgetall +hdel +time +publish +subscribe +bzpopmin"
    ),
    (
        "ACL SETUSER limits on >secret ~api:* ~redbolt_quota:*api:* ~redbolt_claim:*api:* -@all +hello "
        "+ping +client|setname +eval +evalsha +zadd +zrange +zrangebyscore +zremrangebyrank +del +pexpire "
        "+time"
    ),
]
CLUSTER_PERMISSIONS = "+cluster|slots", "+asking"
OPTIONAL_COMMANDS = {"delifeq", "delex"}


@pytest.fixture(scope="module", params=[0, 1], ids=["no replica", "replica"])
def replicas(request):
    return request.param


@pytest.fixture(scope="module", params=["single", "sentinel", "cluster"])
def servers(request, server, replicas):
    """A URL, and all servers behind it."""
    with ExitStack() as stack:
        if request.param == "cluster":
            cluster = stack.enter_context(LocalCluster(replicas=replicas, node_timeout=60, server=server))
            yield cluster.url, list(cluster)
        elif request.param == "single" and not replicas:
            [node] = stack.enter_context(LocalNodes(server=server))
            yield node.url, [node]
        else:
            group = stack.enter_context(LocalSentinels(1, replicas, down_after=60, server=server))
            yield group.url if request.param == "sentinel" else group.primary.url, list(group.servers)


def use_all_users(servers, lines, engine_kind):
    """Return the refused commands and keys, and whether a server has run WAIT."""
    url, nodes = servers
    for node in nodes:
        for line in lines:
            for_cluster = CLUSTER_PERMISSIONS if url.startswith("cluster") else ()
            raw(node, "ACL", "DELUSER", line.split()[2])
            raw(node, *line.split(), *for_cluster)
        raw(node, "ACL", "LOG", "RESET")
        raw(node, "CONFIG", "RESETSTAT")
    shop, payments, limits = (url.replace("//", f"//{line.split()[2]}:secret@") for line in lines)
    options = {"engine": engine_kind, "node_timeout": 5}

    for number in range(6):
        with redbolt.Lock(shop, f"lock:{number}", blocking=False, **options) as lock:
            assert lock.extend(1)
    results = iter([1, 2])
    pay = redbolt.idempotent(payments, "pay:17", **options)(lambda: next(results))
    assert (pay(), pay()) == (1, 1)
    assert redbolt.forget_result(payments, "pay:17")
    assert redbolt.RateLimiter(limits, "api:a", "100/s", **options).acquire()
    redbolt.close()

    entries = [entry for node in nodes for entry in raw(node, "ACL", "LOG")]
    refused = {entry[entry.index(b"object") + 1].decode() for entry in entries}
    waits = [raw(node, "INFO", "commandstats").get("cmdstat_wait", {}).get("calls") for node in nodes]
    return refused - OPTIONAL_COMMANDS, any(waits)


@pytest.mark.slow
def test_documented_lines_wait_for_replicas_and_leave_acl_log_empty(servers, replicas, engine_kind, caplog):
    assert use_all_users(servers, CURRENT_LINES, engine_kind) == (set(), replicas > 0)
    assert "WAIT" not in caplog.text


@pytest.mark.slow
def test_lines_of_0_12_1_keep_working_without_waiting(servers, engine_kind):
    refused, has_waited = use_all_users(servers, LINES_OF_0_12_1, engine_kind)
    assert refused <= {"wait", "info"}
    assert not has_waited
