"""Detects how a client rewrites key names, without contacting a server.

Clients may add a prefix to each key, or use another encoding. redbolt sends keys itself. If the keys differ,
a redbolt lock and the client's own lock of the same name do not exclude each other.
"""

from __future__ import annotations

import codecs
import copy
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache, partial
from inspect import iscoroutine
from typing import Any, NamedTuple

from redbolt._base.log import warn_once
from redbolt.errors import quoted

__all__ = [
    "PLAIN_KEY_FORM",
    "KeyForm",
    "check_data_key",
    "is_for_asyncio",
    "is_unmodified_client",
    "key_form",
    "key_form_in_cluster",
    "sends_keys_unchanged",
]

_LIBRARIES = frozenset({"redis", "valkey"})
_ENCODING_OPTIONS = ("command_packer", "encoder_class", "encoding", "encoding_errors")
_ROUTING_ATTRIBUTES = ("nodes_manager", "commands_parser")
# The client attributes that are involved in sending a ``SET``.
_SEND_ATTRIBUTES = frozenset({
    "__getattribute__", "_execute_command", "_send_command_parse_response", "connection", "connection_pool",
    "execute_command", "get_encoder", "set",
})  # fmt: skip
_WRITE_METHODS = frozenset({
    "__getattribute__", "_construct_command_packer", "_send_packed_command", "pack_command", "pack_commands",
    "send_command", "send_packed_command",
})  # fmt: skip
_DOUBLE_PREFIX_WARNING = (
    "a lock has prefix=, but its name has the client's prefix already, so the client's own lock of that name"
    " and this one do not exclude one another: leave out prefix="
)


class KeyForm(NamedTuple):
    """Describes how a client converts a name to the key that it sends to the server.

    Args:
        encoding, errors: how the client encodes text.
        before, after: the prefix and suffix that the client adds to each name.
        hidden: True if the key does not contain the name at all.
        decodes: True if the client also decodes replies with its encoding.
        compresses: True if the client compresses long values.
        adds_once: True if the client skips the prefix for names that already start with it.
    """

    encoding: str = "utf-8"
    errors: str = "strict"
    before: bytes = b""
    after: bytes = b""
    hidden: bool = False
    decodes: bool = False
    compresses: bool = False
    adds_once: bool = False

    @property
    def is_changed(self) -> bool:
        """Whether the client changes even a plain ASCII name."""
        return bool(self.hidden or self.before or self.after)

    def encoded(self, name: str | bytes) -> bytes:
        """Encode a name as the client does. Fall back to UTF-8 if its encoding cannot represent the name."""
        if isinstance(name, bytes):
            return name
        try:
            return name.encode(self.encoding, self.errors)
        except UnicodeEncodeError:
            return name.encode()

    def completed(self, key: bytes) -> bytes:
        """Add the client's prefix and suffix to a key, unless they are already present."""
        return self.before + key.removeprefix(self.before).removesuffix(self.after) + self.after

    def check(self, name: str | bytes, key: bytes) -> None:
        """Check that a redbolt lock and the client's own lock of the same name exclude each other.

        Args:
            name: the name of the lock, without the lock's prefix.
            key: the key that the redbolt lock uses.

        Raises:
            ValueError: they use different keys. The message says which arguments to give instead.
        """
        encoded = name if isinstance(name, bytes) else name.encode()
        effect = f"so its own lock {quoted(name)} and this one would not exclude one another"
        if self.hidden or self.after:
            raise ValueError(
                f"this client rewrites key names, {effect}: pass the URL of the server instead, and choose"
                " prefix= and the name so that together they equal the key on the server"
            )
        if self.adds_once and encoded.startswith(self.before):
            if key != encoded:
                warn_once(_DOUBLE_PREFIX_WARNING)
        elif not key[: len(key) - len(encoded)].startswith(self.before):
            prefix = quoted(self.before)
            raise ValueError(
                f"this client puts {prefix} before each key, {effect}: give the lock prefix={prefix}, too"
            )
        if (client_key := self.encoded(name)) != encoded:
            raise ValueError(
                f"this client encodes names in {self.encoding}, {effect}: give the name, and a prefix=, as"
                f" bytes in that encoding: {client_key!r}"
            )


