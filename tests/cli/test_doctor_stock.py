"""What ``redbolt doctor`` says about the safety of a stock on real servers."""

import json

import pytest

import redbolt
from redbolt.local import LocalNodes
from tests.cli.test_doctor_replicas import user_without
from tests.support.clients import eventually, raw
from tests.support.command_line import invoke


@pytest.fixture
def node(server):
    """A server on which a stock is safe."""
    with LocalNodes(server=server, config=["--appendonly", "yes", "--appendfsync", "always"]) as nodes:
        yield nodes[0]
        redbolt.close()


def examine(url):
    """Return the verdict, and the findings as lines."""
    result = invoke(url, "doctor", "--json")
    [report] = json.loads(result.stdout)["nodes"]
    assert result.exit_code == bool(report["problems"])
    findings = report["stock"]["findings"]
    return report["stock"]["safe"], ["{status} {topic}: {text}".format_map(row) for row in findings]


def test_safe_server_is_called_safe(node):
    assert "\n  stock: safe\nlocks work here\n" in invoke(node.url, "doctor").stdout
    raw(node, "CONFIG", "SET", "maxmemory-policy", "allkeys-lru")  # without maxmemory, it evicts nothing
    assert examine(node.url) == (True, [])
    assert all(raw(node, "TTL", key) > 0 for key in raw(node, "KEYS", "*"))


@pytest.mark.slow
def test_full_server_is_not_taken_for_a_missing_permission(node):
    raw(node, "CONFIG", "SET", "maxmemory", 1)
    assert examine(node.url) == (
        False,
        ["risk eviction: the server is full, so sales are refused. Raise maxmemory"],
    )


@pytest.mark.parametrize(
    ("settings", "advice"),
    [
        ({"appendonly": "no"}, "Set appendonly yes"),
        ({"appendfsync": "everysec"}, "Set appendfsync always"),
        ({"no-appendfsync-on-rewrite": "yes"}, "Set no-appendfsync-on-rewrite no"),
        ({"maxmemory": "1gb", "maxmemory-policy": "volatile-lru"}, "Set maxmemory-policy noeviction"),
    ],
)
def test_unsafe_setting_is_named_with_its_remedy(node, settings, advice):
    for setting in settings.items():
        raw(node, "CONFIG", "SET", *setting)
    is_safe, [finding] = examine(node.url)
    assert is_safe is False
    assert advice in finding


def test_evictions_are_reported_even_after_the_policy_has_changed(node):
    raw(node, "SET", "order", 1)
    raw(node, "CONFIG", "SET", "maxmemory-policy", "allkeys-lru", "maxmemory", 1)
    eventually(lambda: raw(node, "INFO", "stats")["evicted_keys"])
    assert "sales are refused" in examine(node.url)[1][0]

    raw(node, "CONFIG", "SET", "maxmemory-policy", "noeviction", "maxmemory", 0)
    is_safe, [finding] = examine(node.url)
    assert is_safe is False
    assert finding.startswith("risk eviction: evicted_keys is 1")


@pytest.mark.parametrize(
    ("rules", "is_safe", "expected"),
    [
        ("-config", None, ["unknown persistence"]),
        ("-info", False, ["risk permissions"]),
        (
            "-info -config -wait",
            False,
            ["unknown persistence", "unknown eviction", "unknown replicas", "risk permissions"],
        ),
        ("-wait", True, []),  # there is no replica to wait for
        ("-zlexcount -hdel", False, ["risk permissions"] * 2),
        ("resetkeys ~stock:* ~redbolt_stock:*", None, ["unknown permissions"]),
        ("resetkeys ~redbolt:doctor:*", None, ["unknown permissions"]),
    ],
)
def test_missing_permission_is_a_risk_or_leaves_a_check_unknown(node, rules, is_safe, expected):
    verdict, findings = examine(user_without(node, *rules.split()))
    assert (verdict, [finding.partition(":")[0] for finding in findings]) == (is_safe, expected)


def test_quorum_gets_no_verdict(valkeys):
    result = invoke(valkeys[0].url, "doctor", "--node", valkeys[1].url, "--node", valkeys[2].url)
    assert (result.exit_code, "stock:" in result.stdout) == (0, False)
