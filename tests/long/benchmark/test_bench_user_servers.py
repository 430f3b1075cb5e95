"""``--nodes`` rejects unsupported servers, and warns that the benchmark will saturate supported servers."""

import pytest

from bench.command import main
from bench.harness import user_servers
from redbolt.local import LocalCluster, LocalNodes, LocalSentinels
from tests.support.clients import raw


@pytest.fixture
def assert_rejected(capsys):
    def check(reason, *urls):
        for command in ("overview", "tables", "usage", "sales", "workers"):
            assert main([command, "--nodes", *urls]) == 1
            [line] = capsys.readouterr().err.splitlines()
            assert reason in line
            assert "takes standalone Redis or Valkey primaries" in line
            assert "secret" not in line

    return check


@pytest.mark.parametrize("scheme", ["cluster", "sentinel", "valkey", "zookeeper", "postgresql", "mysql"])
def test_unsupported_url_scheme_is_rejected(assert_rejected, valkey, scheme):
    assert_rejected("unsupported URL scheme", f"{scheme}://:secret@127.0.0.1:{valkey.port}")


@pytest.mark.parametrize("query", ["unknown=1", "socket_timeout=soon"])
def test_invalid_query_parameter_is_rejected(assert_rejected, valkey, query):
    assert_rejected("cannot use this URL", f"{valkey.url}?{query}")


@pytest.mark.parametrize(
    "url",
    ["redis://:secret@127.0.0.1\uff1a{}", "redis://:secret\uff20127.0.0.1:{}", "redis:/:secret@127.0.0.1:{}"],
)
def test_mistyped_url_is_rejected_without_its_password(assert_rejected, valkey, url):
    assert_rejected("URL 2", valkey.url, url.format(valkey.port))


@pytest.mark.parametrize("command", [[], ["overview"]])
def test_url_without_its_option_is_masked(valkey, capsys, command):
    with pytest.raises(SystemExit):
        main([*command, f"redis://:secret@127.0.0.1:{valkey.port}"])
    assert "secret" not in capsys.readouterr().err


@pytest.mark.slow
def test_cluster_node_is_rejected_in_any_position(assert_rejected, valkey):
    with LocalCluster(replicas=0) as cluster:
        assert_rejected("is a cluster node", cluster[0].url)
        assert_rejected("is a cluster node", valkey.url, cluster[0].url)


@pytest.mark.slow
def test_sentinel_and_replica_are_rejected(assert_rejected):
    with LocalSentinels(1, 1) as servers:
        assert_rejected("is a Sentinel", servers.sentinels[0].url)
        assert_rejected("is a replica", servers.servers[1].url)


def test_supported_servers_get_one_warning(node, capsys):
    user_servers.check([node.url, node.unix_url])

    [line] = capsys.readouterr().err.splitlines()
    assert "saturates your servers and scans their keys" in line


def test_server_that_denies_info_is_reported_before_the_run(capsys):
    with LocalNodes(1) as [node]:
        raw(node, "ACL", "SETUSER", "default", "-info")
        assert main(["--nodes", node.url]) == 1

    [line] = capsys.readouterr().err.splitlines()
    assert "'info'" in line


def test_embedded_servers_get_no_warning(capsys):
    user_servers.check([])

    assert not capsys.readouterr().err