PLAIN_KEY_FORM = KeyForm()


def check_data_key(forms: Sequence[KeyForm], key: str | bytes, is_field: bool = False) -> None:
    """Check that a transaction's key matches the key format of at least one of its locks' clients.

    Transactions send keys unchanged. ``is_field`` marks a field or member name, which clients encode but
    never give a prefix or suffix.

    Raises:
        ValueError: every client would use a different name. The message says which name to pass instead.
    """
    if PLAIN_KEY_FORM in forms:
        return
    sent = PLAIN_KEY_FORM.encoded(key)
    expected_keys = [form.encoded(key) if is_field else form.completed(form.encoded(key)) for form in forms]
    if sent in expected_keys:
        return
    form = forms[0]
    full_key = expected_keys[0]
    if full_key == form.encoded(key):
        raise ValueError(
            f"this client encodes names in {form.encoding}, but transactions use UTF-8: give"
            f" {quoted(key)} as bytes in that encoding: {full_key!r}"
        )
    affixes = ((form.before, "before"), (form.after, "after"))
    added = " and ".join(f"{quoted(part)} {position}" for part, position in affixes if part)
    raise ValueError(
        f"this client puts {added} each key, but transactions send keys unchanged: give the key"
        f" {quoted(key)} as it is on the server: {quoted(full_key) if sent in full_key else repr(full_key)}"
    )


def is_for_asyncio(client: Any) -> bool:
    """Return whether a client is for asyncio."""
    return _is_asyncio_class(type(client))  # type: ignore[arg-type]


@lru_cache
def _is_asyncio_class(cls: type) -> bool:
    return any(".asyncio." in f"{base.__module__}." for base in cls.__mro__)


def is_unmodified_client(client: Any) -> bool:
    """Return whether a redis-py or valkey-py client has no custom code that could rewrite key names.

    Wrappers from monitoring tools, such as OpenTelemetry and Sentry, do not count as custom code.
    """
    pool = client.connection_pool
    if _has_custom_packer(pool):
        return False
    return _SEND_ATTRIBUTES.isdisjoint(_overridden_names(type(client))) and not _overrides_writing(
        pool.connection_class
    )


def _has_custom_packer(pool: Any) -> bool:
    settings = pool.connection_kwargs
    return settings.get("command_packer") is not None or settings.get("encoder_class") is not None


def _overridden_names(cls: type) -> frozenset[str]:
    """Return the names that a class overrides in the library class that it is derived from."""
    added: set[str] = set()
    for base in cls.__mro__:
        if base.__module__.partition(".")[0] in _LIBRARIES:
            return frozenset(name for name in added if hasattr(base, name) or name in _SEND_ATTRIBUTES)
        added.update(name for name in vars(base) if not name.startswith("__") or name == "__getattribute__")
    return frozenset(added)


def _overrides_writing(cls: type) -> bool:
    """Return whether a connection class overrides how commands are written."""
    return not _WRITE_METHODS.isdisjoint(_overridden_names(cls))


def key_form(client: Any) -> KeyForm:
    """Detect how a client rewrites key names. If the client has custom code, a copy of it sends a harmless
    ``SET`` to a fake connection that records the key.
    """
    probe = None if is_unmodified_client(client) else partial(_sent_key, client)
    return _detect_key_form(client.connection_pool.connection_kwargs, probe)


def key_form_in_cluster(client: Any, settings: Mapping[str, Any]) -> KeyForm:
    """Detect how a cluster client with these connection settings rewrites key names; see `key_form`."""
    is_overridden = not _overridden_names(type(client)).isdisjoint(("execute_command", "set"))
    return _detect_key_form(settings, partial(_sent_key_in_cluster, client) if is_overridden else None)


