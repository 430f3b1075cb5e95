"""Reports the TLS alert of a server that has hung up, instead of the failed write.

With TLS 1.3, a server rejects a client certificate only after the client has finished its handshake. The next
write may then fail as in an outage, while the alert with the reason is still unread.
"""

from __future__ import annotations

import ssl
import weakref
from functools import partial
from typing import Any

__all__ = ["raise_pending_alert", "reporting_alerts", "with_alert_reports"]


def raise_pending_alert(sock: Any, error: OSError) -> None:
    """Raise the unread alert of a TLS socket on which a call has failed with ``error``, if there is one."""
    if not isinstance(sock, ssl.SSLSocket) or isinstance(error, TimeoutError):
        return
    try:
        sock.setblocking(False)
        sock.recv(1)
    except OSError as read_error:
        if "ALERT" in str(read_error):
            raise


def reporting_alerts(sock: Any) -> Any:
    """Make ``sendall``, which redis-py uses, raise a pending alert if it fails. Return the socket."""
    if isinstance(sock, ssl.SSLSocket):
        vars(sock)["sendall"] = partial(_sendall, weakref.ref(sock))
    return sock


def _sendall(reference: weakref.ref[Any], *arguments: Any) -> None:
    sock: Any = reference()
    try:
        type(sock).sendall(sock, *arguments)
    except OSError as error:
        raise_pending_alert(sock, error)
        raise


def with_alert_reports(connection: Any) -> Any:
    """Apply `reporting_alerts` to each socket that a redis-py connection opens. Return the connection."""
    connection._connect = partial(_connect, weakref.ref(connection))
    return connection


def _connect(reference: weakref.ref[Any]) -> Any:
    connection: Any = reference()
    return reporting_alerts(type(connection)._connect(connection))
