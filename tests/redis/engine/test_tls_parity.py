"""Both engines treat a renewed CA certificate and an interrupted TLS handshake as redis-py does."""

import os
import shutil
import subprocess

import pytest
import redis

import redbolt
from tests.support.lock_uses import lock_in_task, lock_in_thread
from tests.support.tls import Certificate, TlsProxy

pytestmark = [pytest.mark.optional, pytest.mark.gate]  # needs the openssl command

CLOSE_NOTIFY = bytes([21, 3, 3, 0, 2, 1, 0])
HANDSHAKE_FAILURE = bytes([21, 3, 3, 0, 2, 2, 40])


@pytest.fixture(scope="module")
def certificates(tmp_path_factory):
    """Two certificates with the same subject, and so with the same name in a directory of certificates."""
    folder = tmp_path_factory.mktemp("tls")
    return Certificate(folder, "old"), Certificate(folder, "new")


@pytest.fixture(autouse=True)
def empty_system_store(monkeypatch, tmp_path):
    (tmp_path / "bundle.pem").touch()
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "bundle.pem"))
    monkeypatch.setenv("SSL_CERT_DIR", str(tmp_path / "system"))
    yield
    redbolt.close()


def ping(url):
    with redis.Redis.from_url(url) as client:
        return client.ping()


def link_in(folder, target):
    """Add a certificate to a directory, under the name that ``openssl rehash`` gives it."""
    subject = subprocess.check_output(
        ["openssl", "x509", "-noout", "-subject_hash", "-in", target], text=True
    )
    link = folder / f"{subject.strip()}.0"
    folder.mkdir(exist_ok=True)
    link.unlink(missing_ok=True)
    link.symlink_to(target)


@pytest.mark.parametrize("lock", [lock_in_thread, lock_in_task])
@pytest.mark.parametrize("store", ["bundle", "system", "ssl_ca_path"])
def test_renewed_ca_is_trusted_as_by_redis_py(engine_kind, valkey, certificates, tmp_path, store, lock):
    query = f"?ssl_ca_path={tmp_path / store}" if store == "ssl_ca_path" else ""

    port = 0
    for certificate in certificates:
        if store == "bundle":
            shutil.copy(certificate.path, tmp_path / "bundle.pem")
        else:
            link_in(tmp_path / store, certificate.path)
        with TlsProxy(valkey, certificate, port) as front:
            port, url = front.port, f"rediss://{front.host}:{front.port}{query}"
            assert ping(url)
            lock(url, engine_kind)

    with TlsProxy(valkey, certificates[0], port):  # the replaced certificate is no longer trusted
        with pytest.raises(redis.ConnectionError, match="verify failed"):
            ping(url)
        with pytest.raises(redbolt.SetupError, match="verify failed"):
            lock(url, engine_kind)


@pytest.mark.parametrize("engine_kind", ["native"], indirect=True)
def test_native_engine_reloads_the_target_of_a_link(engine_kind, valkey, certificates, tmp_path, monkeypatch):
    """The directory does not change, and is the second of a list. redis-py may keep its old context here."""
    monkeypatch.setenv("SSL_CERT_DIR", f"{tmp_path}/missing{os.pathsep}{tmp_path}/system")
    link_in(tmp_path / "system", shutil.copy(certificates[0].path, tmp_path / "ca.pem"))
    port = 0
    for certificate in certificates:
        shutil.copy(certificate.path, tmp_path / "ca.pem")
        with TlsProxy(valkey, certificate, port) as front:
            port = front.port
            lock = redbolt.Lock(f"rediss://{front.host}:{port}", "name", engine=engine_kind)
            assert lock.acquire(blocking_timeout=20)
            lock.release()


class AlertingProxy(TlsProxy):
    """Answers each handshake with a TLS alert."""

    alert = CLOSE_NOTIFY

    def _serve(self, connection):
        with connection:
            connection.recv(65536)
            connection.sendall(self.alert)


@pytest.mark.parametrize("lock", [lock_in_thread, lock_in_task])
def test_close_notify_in_the_handshake_is_an_outage_as_for_redis_py(engine_kind, valkey, certificates, lock):
    for alert, is_refusal in (CLOSE_NOTIFY, False), (HANDSHAKE_FAILURE, True):
        with AlertingProxy(valkey, certificates[0]) as front:
            front.alert = alert
            with pytest.raises(redis.ConnectionError, match="HANDSHAKE_FAILURE" if is_refusal else "closed"):
                ping(front.url)
            with pytest.raises(redbolt.SetupError if is_refusal else redbolt.NodesUnavailable):
                lock(front.url, engine_kind)
