"""TLS connections that trust only the given CA certificates."""

from __future__ import annotations

import socket
import ssl

from redis.connection import SSLConnection

__all__ = ["PinnedConnection"]


class PinnedConnection(SSLConnection):
    """Trusts ``ssl_ca_data`` instead of the system's CA certificates. redis-py would trust both."""

    def _wrap_socket_with_ssl(self, sock: socket.socket) -> ssl.SSLSocket:
        context = ssl.create_default_context(cadata=self.ca_data)
        if self.certfile:
            context.load_cert_chain(self.certfile, self.keyfile)
        return context.wrap_socket(sock, server_hostname=self.host)
