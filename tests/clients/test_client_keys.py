"""Clients that change key names: the change is detected without a server, and a lock that would use another
key is refused.
"""

from __future__ import annotations

import asyncio
import socket
from typing import Any

import pytest
import redis
import redis.asyncio

from redbolt._clients.key_names import PLAIN_KEY_FORM, KeyForm, key_form
from redbolt.node import Node, as_node, check_key, with_own_names


@pytest.fixture(autouse=True)
def _nothing_is_sent(monkeypatch: pytest.MonkeyPatch) -> None:
    def connect(*arguments: object) -> None:
        raise AssertionError("something has connected")

    monkeypatch.setattr(socket.socket, "connect", connect)


def prefix_commands(base: Any) -> Any:
    """Add a prefix to some commands, but not to GET, like kombu's client with a ``global_keyprefix``."""

    class Prefixed(base):  # type: ignore[misc]
        prefix = "tenant1:"

        def execute_command(self, *args: Any, **options: Any) -> Any:
            if args[0] in ("SET", "DEL"):
                args = (args[0], f"{self.prefix}{args[1]}", *args[2:])
            return super().execute_command(*args, **options)

    return Prefixed


def prefix_methods(base: Any) -> Any:
    class Prefixed(base):  # type: ignore[misc]
        def set(self, name: str, *args: Any, **options: Any) -> Any:
            return super().set(f"tenant1:{name}", *args, **options)

    return Prefixed


def prefix_on_the_wire(base: Any) -> Any:
    """Add a prefix in a custom connection class."""

    class Packing(base().connection_pool.connection_class):  # type: ignore[misc]
        def send_command(self, *args: Any, **options: Any) -> Any:
            return super().send_command(args[0], f"tenant1:{args[1]}", *args[2:], **options)

    def make(**options: Any) -> Any:
        client = base(**options)
        client.connection_pool.connection_class = Packing
        return client

    return make


@pytest.mark.parametrize("change", [prefix_commands, prefix_methods, prefix_on_the_wire])
def test_a_prefix_is_seen(client_class: Any, change: Any) -> None:
    assert key_form(change(client_class)()) == KeyForm(before=b"tenant1:")


def test_a_prefix_is_seen_with_each_lock_anew(client_class: Any) -> None:
    """One process may use a different prefix for each tenant."""
    client = prefix_commands(client_class)()
    assert as_node(client).key_form.before == b"tenant1:"
    client.prefix = "tenant2:"
    assert as_node(client).key_form.before == b"tenant2:"


def test_a_prefix_is_seen_in_a_running_loop() -> None:
    async def look() -> KeyForm:
        return key_form(prefix_commands(redis.asyncio.Redis)(socket_timeout=5))

    assert asyncio.run(look()) == KeyForm(before=b"tenant1:")


def test_a_client_on_one_connection_is_not_disturbed() -> None:
    client = prefix_commands(redis.Redis)()
    client.connection = connection = object()
    assert key_form(client) == KeyForm(before=b"tenant1:")
    assert client.connection is connection
    client.connection = None


def test_a_key_in_which_the_name_is_not_to_be_found(client_class: Any) -> None:
    class Turning(client_class):  # type: ignore[misc]
        def execute_command(self, *args: Any, **options: Any) -> Any:
            return super().execute_command(args[0], args[1][::-1], *args[2:], **options)

    form = key_form(Turning())
    assert form.hidden
    with pytest.raises(ValueError, match=r"rewrites key names.*URL.*prefix="):
        form.check("name", b"name")


# ---- wrappers that change nothing ----


def test_wrapped_methods_of_the_library_go_on_working(
    client_class: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """OpenTelemetry, ddtrace and Sentry wrap methods like this. The key check does not call the wrapper."""
    told = []

    def watched(self: Any, *args: Any, **options: Any) -> Any:
        told.append(args)
        return usual(self, *args, **options)

    usual = client_class.execute_command
    monkeypatch.setattr(client_class, "execute_command", watched)
    assert key_form(client_class()) is PLAIN_KEY_FORM
    assert told == []


def test_a_derived_class_that_only_watches_goes_on_working(client_class: Any) -> None:
    class Watched(client_class):  # type: ignore[misc]
        def execute_command(self, *args: Any, **options: Any) -> Any:
            told.append(args[0])
            return super().execute_command(*args, **options)

    told: list[str] = []
    assert key_form(Watched()) is PLAIN_KEY_FORM
    assert told == ["SET"]


def test_a_wrapped_client_goes_on_working(client_class: Any) -> None:
    """The wrapper would use the client's real connections, so the key check does not call it."""
    client = prefix_methods(client_class)()
    usual = client.execute_command
    client.execute_command = lambda *args, **options: usual(*args, **options)
    assert key_form(client) == KeyForm(before=b"tenant1:")


def test_a_class_that_needs_what_is_not_there_goes_on_working(client_class: Any) -> None:
    class Other(client_class):  # type: ignore[misc]
        def execute_command(self, *args: Any, **options: Any) -> Any:
            raise RuntimeError("not in a request")

    assert key_form(Other()) is PLAIN_KEY_FORM


# ---- which locks are refused ----


def test_the_prefix_of_a_client_has_to_be_that_of_the_lock(client_class: Any) -> None:
    nodes = [Node(), as_node(prefix_commands(client_class)())]
    with pytest.raises(ValueError, match=r"puts 'tenant1:' before each key, .* prefix='tenant1:'"):
        check_key(nodes, "order:1", b"order:1")
    with pytest.raises(ValueError, match="prefix='tenant1:'"):
        check_key(nodes, "order:1", b"lock:order:1")
    check_key(nodes, "order:1", b"tenant1:order:1")
    check_key(nodes, b"order:1", b"tenant1:lock:order:1")
    assert with_own_names(nodes) == (nodes[1],)


@pytest.mark.parametrize("encoding", ["latin-1", "utf-16"])
def test_a_name_has_to_have_the_same_bytes(client_class: Any, encoding: str) -> None:
    nodes = [as_node(client_class(encoding=encoding))]
    with pytest.raises(ValueError, match=f"encodes names in {encoding}, .* as bytes"):
        check_key(nodes, "größe", "größe".encode())
    check_key(nodes, "größe".encode(encoding), "größe".encode(encoding))
    if encoding == "latin-1":
        check_key(nodes, "order:1", b"order:1")
        check_key(nodes, "☃", "☃".encode())  # latin-1 cannot encode this name, so the client has no such lock


@pytest.mark.parametrize("encoding", ["utf-8", "UTF8", "utf_8", None, "no such encoding"])
def test_usual_encodings_cost_nothing(client_class: Any, encoding: Any) -> None:
    node = as_node(client_class(encoding=encoding))
    assert node.key_form is PLAIN_KEY_FORM
    assert with_own_names([node, Node()]) == ()


def test_nodes_are_equal_whatever_clients_make_of_names(client_class: Any) -> None:
    odd, plain = as_node(prefix_commands(client_class)()), as_node(client_class())
    assert odd == plain == Node()
    assert hash(odd) == hash(plain)


def test_the_check_closes_nothing_of_the_client() -> None:
    class Closing(prefix_commands(redis.Redis)):  # type: ignore[misc]
        def close(self) -> None:
            closed.append(self)

    closed: list[object] = []
    client = Closing()
    assert key_form(client) == KeyForm(before=b"tenant1:")
    assert closed == []
