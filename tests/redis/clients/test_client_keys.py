"""A client that rewrites key names is detected without a server, and a lock is rejected if its key would
differ from the key that the client would use.
"""

from __future__ import annotations

import asyncio
import socket
from typing import Any

import pytest
import redis
import redis.asyncio

from redbolt._redis.clients.key_names import PLAIN_KEY_FORM, KeyForm, key_form
from redbolt._redis.clients.node import Node, as_node, check_key, with_own_names


@pytest.fixture(autouse=True)
def _forbid_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    def connect(*arguments: object) -> None:
        raise AssertionError("an unexpected connection was opened")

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

    class PrefixingConnection(base().connection_pool.connection_class):  # type: ignore[misc]
        def send_command(self, *args: Any, **options: Any) -> Any:
            return super().send_command(args[0], f"tenant1:{args[1]}", *args[2:], **options)

    def make(**options: Any) -> Any:
        client = base(**options)
        client.connection_pool.connection_class = PrefixingConnection
        return client

    return make


@pytest.mark.parametrize("change", [prefix_commands, prefix_methods, prefix_on_the_wire])
def test_key_prefix_of_a_client_is_detected(client_class: Any, change: Any) -> None:
    assert key_form(change(client_class)()) == KeyForm(before=b"tenant1:")


def test_key_prefix_is_detected_again_for_each_lock(client_class: Any) -> None:
    """One process may use a different prefix for each tenant."""
    client = prefix_commands(client_class)()
    assert as_node(client).key_form.before == b"tenant1:"
    client.prefix = "tenant2:"
    assert as_node(client).key_form.before == b"tenant2:"


def test_key_prefix_is_detected_inside_a_running_loop() -> None:
    async def detect() -> KeyForm:
        return key_form(prefix_commands(redis.asyncio.Redis)(socket_timeout=5))

    assert asyncio.run(detect()) == KeyForm(before=b"tenant1:")


def test_prefix_detection_leaves_a_single_connection_client_unchanged() -> None:
    client = prefix_commands(redis.Redis)()
    client.connection = connection = object()
    assert key_form(client) == KeyForm(before=b"tenant1:")
    assert client.connection is connection
    client.connection = None


def test_client_that_rewrites_keys_beyond_a_prefix_is_rejected(client_class: Any) -> None:
    class ReversingClient(client_class):  # type: ignore[misc]
        def execute_command(self, *args: Any, **options: Any) -> Any:
            return super().execute_command(args[0], args[1][::-1], *args[2:], **options)

    form = key_form(ReversingClient())
    assert form.hidden
    with pytest.raises(ValueError, match=r"rewrites key names.*URL.*prefix="):
        form.check("name", b"name")


# ---- client wrappers that leave the keys unchanged ----


def test_instrumented_client_class_is_accepted_without_calling_the_wrapper(
    client_class: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """OpenTelemetry, ddtrace and Sentry wrap methods like this. The key check does not call the wrapper."""
    commands = []

    def traced(self: Any, *args: Any, **options: Any) -> Any:
        commands.append(args)
        return original(self, *args, **options)

    original = client_class.execute_command
    monkeypatch.setattr(client_class, "execute_command", traced)
    assert key_form(client_class()) is PLAIN_KEY_FORM
    assert commands == []


def test_subclass_that_only_observes_commands_has_plain_keys(client_class: Any) -> None:
    class TracingClient(client_class):  # type: ignore[misc]
        def execute_command(self, *args: Any, **options: Any) -> Any:
            commands.append(args[0])
            return super().execute_command(*args, **options)

    commands: list[str] = []
    assert key_form(TracingClient()) is PLAIN_KEY_FORM
    assert commands == ["SET"]


def test_key_prefix_is_detected_despite_a_wrapper_on_the_instance(client_class: Any) -> None:
    """The wrapper would use the client's real connections, so the key check does not call it."""
    client = prefix_methods(client_class)()
    original = client.execute_command
    client.execute_command = lambda *args, **options: original(*args, **options)
    assert key_form(client) == KeyForm(before=b"tenant1:")


def test_client_that_raises_during_detection_is_assumed_to_have_plain_keys(client_class: Any) -> None:
    class FailingClient(client_class):  # type: ignore[misc]
        def execute_command(self, *args: Any, **options: Any) -> Any:
            raise RuntimeError("not in a request")

    assert key_form(FailingClient()) is PLAIN_KEY_FORM


# ---- which locks are refused ----


def test_lock_key_must_start_with_the_clients_prefix(client_class: Any) -> None:
    nodes = [Node(), as_node(prefix_commands(client_class)())]
    with pytest.raises(ValueError, match=r"puts 'tenant1:' before each key, .* prefix='tenant1:'"):
        check_key(nodes, "order:1", b"order:1")
    with pytest.raises(ValueError, match="prefix='tenant1:'"):
        check_key(nodes, "order:1", b"lock:order:1")
    check_key(nodes, "order:1", b"tenant1:order:1")
    check_key(nodes, b"order:1", b"tenant1:lock:order:1")
    assert with_own_names(nodes) == (nodes[1],)


@pytest.mark.parametrize("encoding", ["latin-1", "utf-16"])
def test_name_that_the_client_would_encode_differently_is_rejected(client_class: Any, encoding: str) -> None:
    nodes = [as_node(client_class(encoding=encoding))]
    with pytest.raises(ValueError, match=f"encodes names in {encoding}, .* as bytes"):
        check_key(nodes, "größe", "größe".encode())
    check_key(nodes, "größe".encode(encoding), "größe".encode(encoding))
    if encoding == "latin-1":
        check_key(nodes, "order:1", b"order:1")
        check_key(nodes, "☃", "☃".encode())  # accepted: a latin-1 client cannot use this name at all


@pytest.mark.parametrize("encoding", ["utf-8", "UTF8", "utf_8", None, "no such encoding"])
def test_utf8_or_unknown_encoding_needs_no_key_check(client_class: Any, encoding: Any) -> None:
    node = as_node(client_class(encoding=encoding))
    assert node.key_form is PLAIN_KEY_FORM
    assert with_own_names([node, Node()]) == ()


def test_node_equality_ignores_the_clients_key_prefix(client_class: Any) -> None:
    prefixed, plain = as_node(prefix_commands(client_class)()), as_node(client_class())
    assert prefixed == plain == Node()
    assert hash(prefixed) == hash(plain)


def test_prefix_detection_does_not_close_the_client() -> None:
    class CloseRecordingClient(prefix_commands(redis.Redis)):  # type: ignore[misc]
        def close(self) -> None:
            closed.append(self)

    closed: list[object] = []
    client = CloseRecordingClient()
    assert key_form(client) == KeyForm(before=b"tenant1:")
    assert closed == []
