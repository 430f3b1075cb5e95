"""Sends a new connection's handshake commands and processes their replies. This module also sends the PING
that checks whether an idle connection still works.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from redbolt._base.clock import now_ns
from redbolt._pure import server_runs
from redbolt._pure.opening import BROKEN, HANDSHAKE
from redbolt._pure.request import Request
from redbolt._pure.resp import BULK, ERROR, INTEGER, PreparedCommand, Reply, pack_command, text_of
from redbolt._redis.commands import TYPE
from redbolt._redis.server_errors import lacks_hello, meaning_of, passes, turns_away
from redbolt._redis.timeouts import EncodedTimeout, health_check_timeout_ns

if TYPE_CHECKING:
    from redbolt._pure.connection import Connection

__all__ = ["ask", "conclude", "greet", "take_reply"]

_PING_DATA: Final = pack_command((b"PING",))


class _Greeting(Request):
    """A placeholder request for a handshake command."""

    def __init__(self) -> None:
        super().__init__(PreparedCommand(TYPE), (b"",), 0, 0, 0)


_LOGIN = _Greeting()  # a required command, such as AUTH or SELECT; an error ends the connection
_HELLO = _Greeting()  # if HELLO is unsupported, the connection ends and the next one omits HELLO
_NAME = _Greeting()  # CLIENT SETNAME; after an error, later connections to the node omit it
_PING = _Greeting()  # any reply to PING counts as success, unless it rejects the connection
_PUSHES = _Greeting()  # a key tracker's HELLO; an error disables key trackers for the node
_TRACKING = _Greeting()  # CLIENT TRACKING; an error disables this command for the node
_UPTIME = _Greeting()  # the script that reads the server's uptime; an invalid reply ends the connection
_OPTIONAL = {b"HELLO": _HELLO, b"SETNAME": _NAME, b"EVAL": _UPTIME}
_OF_TRACKER = {b"HELLO": _PUSHES, b"SETNAME": _NAME, b"TRACKING": _TRACKING, b"EVAL": _UPTIME}


def greet(conn: Connection) -> bool:
    """Send a new connection's handshake. Return False if no commands are needed. The caller holds
    the connection's mutex.
    """
    node, tracking = conn.node, conn.conn_set.tracking
    watches = tracking is not None
    stand_ins = _OF_TRACKER if watches else _OPTIONAL
    for arguments in node.config.handshake(not node.no_hello, not node.no_name, watches, bool(tracking)):
        name = arguments[1] if arguments[0] == b"CLIENT" else arguments[0]
        if name == b"EVAL":
            arguments = (name, server_runs.ASK, b"0")
        conn.put(stand_ins.get(name, _LOGIN), 0, pack_command(arguments))
    if not conn.unanswered and (node.unresponsive or conn.tests_limit) and not node.no_ping:
        conn.put(_PING, 0, _PING_DATA)
    return bool(conn.unanswered)


def ask(conn: Connection, now: int, node_timeout_ns: EncodedTimeout) -> None:
    """Check an idle connection with a PING, and send nothing else until the reply arrives. A firewall or NAT
    may have dropped the connection, in which case commands would be lost. If no reply arrives, the connection
    is replaced immediately.
    """
    conn.state = HANDSHAKE
    conn.degraded = True
    conn.reply_deadline_ns = now + health_check_timeout_ns(node_timeout_ns)
    with conn.lock:
        conn.put(_PING, 0, _PING_DATA)
        conn.flush()


def take_reply(conn: Connection, request: Request, reply: Reply) -> bool:
    """Process a reply to the handshake. The connection may be BROKEN afterwards. Return False if the reply
    belongs to another command.
    """
    if not isinstance(request, _Greeting):
        return False
    kind, value = reply
    node = conn.node
    if request is _UPTIME:
        _learn_age(conn, reply)
    elif kind == ERROR and conn.is_tentative() and isinstance(value, bytes) and request is _PING:
        if turns_away(value):
            conn.end(node.config.scrubbed(text_of(value)), BROKEN)
    elif kind == ERROR and request is _NAME:
        node.no_name = True
        node.lacks_something()
    elif kind == ERROR and request is not _PING:
        assert isinstance(value, bytes)
        if request is _PUSHES or request is _TRACKING:
            if not passes(meaning_of(value)) and (request is _TRACKING or lacks_hello(value)):
                _miss(conn, request)
        elif request is _HELLO and lacks_hello(value):
            node.no_hello = conn.degraded = True
            node.lacks_something()
        conn.end(node.config.scrubbed(text_of(value)), BROKEN)
    return True


def conclude(conn: Connection, request: Request) -> bool | None:
    """Handle a server that disconnected instead of answering a handshake command, as proxies do for unknown
    commands. Return whether the next connection may succeed by omitting that command, or None if the request
    is not part of the handshake.
    """
    if not isinstance(request, _Greeting):
        return None
    node = conn.node
    if request is _PUSHES or request is _TRACKING:
        node.note_hang_up(now_ns())
        _miss(conn, request)
    elif request is _HELLO or request is _NAME:
        node.no_hello |= request is _HELLO
        node.no_name |= request is _NAME
        conn.degraded = True
    else:
        node.no_ping |= request is _PING and not conn.is_tentative()
    node.lacks_something()
    return request not in (_PING, _LOGIN, _UPTIME)


def _miss(conn: Connection, request: Request) -> None:
    """Record that the server does not support or permit CLIENT TRACKING or RESP3, which key trackers need."""
    if request is _TRACKING:
        conn.node.no_tracking = True
    else:
        conn.node.no_push = True
    conn.node.lacks_something()
    conn.degraded = conn.useless = True


def _learn_age(conn: Connection, reply: Reply) -> None:
    """Use the server's uptime to compute when the node may start granting locks."""
    kind, value = reply
    now = now_ns()
    node = conn.node
    run = None
    if kind in (BULK, INTEGER) and value is not None:
        run = conn.run = server_runs.learn(node.config.identity, value, now)
    if run is not None:
        conn.grants_ns = node.grants_ns = run.born_ns + int((node.config.restart_grace or 0) * 1e9)
    else:
        hidden = "the server does not tell its uptime, which restart_grace requires"
        cause = text_of(value) if kind == ERROR and isinstance(value, bytes) else hidden
        conn.end(conn.node.config.scrubbed(cause), BROKEN)
