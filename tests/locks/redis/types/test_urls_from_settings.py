"""Mistakes in URLs that come from application settings. The URLs are only parsed: nothing connects."""

import click
import pytest
import redis
from pydantic import RedisDsn, SecretStr

from redbolt import Node
from redbolt._cli.commands import cli
from redbolt._redis.clients.node import as_node


@pytest.mark.parametrize(
    ("given", "is_refused"),
    [
        ("redis://", True),
        ("redis://:7000/0", True),
        ("redis:///0", True),
        ("rediss://:sesame@:7000", True),
        ({"host": ""}, True),
        ({"host": None}, True),
        ("redis://localhost:7000", False),
        ("redis://?host=example.org", False),
        ("unix:///run/valkey.sock", False),
        ("sentinel://example.org/main?sentinel_password=sesame", False),
        ("cluster://example.org", False),
        ({"port": 7000}, False),
        ({"unix_socket_path": "/run/valkey.sock"}, False),
    ],
)
def test_empty_host_is_refused(given, is_refused):
    server = given if isinstance(given, str) else redis.Redis(**given)
    if is_refused:
        with pytest.raises(ValueError, match="empty host") as caught:
            as_node(server)
        assert "sesame" not in str(caught.value)
    else:
        assert isinstance(as_node(server), Node)


@pytest.mark.parametrize(
    ("value", "options", "warns"),
    [
        ("", [], True),
        (None, [], False),
        ("redis://one", [], False),
        ("", ["-n", "one"], False),
    ],
)
def test_empty_node_environment_variable_warns(value, options, warns, monkeypatch, capsys):
    monkeypatch.delenv("REDBOLT_NODE", raising=False)
    if value is not None:
        monkeypatch.setenv("REDBOLT_NODE", value)
    context = cli.commands["who"].make_context("who", ["job", *options])  # the command does not run
    assert len(context.params["nodes"]) == 1
    assert ("REDBOLT_NODE is empty" in capsys.readouterr().err) == warns


def test_whitespace_node_environment_variable_is_a_usage_error(monkeypatch):
    monkeypatch.setenv("REDBOLT_NODE", " ")
    with pytest.raises(click.UsageError, match="only whitespace"):
        cli.commands["who"].make_context("who", ["job"])


@pytest.mark.parametrize(
    ("given", "remedy"),
    [
        (RedisDsn("redis://:sesame@example.org/0"), r"pass str\(url\)"),
        (SecretStr("redis://:sesame@example.org/0"), "get_secret_value"),
        ('"redis://:sesame@example.org/0"', "remove the quotes"),
        ("'sentinel://:sesame@example.org/main'", "remove the quotes"),
        ("sentinel://:sesame@one/0;sentinel://:sesame@two/0", "sentinel://host1,host2,host3/name"),
        ("redis://one;redis://two", "RedLock"),
    ],
)
def test_invalid_url_error_suggests_a_fix_and_hides_the_password(given, remedy):
    with pytest.raises((TypeError, ValueError), match=remedy) as caught:
        as_node(given)
    assert "sesame" not in str(caught.value)
