"""A URL in place of a name, or an invalid REDBOLT_ENGINE, is a usage error in every subcommand."""

import click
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
    cases += [("who {}", f"{scheme}://:maple77@{address}") for scheme in SCHEMES]
    cases += [("stock set chair 1 --yes --id {}", f"redis://:maple77@{address}")]
    for command, url in cases:
        output = usage_error(valkey, command, url)
        assert "name the server with --node" in output
        assert "maple77" not in output


def test_any_url_is_refused_as_a_name_if_no_server_is_given(valkey, monkeypatch):
    """Only the arguments are parsed, so that nothing can reach the default server."""
    monkeypatch.delenv("REDBOLT_NODE", raising=False)
    address = f"{valkey.host}:{valkey.port}"
    for url in f"rdis://ann:maple77@{address}", *(f"{scheme}://{address}" for scheme in SCHEMES):
        with pytest.raises(click.UsageError, match="name the server with --node") as refusal:
            cli.commands["who"].make_context("who", [url])
        assert "maple77" not in refusal.value.format_message()


def test_other_urls_are_valid_names(valkey):
    for name in "https://shop.example:8443/@ann", "migrate:mysql://db/shop", "redis:ann@shop", "mysql://db/a":
        with redbolt.Lock(valkey.url, name):
            assert CliRunner(env={"REDBOLT_NODE": valkey.url}).invoke(cli, ["who", name]).exit_code == 0
    for name in "postgres://app@db/orders", "ftp://anonymous:guest@mirror/file":
        with redbolt.Lock(valkey.url, name):
            assert invoke(valkey.url, "who", name).exit_code == 0


@pytest.mark.parametrize("engine", ["Pure", "native "])
def test_unknown_engine_is_a_usage_error(valkey, engine):
    for command in "doctor", "doctor --json", "demo", *COMMANDS:
        output = usage_error(valkey, command, "chair", REDBOLT_ENGINE=engine)
        assert f"invalid REDBOLT_ENGINE: there is no engine {engine!r}" in output
    assert CliRunner(env={"REDBOLT_ENGINE": engine}).invoke(cli, ["doctor", "--help"]).exit_code == 0


@pytest.mark.parametrize(("variable", "cause"), [(None, "not set"), ("", "empty"), (" ", "empty")])
def test_run_is_refused_without_a_server(monkeypatch, variable, cause):
    """Only the arguments are parsed, so that nothing can reach a server on localhost."""
    monkeypatch.delenv("REDBOLT_NODE", raising=False)
    if variable is not None:
        monkeypatch.setenv("REDBOLT_NODE", variable)
    with pytest.raises(click.UsageError, match=f"REDBOLT_NODE is {cause}.*--node URL.*own localhost"):
        cli.commands["run"].make_context("run", ["job", "true"])


def test_run_accepts_a_local_server_that_is_named(valkey, monkeypatch):
    monkeypatch.delenv("REDBOLT_NODE", raising=False)
    run = cli.commands["run"]
    assert run.make_context("run", ["job", "--node", valkey.url, "true"]).params["nodes"] == (valkey.url,)
    monkeypatch.setenv("REDBOLT_NODE", valkey.url)
    assert run.make_context("run", ["job", "true"]).params["nodes"] == (valkey.url,)
