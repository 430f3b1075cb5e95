"""A TLS socket that behaves like a plain one, with the methods that a connection needs."""

from __future__ import annotations

import ssl

from redbolt._base.background import real_lock
from redbolt._base.greenlets import shut_down

__all__ = ["TlsSocket"]


class TlsSocket:
    """A non-blocking ``ssl.SSLSocket`` that raises BlockingIOError where plain sockets do.

    Reading and sending exclude each other, because OpenSSL allows no two threads in one session.
    """

    def __init__(self, sock: ssl.SSLSocket) -> None:
        self._sock = sock
        self._lock = real_lock()
        self.family = sock.family

    def fileno(self) -> int:
        return self._sock.fileno()

    def send(self, data: bytes | bytearray, flags: int = 0) -> int:
        """Send what the socket takes now. The rest must come again, at the start of the next call's data."""
        with self._lock:
            try:
                return self._sock.send(data)
            except (ssl.SSLWantReadError, ssl.SSLWantWriteError):
                raise BlockingIOError from None

    def recv(self, size: int) -> bytes:
        """Read what has arrived, with all that TLS has decrypted already: poll() does not report that."""
        with self._lock:
            try:
                data = self._sock.recv(size)
                while data and (kept := self._sock.pending()):
                    data += self._sock.recv(kept)
                return data
            except (ssl.SSLWantReadError, ssl.SSLWantWriteError):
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
        """Release the descriptor without closing it: it belongs to another file by now."""
        return self._sock.detach()
