"""PostgreSQL and MariaDB with TLS. Each listens on two addresses, with a certificate for only the first."""

import shutil

import pytest

from .databases import AS_USER, MariaDB, PostgreSQL
from .tls import Certificate

CERTIFIED = "127.0.0.1"
UNCERTIFIED = "127.0.0.2"


class WithTls:
    """The user ``shop`` needs TLS, and the user ``known`` a certificate as well.

    Attributes:
        certificate: the server's self-signed certificate.
        client: the client certificate of the user ``known``.
        foreign: a certificate that is unrelated to the server.
    """

    def make_certificates(self):
        self.certificate = Certificate(self.home, valid_for=f"IP:{CERTIFIED}")
        self.client = Certificate(self.home, "client")
        self.foreign = Certificate(self.home, "foreign")
        if AS_USER:
            for path in (self.certificate.key, self.certificate.path, self.client.path):
                shutil.chown(path, **AS_USER)


class TlsPostgreSQL(WithTls, PostgreSQL):
    def create(self):
        self.make_certificates()
        rules = self.home / "rules"
        rules.write_text(
            "host all admin 127.0.0.0/8 trust\n"
            "hostssl all known 127.0.0.0/8 scram-sha-256 clientcert=verify-ca\n"
            "hostssl all all 127.0.0.0/8 scram-sha-256\n"
        )
        rules.chmod(0o644)

        self._options = [
            f"--listen_addresses={CERTIFIED},{UNCERTIFIED}",
            f"--hba_file={rules}",
            "--ssl=on",
            f"--ssl_cert_file={self.certificate.path}",
            f"--ssl_key_file={self.certificate.key}",
            f"--ssl_ca_file={self.client.path}",
        ]
        super().create()
        self.admin("CREATE USER known PASSWORD 'secret' IN ROLE shop")


class TlsMariaDB(WithTls, MariaDB):
    def create(self):
        self.make_certificates()
        self._options = [
            f"--bind-address={CERTIFIED},{UNCERTIFIED}",
            f"--ssl-cert={self.certificate.path}",
            f"--ssl-key={self.certificate.key}",
            f"--ssl-ca={self.client.path}",
        ]
        super().create()

        self.admin("ALTER USER shop REQUIRE SSL")
        self.admin("CREATE USER known IDENTIFIED BY 'secret' REQUIRE X509")
        self.admin("GRANT ALL ON shop.* TO known")


@pytest.fixture(scope="module")
def tls_postgresql():
    with TlsPostgreSQL() as server:
        yield server


@pytest.fixture(scope="module")
def tls_mariadb():
    with TlsMariaDB() as server:
        yield server