def _detect_key_form(settings: Mapping[str, Any], sent_key: Callable[[str], bytes | None] | None) -> KeyForm:
    encoding = settings.get("encoding") or "utf-8"
    errors = settings.get("encoding_errors") or "strict"
    try:
        if codecs.lookup(encoding).name == "utf-8":
            encoding = "utf-8"
    except LookupError, TypeError:
        encoding = "utf-8"  # the encoding is invalid, so the client cannot use it either
    before = b""
    after = b""
    hidden = False
    adds_once = False
    if sent_key is not None:
        name = f"redbolt:{os.urandom(8).hex()}"
        sent = sent_key(name)
        if sent is not None:
            before, found, after = sent.partition(name.encode(encoding, errors))
            hidden = not found
            adds_once = bool(before and found) and sent_key(sent.decode(encoding, "replace")) == sent
    if hidden:
        return KeyForm(encoding, errors, hidden=True)
    decodes = bool(settings.get("decode_responses"))
    form = KeyForm(encoding, errors, before, after, decodes=decodes, adds_once=adds_once)
    return PLAIN_KEY_FORM if form == PLAIN_KEY_FORM else form


def sends_keys_unchanged(client: Any) -> bool:
    """Return whether the key of a ``SET`` passes through all wrappers of the client's class unchanged."""
    name = f"redbolt:{os.urandom(8).hex()}"
    return _sent_key(client, name, to_the_wire=True) == name.encode()


def _sent_key(client: Any, name: str, to_the_wire: bool = False) -> bytes | None:
    """Return the key that a client sends in a ``SET`` of this name, or None if it cannot be found out.

    If possible, the call ends before the library's `execute_command`, where a tracer would record it.
    """
    fake_pool = None
    try:
        fake_pool = _RecordingPool(client.connection_pool, is_for_asyncio(client))
        client_copy = _remove_instance_patches(copy.copy(client))
        client_copy.close = lambda: None  # finalizing the copy must not close the client's resources
        client_copy.connection_pool = fake_pool
        client_copy.connection = None
        for attribute in ("_single_connection_client", "single_connection_client"):
            if hasattr(client_copy, attribute):
                setattr(client_copy, attribute, False)
        if not to_the_wire and _has_library_send_path(client):
            client_copy.__class__ = _recording_subclass(type(client))  # type: ignore[arg-type]
        _call_set(client_copy, name)
        recorded = vars(client_copy).get("_recorded_key")
        return fake_pool.key() if recorded is None else bytes(client.get_encoder().encode(recorded))
    except Exception:  # a client subclass may fail on the fake connection
        return None
    finally:
        if fake_pool is not None:
            fake_pool.detach()


def _has_library_send_path(client: Any) -> bool:
    """Return whether a client uses only library code from the library's `execute_command` to the socket."""
    pool = client.connection_pool
    low_level_overrides = _SEND_ATTRIBUTES.intersection(_overridden_names(type(client))) - {
        "execute_command",
        "set",
    }
    return (
        not low_level_overrides
        and not _has_custom_packer(pool)
        and not _overrides_writing(pool.connection_class)
    )


def _sent_key_in_cluster(client: Any, name: str) -> bytes | None:
    """Return the key that a cluster client passes to its library's `execute_command`; see `_sent_key`."""
    try:
        client_copy: Any = object.__new__(_recording_subclass(type(client)))  # type: ignore[arg-type]
        # Leave out the routing attributes, so that a call that bypasses the recorder fails instead of
        # reaching a server.
        vars(client_copy).update(
            {key: value for key, value in vars(client).items() if key not in _ROUTING_ATTRIBUTES}
        )
        _call_set(_remove_instance_patches(client_copy), name)
        return bytes(client.get_encoder().encode(client_copy._recorded_key))
    except Exception:  # a client subclass may need attributes that the copy lacks
        return None


