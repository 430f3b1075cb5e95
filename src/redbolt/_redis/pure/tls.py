"""A TLS socket that behaves like a plain one, with the methods that a connection needs.

Counterparts: _core/tls.h.
"""

from __future__ import annotations

import ssl

from redbolt._base.background import real_lock
from redbolt._base.greenlets import shut_down
from redbolt._redis.clients.tls_alerts import raise_pending_alert

__all__ = ["TlsSocket"]


class TlsSocket:
    """A non-blocking ``ssl.SSLSocket`` that raises BlockingIOError where plain sockets do.

    A mutex serializes reads and writes, because an OpenSSL session is not thread-safe.
    """

    def __init__(self, sock: ssl.SSLSocket) -> None:
        self._sock = sock
        self._lock = real_lock()
        self._has_sent = False
        self.family = sock.family

    def fileno(self) -> int:
        return self._sock.fileno()

    def send(self, data: bytes | bytearray, flags: int = 0) -> int:
        """Send as much as the socket accepts. The next call's data must start with the unsent bytes."""
        with self._lock:
            try:
                sent = self._sock.send(data)
            except ssl.SSLWantReadError, ssl.SSLWantWriteError:
                raise BlockingIOError from None
            except OSError as error:
                if not self._has_sent:  # later, the read could consume a reply
                    raise_pending_alert(self._sock, error)
                raise
            self._has_sent = True
            return sent

    def recv(self, size: int) -> bytes:
        """Read the available data, including bytes buffered by TLS, which poll() does not report."""
        with self._lock:
            try:
                data = self._sock.recv(size)
                while data and (buffered := self._sock.pending()):
                    data += self._sock.recv(buffered)
                return data
            except ssl.SSLWantReadError, ssl.SSLWantWriteError:
                raise BlockingIOError from None

    def setsockopt(self, level: int, option: int, value: bytes) -> None:
        self._sock.setsockopt(level, option, value)

    def shutdown(self, how: int) -> None:
        """Close the sending side of the TCP connection, and continue reading.

        No TLS close_notify is sent: OpenSSL would wait for the server's, and treat replies that come first as
        an error. Servers still execute the commands that came before the end.
        """
        shut_down(self._sock, how)

    def close(self) -> None:
        """Close the descriptor. Nothing is sent, so a forked child can call this too."""
        self._sock.close()

    def detach(self) -> int:
        """Detach the descriptor without closing it, because its number may now belong to another file."""
        return self._sock.detach()
