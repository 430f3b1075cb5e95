"""An unusable TLS file is a `SetupError` on both engines, and an outage with usable files is not."""

import select
import ssl
import subprocess
from pathlib import Path
from types import SimpleNamespace
from urllib.parse import urlencode

import pytest

import redbolt
import redbolt.asyncio
from redbolt._redis.clients.tls_files import tls_settings_fault
from redbolt.errors import is_setup_fault
from redbolt.local import LocalNodes
from tests.support.databases import program
from tests.support.lock_uses import lock_in_task, lock_in_thread
from tests.support.tls import Certificate

pytestmark = [pytest.mark.optional, pytest.mark.gate(whole=True)]  # needs openssl and redis-server

ADDRESSES = ["rediss://localhost:{}", "rediss+cluster://localhost:{}", "rediss+sentinel://localhost:{}/main"]
PASSPHRASE = "tulip42"


@pytest.fixture(scope="module")
def shared_server():
    """A server that outlives a test's threads. Python leaks a socket that is reset before its handshake."""
    with LocalNodes(server=program("redis-server", "redis-server"), tls=True) as (node,):
        yield node


@pytest.fixture
def server(shared_server, monkeypatch):
    if not shared_server.alive:
        shared_server.start()
    monkeypatch.setenv("SSL_CERT_FILE", shared_server._certificate[0])  # the system's bundle is slow to load
    return shared_server


@pytest.fixture
def certificate(server, tmp_path):
    path, key = map(str, server._certificate)
    encrypt = ["openssl", "pkey", "-aes128", "-passout", f"pass:{PASSPHRASE}"]
    subprocess.run([*encrypt, "-in", key, "-out", tmp_path / "encrypted.key"], check=True)
    return SimpleNamespace(path=path, key=key, encrypted_key=tmp_path / "encrypted.key")


def usable(certificate):
    return {
        "ssl_ca_certs": certificate.path,
        "ssl_certfile": certificate.path,
        "ssl_keyfile": certificate.key,
    }


def damaged_copies(path, folder):
    folder.mkdir()
    pem = Path(path).read_text()
    contents = {
        "empty": b"",
        "truncated": pem[:150].encode(),
        "escaped": pem.replace("\n", "\\n").encode(),
        "one line": pem.replace("\n", " ").encode(),
        "corrupt": (pem[:28] + "AAAA" + pem[32:]).encode(),
        "utf-16": pem.encode("utf-16"),
    }
    for name, content in contents.items():
        (folder / name).write_bytes(content)
        yield folder / name
    (folder / "loop").symlink_to("loop")
    yield from (folder, folder / "missing", folder / "loop", folder / "empty" / "below", folder / ("x" * 300))
    yield pem  # the contents in place of the path


def unusable_options(certificate, folder):
    for option, path in usable(certificate).items():
        yield from ({option: copy} for copy in damaged_copies(path, folder / option))

    der = folder / "der"
    der.write_bytes(ssl.PEM_cert_to_DER_cert(Path(certificate.path).read_text()))
    for option in ("ssl_ca_certs", "ssl_certfile"):
        yield from ({option: der}, {option: certificate.key})
    for key in ("", certificate.path, certificate.encrypted_key, Certificate(folder, "other").key):
        yield {"ssl_keyfile": key}
    yield {"ssl_keyfile": certificate.encrypted_key, "ssl_password": f"not {PASSPHRASE}"}
    yield {"ssl_ca_data": certificate.path}
    yield {"ssl_ciphers": "NO-SUCH-CIPHER"}


@pytest.mark.parametrize(
    ("address", "lock"), [(ADDRESSES[0], lock_in_task), *((each, lock_in_thread) for each in ADDRESSES)]
)
def test_unusable_tls_file_is_a_setup_error(engine_kind, server, certificate, tmp_path, address, lock):
    for options in unusable_options(certificate, tmp_path):
        url = f"{address.format(server.tls_port)}?{urlencode(usable(certificate) | options)}"
        with pytest.raises(redbolt.LockError) as caught:
            lock(url, engine_kind)

        message = str(caught.value)
        assert isinstance(caught.value, redbolt.SetupError), (options, message)
        assert next(iter(options)) in message
        assert PASSPHRASE not in message
        assert "BEGIN" not in message


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_outage_with_usable_files_is_no_setup_error(engine_kind, server, certificate, is_encrypted):
    options = usable(certificate)
    if is_encrypted:
        options |= {"ssl_keyfile": certificate.encrypted_key, "ssl_password": PASSPHRASE}
    urls = [f"{address.format(server.tls_port)}?{urlencode(options)}" for address in ADDRESSES]
    lock_in_thread(urls[0], engine_kind)

    server.kill()
    for url in urls:
        with pytest.raises(redbolt.NodesUnavailable) as caught:
            lock_in_thread(url, engine_kind)
        assert not isinstance(caught.value, redbolt.SetupError)


def test_tls_setting_that_python_refuses_with_a_type_error_is_a_setup_fault(certificate):
    for options in ({"ssl_ca_data": "\u201cquoted\u201d"}, {"ssl_keyfile": certificate.key}):
        assert is_setup_fault(tls_settings_fault(options, TypeError()))
        assert not tls_settings_fault(options, ConnectionRefusedError())
    assert not tls_settings_fault(usable(certificate), TypeError())


def test_tls_fault_names_a_missing_key_log_but_never_a_key_passed_as_a_path(certificate, monkeypatch):
    options = usable(certificate) | {"ssl_keyfile": Path(certificate.key).read_text()}
    fault = tls_settings_fault(options, ssl.SSLError())
    assert "ssl_keyfile" in fault
    assert "PRIVATE KEY" not in fault

    monkeypatch.setenv("SSLKEYLOGFILE", "/missing/keys.log")
    assert "/missing/keys.log" in tls_settings_fault(usable(certificate), ssl.SSLError())


@pytest.mark.parametrize("login", ["", "ann:sesame@"])
def test_rejected_client_certificate_is_a_setup_error_after_the_server_has_hung_up(
    engine_kind, server, certificate, tmp_path, monkeypatch, login
):
    handshake = ssl.SSLSocket.do_handshake

    def handshake_and_wait(sock, *arguments):
        handshake(sock, *arguments)
        poll = select.poll()
        poll.register(sock, getattr(select, "POLLRDHUP", select.POLLHUP))
        assert poll.poll(10_000)

    monkeypatch.setattr(ssl.SSLSocket, "do_handshake", handshake_and_wait)
    untrusted = usable(Certificate(tmp_path, "other")) | {"ssl_ca_certs": certificate.path}
    for address in ADDRESSES:
        url = f"{address.format(server.tls_port)}?{urlencode(untrusted)}".replace("://", f"://{login}")
        with pytest.raises(redbolt.SetupError, match="ALERT"):
            lock_in_thread(url, engine_kind)