@lru_cache
def _recording_subclass(cls: type) -> type:
    """Create a subclass in which the library's `execute_command` only records the key."""

    def record(self: Any, command: str, key: str | bytes, *args: object, **options: object) -> Any:
        self._recorded_key = key
        return _as_coroutine(True) if _is_asyncio_class(cls) else True

    library = next(base for base in cls.__mro__ if base.__module__.partition(".")[0] in _LIBRARIES)
    recorder = type("Recorder", (library,), {"execute_command": record})
    return type(cls.__name__, (cls, recorder), {"__del__": lambda self: None})


def _remove_instance_patches(client_copy: Any) -> Any:
    """Remove the methods that were patched on the instance from a copied client, and return the copy."""
    for wrapped in [name for name in vars(client_copy) if callable(getattr(type(client_copy), name, None))]:
        delattr(client_copy, wrapped)  # the method is bound to the original client and its connections
    return client_copy


def _call_set(client_copy: Any, name: str) -> None:
    """Call ``set`` on a copied client. For an asyncio client, run the coroutine without an event loop."""
    # With XX and a random key, this SET would change nothing even if it reached a server.
    reply = client_copy.set(name, "", xx=True, px=1)
    if iscoroutine(reply):
        try:
            reply.send(None)
        except StopIteration:
            pass
        finally:
            reply.close()


class _RecordingPool:
    """A pool with one connection, of the client's class, whose socket only records what is written."""

    def __init__(self, pool: Any, is_async: bool) -> None:
        self._pool = pool
        self._is_async = is_async
        self._written = bytearray()
        cls, settings = pool.connection_class, pool.connection_kwargs
        # Use the library's connection class if possible, because a subclass constructor may have side
        # effects.
        if not _overrides_writing(cls):
            library_class = next(
                base for base in cls.__mro__ if base.__module__.partition(".")[0] in _LIBRARIES
            )
            cls = sys.modules[library_class.__module__].Connection
            settings = {name: value for name, value in settings.items() if name in _ENCODING_OPTIONS}
        self._connection = connection = cls(**settings)
        for method in ("connect", "connect_check_health", "check_health", "disconnect", "re_auth"):
            setattr(connection, method, self._no_op)
        connection.read_response = self._reply_ok
        if self._is_async:
            connection._reader = connection._writer = self
            connection.socket_timeout = None  # a timer would need an event loop
        else:
            connection._sock = self

    def __getattr__(self, name: str) -> Any:
        return getattr(self._pool, name)

    def detach(self) -> None:
        """Remove the socket or stream, so that the connection has nothing to close."""
        if self._is_async:
            self._connection._reader = self._connection._writer = None
        else:
            self._connection._sock = None

    # ---- pool interface ----

    def get_connection(self, *args: object, **options: object) -> Any:
        return self._result(self._connection)

    def release(self, connection: object) -> Any:
        return self._result(None)

    def disconnect(self, *args: object, **options: object) -> Any:
        return self._result(None)

    # ---- connection interface ----

    def _no_op(self, *args: object, **options: object) -> Any:
        return self._result(None)

    def _reply_ok(self, *args: object, **options: object) -> Any:
        return self._result(b"OK")

    def _result(self, value: object) -> Any:
        return _as_coroutine(value) if self._is_async else value

    # ---- socket and stream interface ----

    def sendall(self, data: bytes) -> None:
        self._written += data

    def writelines(self, lines: Any) -> None:
        self._written += b"".join(lines)

    async def drain(self) -> None:
        pass

    @property
    def transport(self) -> Any:
        return self

    def is_closing(self) -> bool:
        return False

    def close(self) -> None:
        pass

    def key(self) -> bytes | None:
        """Return the key of the last ``SET`` that was written, or None."""
        buffer = self._written
        found = None
        while buffer.startswith(b"*"):
            head, _, buffer = buffer.partition(b"\r\n")
            command = []
            for _ in range(int(head[1:])):
                length, _, buffer = buffer.partition(b"\r\n")
                command.append(bytes(buffer[: int(length[1:])]))
                buffer = buffer[int(length[1:]) + 2 :]
            if len(command) > 1 and command[0].upper() == b"SET":
                found = command[1]
        return found


async def _as_coroutine(value: object) -> object:
    return value
