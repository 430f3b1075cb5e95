"""Sends a new connection's handshake commands and processes their replies. This module also sends the PING
that checks whether an idle connection still works.

Counterparts: _core/connection.pxi, _core/replies.pxi.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from redbolt._base.clock import now_ns
from redbolt._redis.protocol.commands import TYPE
from redbolt._redis.protocol.server_errors import (
    classify_error,
    is_connection_limit_error,
    is_transient,
    lacks_hello,
)
from redbolt._redis.protocol.timeouts import EncodedTimeout, health_check_timeout_ns
from redbolt._redis.pure import server_uptime
from redbolt._redis.pure.connection_opener import BROKEN, HANDSHAKE
from redbolt._redis.pure.request import Request
from redbolt._redis.pure.resp import BULK, ERROR, INTEGER, PreparedCommand, Reply, pack_command, text_of

if TYPE_CHECKING:
    from redbolt._redis.pure.connection import Connection

__all__ = ["diagnose_disconnect", "handle_reply", "send_health_check", "start_handshake"]

_PING_DATA: Final = pack_command((b"PING",))


class _HandshakeStep(Request):
    """A placeholder request for a handshake command."""

    def __init__(self) -> None:
        super().__init__(PreparedCommand(TYPE), (b"",), 0, 0, 0)


_REQUIRED_STEP = _HandshakeStep()  # a required command, such as AUTH or SELECT; an error ends the connection
_HELLO = _HandshakeStep()  # if HELLO is unsupported, the connection ends and the next one omits HELLO
_SETNAME = _HandshakeStep()  # CLIENT SETNAME; after an error, later connections to the node omit it
_PING = _HandshakeStep()  # any reply to PING counts as success, unless it rejects the connection
_TRACKER_HELLO = _HandshakeStep()  # a key tracker's HELLO; an error disables key trackers for the node
_TRACKING = _HandshakeStep()  # CLIENT TRACKING; an error disables this command for the node
_UPTIME = _HandshakeStep()  # the script that reads the server's uptime; an invalid reply ends the connection
_STEPS = {b"HELLO": _HELLO, b"SETNAME": _SETNAME, b"EVAL": _UPTIME}
_TRACKER_STEPS = {b"HELLO": _TRACKER_HELLO, b"SETNAME": _SETNAME, b"TRACKING": _TRACKING, b"EVAL": _UPTIME}


def start_handshake(conn: Connection) -> bool:
    """Send a new connection's handshake. Return False if no commands are needed. The caller holds
    the connection's mutex.
    """
    node = conn.node
    tracking = conn.conn_set.tracking
    is_tracker = tracking is not None
    steps = _TRACKER_STEPS if is_tracker else _STEPS
    for arguments in node.config.handshake(
        not node.no_hello, not node.no_client_name, is_tracker, bool(tracking)
    ):
        name = arguments[1] if arguments[0] == b"CLIENT" else arguments[0]
        if name == b"EVAL":
            arguments = (name, server_uptime.UPTIME_SCRIPT, b"0")
        conn.send_command(steps.get(name, _REQUIRED_STEP), 0, pack_command(arguments))
    if not conn.pending_replies and (node.unresponsive or conn.tests_connection_limit) and not node.no_ping:
        conn.send_command(_PING, 0, _PING_DATA)
    return bool(conn.pending_replies)


def send_health_check(conn: Connection, now: int, node_timeout_ns: EncodedTimeout) -> None:
    """Check an idle connection with a PING, and send nothing else until the reply arrives. A firewall or NAT
    may have dropped the connection, in which case commands would be lost. If no reply arrives, the connection
    is replaced immediately.
    """
    conn.state = HANDSHAKE
    conn.should_reconnect = True
    conn.reply_deadline_ns = now + health_check_timeout_ns(node_timeout_ns)
    with conn.lock:
        conn.send_command(_PING, 0, _PING_DATA)
        conn.flush()


def handle_reply(conn: Connection, request: Request, reply: Reply) -> bool:
    """Process a reply to the handshake. The connection may be BROKEN afterwards. Return False if the reply
    belongs to another command.
    """
    if not isinstance(request, _HandshakeStep):
        return False
    kind, value = reply
    node = conn.node
    if request is _UPTIME:
        _handle_uptime_reply(conn, reply)
    elif kind == ERROR and conn.is_optional_connect() and isinstance(value, bytes) and request is _PING:
        if is_connection_limit_error(value):
            conn.end(node.config.scrubbed(text_of(value)), BROKEN)
    elif kind == ERROR and request is _SETNAME:
        node.no_client_name = True
        node.note_unsupported()
    elif kind == ERROR and request is not _PING:
        assert isinstance(value, bytes)
        if request is _TRACKER_HELLO or request is _TRACKING:
            if not is_transient(classify_error(value)) and (request is _TRACKING or lacks_hello(value)):
                _disable_tracking(conn, request)
        elif request is _HELLO and lacks_hello(value):
            node.no_hello = conn.should_reconnect = True
            node.note_unsupported()
        conn.end(node.config.scrubbed(text_of(value)), BROKEN)
    return True


def diagnose_disconnect(conn: Connection, request: Request) -> bool | None:
    """Handle a server that disconnected instead of answering a handshake command, as proxies do for unknown
    commands. Return whether the next connection may succeed by omitting that command, or None if the request
    is not part of the handshake.
    """
    if not isinstance(request, _HandshakeStep):
        return None
    node = conn.node
    if request is _TRACKER_HELLO or request is _TRACKING:
        node.note_handshake_disconnect(now_ns())
        _disable_tracking(conn, request)
    elif request is _HELLO or request is _SETNAME:
        node.no_hello |= request is _HELLO
        node.no_client_name |= request is _SETNAME
        conn.should_reconnect = True
    else:
        node.no_ping |= request is _PING and not conn.is_optional_connect()
    node.note_unsupported()
    return request not in (_PING, _REQUIRED_STEP, _UPTIME)


def _disable_tracking(conn: Connection, request: Request) -> None:
    """Record that the server does not support or permit CLIENT TRACKING or RESP3, which key trackers need."""
    if request is _TRACKING:
        conn.node.no_tracking = True
    else:
        conn.node.no_resp3_push = True
    conn.node.note_unsupported()
    conn.should_reconnect = conn.lacks_tracking = True


def _handle_uptime_reply(conn: Connection, reply: Reply) -> None:
    """Use the server's uptime to compute when the node may start granting locks."""
    kind, value = reply
    now = now_ns()
    node = conn.node
    run = None
    if kind in (BULK, INTEGER) and value is not None:
        run = conn.server_run = server_uptime.record_server_run(node.config.identity, value, now)
    if run is not None:
        conn.restart_grace_end_ns = node.restart_grace_end_ns = run.started_ns + int(
            (node.config.restart_grace or 0) * 1e9
        )
    else:
        no_uptime = "the server does not tell its uptime, which restart_grace requires"
        cause = text_of(value) if kind == ERROR and isinstance(value, bytes) else no_uptime
        conn.end(conn.node.config.scrubbed(cause), BROKEN)
