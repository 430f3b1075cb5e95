"""Certificates for tests, and a TLS server in front of any node."""

from __future__ import annotations

import select
import shutil
import socket
import ssl
import subprocess
import threading
from pathlib import Path

import pytest

from .clients import HasAddress
from .socket_options import disable_nagle

_CONFIG = """
[req]
distinguished_name = name
x509_extensions = extensions
prompt = no
[name]
CN = localhost
[extensions]
basicConstraints = critical, CA:true
subjectAltName = {0}
[ca]
default_ca = folder
[folder]
database = {1}/index.txt
new_certs_dir = {1}
rand_serial = yes
default_md = sha256
policy = names
x509_extensions = extensions
[names]
commonName = supplied
"""
_EXPIRED_DATES = ["-startdate", "200101000000Z", "-enddate", "200102000000Z"]


class Certificate:
    """A key and a self-signed certificate, made by the ``openssl`` command.

    Args:
        folder: the folder for the files.
        name: the name of the files, without extension. Default "server".
        valid_for: the names and addresses for which the certificate is valid. Default: localhost.
        expired: whether the certificate has expired. Default False: it is valid for two days.
    """

    def __init__(
        self,
        folder: Path,
        name: str = "server",
        valid_for: str = "DNS:localhost, IP:127.0.0.1",
        expired: bool = False,
    ) -> None:
        openssl = shutil.which("openssl")
        if openssl is None:
            pytest.skip("openssl is not installed (Debian: apt-get install openssl)")
        self.key, self.path = str(folder / f"{name}.key"), str(folder / f"{name}.crt")
        config = folder / f"{name}.cnf"
        config.write_text(_CONFIG.format(valid_for, folder))
        request = [openssl, "req", "-config", str(config), "-nodes", "-keyout", self.key]
        request += ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-out", self.path]
        if not expired:
            self._run([*request, "-x509", "-days", "2"])
            return
        self._run(request)
        (folder / "index.txt").touch()
        sign = [openssl, "ca", "-config", str(config), "-batch", "-notext", "-selfsign", *_EXPIRED_DATES]
        self._run([*sign, "-keyfile", self.key, "-in", self.path, "-out", f"{self.path}.signed"])
        shutil.move(f"{self.path}.signed", self.path)

    @staticmethod
    def _run(argv: list[str]) -> None:
        subprocess.run(argv, check=True, capture_output=True, timeout=60)

    def context(self) -> ssl.SSLContext:
        """An SSL context for a server that uses this certificate."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(self.path, self.key)
        return context


class TlsProxy:
    """A TLS server on loopback that forwards all data to a server without TLS; a context manager.

    Args:
        target: the server without TLS.
        certificate: the certificate of the TLS server.
        port: its port. Default: a free one.
        newest: the newest version of TLS that it speaks. Default: all.
        ciphers: what it accepts below TLS 1.3. Default: the ciphers of Python.
    """

    def __init__(
        self,
        target: HasAddress,
        certificate: Certificate,
        port: int = 0,
        newest: ssl.TLSVersion = ssl.TLSVersion.MAXIMUM_SUPPORTED,
        ciphers: str = "",
    ) -> None:
        self.ca = certificate.path
        self._target = target
        self._context = certificate.context()
        self._context.maximum_version = newest
        if ciphers:
            self._context.set_ciphers(ciphers)
        self._listener = socket.create_server(("127.0.0.1", port), backlog=64)
        self.host, self.port = self._listener.getsockname()
        self._closing = threading.Event()
        self._threads = [threading.Thread(target=self._accept, daemon=True)]
        self._threads[0].start()

    @property
    def url(self) -> str:
        """The URL, with the certificate that clients must trust."""
        return f"rediss://{self.host}:{self.port}?ssl_ca_certs={self.ca}"

    def __enter__(self) -> TlsProxy:
        return self

    def __exit__(self, *error: object) -> None:
        self._closing.set()
        socket.create_connection((self.host, self.port)).close()  # wakes the acceptor
        for thread in self._threads:
            thread.join(10)
        self._listener.close()

    def _accept(self) -> None:
        while True:
            connection, _ = self._listener.accept()
            if self._closing.is_set():
                connection.close()
                return
            thread = threading.Thread(target=self._serve, args=(connection,), daemon=True)
            self._threads.append(thread)
            thread.start()

    def _serve(self, connection: socket.socket) -> None:
        connection.settimeout(10)
        disable_nagle(connection)
        try:
            with connection, self._context.wrap_socket(connection, server_side=True) as client:
                with socket.create_connection((self._target.host, self._target.port)) as server:
                    disable_nagle(server)
                    self._forward(client, server)
        except OSError:
            return  # the client or the server has closed the connection

    def _forward(self, client: ssl.SSLSocket, server: socket.socket) -> None:
        while not self._closing.is_set():
            readable, _, _ = select.select([client, server], [], [], 0.2)
            if client in readable:
                data = client.recv(65536)
                if not data:  # the client may have half-closed: forward the remaining replies, like Redis
                    server.shutdown(socket.SHUT_WR)
                    while data := server.recv(65536):
                        client.sendall(data)
                    return
                server.sendall(data)
            if server in readable:
                data = server.recv(65536)
                if not data:
                    return
                client.sendall(data)
