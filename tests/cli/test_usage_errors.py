"""A URL in place of a name, or an invalid REDBOLT_ENGINE, is a usage error in every subcommand."""

import pytest
from click.testing import CliRunner

import redbolt
from redbolt._cli.commands import cli
from tests.support.command_line import invoke

COMMANDS = [
    "run {} true", "who {}", "ls {}", "unlock {} --yes", "reset {}", "stock show chair {}", "stock order {}",
    "stock reservations {}", "stock set {} 1 --yes", "stock adjust {} -1 --yes", "watch {}",
]  # fmt: skip
SCHEMES = [
    "redis", "rediss", "REDIS", " redis", "valkeys", "unix", "sentinel", "rediss+sentinel", "cluster", "zk",
    "zookeepers", "postgres", "postgresql+psycopg", "jdbc:mysql", "mariadb", "REDBOLT_NODE=redis",
]  # fmt: skip


def usage_error(node, command, name, **environment):
    arguments = [word.format(name) for word in command.split()]
    runner = CliRunner(env={"REDBOLT_NODE": node.url, **environment})
    result = runner.invoke(cli, arguments, catch_exceptions=False)
    assert result.exit_code == 2, arguments
    return result.output


def test_url_in_place_of_a_name_is_refused_without_its_password(valkey):
    address = f"{valkey.host}:{valkey.port}"
    cases = [(command, f"redis://:maple77@{address}") for command in COMMANDS]
    cases += [("who {}", f"{scheme}://{user}{address}") for scheme in SCHEMES for user in ("", ":maple77@")]
    cases += [
        ("who {}", f"rdis://ann:maple77@{address}"),
        ("stock set chair 1 --yes --id {}", f"redis://:maple77@{address}"),
        (f"who {{}} --node {valkey.url}", f"redis://{address}?password=maple77"),
    ]
    for command, url in cases:
        output = usage_error(valkey, command, url)
        assert "name the server with --node" in output
        assert "maple77" not in output


def test_other_urls_are_valid_names(valkey):
    for name in "https://shop.example:8443/@ann", "migrate:mysql://db/shop", "redis:ann@shop":
        with redbolt.Lock(valkey.url, name):
            assert CliRunner(env={"REDBOLT_NODE": valkey.url}).invoke(cli, ["who", name]).exit_code == 0
    with redbolt.Lock(valkey.url, "mysql://db/shop"):
        assert invoke(valkey.url, "who", "mysql://db/shop").exit_code == 0


@pytest.mark.parametrize("engine", ["Pure", "native "])
def test_unknown_engine_is_a_usage_error(valkey, engine):
    for command in "doctor", "doctor --json", "demo", *COMMANDS:
        output = usage_error(valkey, command, "chair", REDBOLT_ENGINE=engine)
        assert f"invalid REDBOLT_ENGINE: there is no engine {engine!r}" in output
    assert CliRunner(env={"REDBOLT_ENGINE": engine}).invoke(cli, ["doctor", "--help"]).exit_code == 0
