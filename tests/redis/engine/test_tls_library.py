"""Both engines accept the servers that Python's default context accepts, whichever OpenSSL they use."""

from __future__ import annotations

import json
import os
import socket
import ssl
import subprocess
import sys

import pytest
import redis

import redbolt
from tests.support.command_line import invoke
from tests.support.programs import finish, program
from tests.support.tls import Certificate, TlsProxy

pytestmark = pytest.mark.optional  # needs the openssl command


def python_accepts(front, host="127.0.0.1"):
    context = ssl.create_default_context(cafile=front.ca)
    with socket.create_connection((front.host, front.port)) as plain:
        try:
            context.wrap_socket(plain, server_hostname=host).close()
        except ssl.SSLError:
            return False
    return True


def lock_accepts(front, engine_kind, host="127.0.0.1", **options):
    client = redis.Redis(
        host, front.port, ssl=True, ssl_ca_certs=front.ca, ssl_check_hostname=True, **options
    )
    try:
        with redbolt.Lock(client, "name", engine=engine_kind, node_timeout=10):
            return True
    except redbolt.SetupError as error:
        if "[SSL: " not in str(error):
            raise
        return False
    finally:
        redbolt.close()


def issue_certificate(folder, name, options):
    make = f"openssl req -x509 -nodes -subj /CN={name} -keyout {name}.key -out {name}.crt {options}"
    subprocess.run(make.split(), cwd=folder, check=True, capture_output=True)


def ca_signed_certificate(folder, authority_options):
    """Create a CA in ``root.crt``, and a server certificate that it has signed."""
    served = Certificate(folder)  # the calls below overwrite the certificate's files
    extensions = "-addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE"
    issue_certificate(folder, "root", authority_options)
    issue_certificate(folder, "server", f"-newkey ed25519 {extensions} -CA root.crt -CAkey root.key")
    return served


@pytest.mark.parametrize("cipher", ["ECDHE-ECDSA-AES128-SHA", "ECDHE-ECDSA-AES128-GCM-SHA256"])
def test_ciphers_default_to_pythons_and_can_be_overridden(engine_kind, valkeys, tmp_path, cipher):
    with TlsProxy(valkeys[0], Certificate(tmp_path), newest=ssl.TLSVersion.TLSv1_2, ciphers=cipher) as front:
        assert lock_accepts(front, engine_kind) == python_accepts(front)
        assert lock_accepts(front, engine_kind, ssl_ciphers=cipher)


@pytest.mark.parametrize(("name", "accepted"), [("*.0.1", True), ("12*.0.1", False)])
def test_certificate_wildcard_must_be_a_whole_dns_label(engine_kind, valkeys, tmp_path, name, accepted):
    host = "127.0.1"  # 127.0.0.1 for the resolver, but a name with three labels for OpenSSL
    with TlsProxy(valkeys[0], Certificate(tmp_path, valid_for=f"DNS:{name}")) as front:
        assert python_accepts(front, host) == accepted
        assert lock_accepts(front, engine_kind, host) == accepted


def test_ca_without_key_usage_is_accepted_exactly_if_python_accepts_it(engine_kind, valkeys, tmp_path):
    with TlsProxy(valkeys[0], ca_signed_certificate(tmp_path, "-newkey ed25519")) as front:
        front.ca = str(tmp_path / "root.crt")
        assert not python_accepts(front)
        assert not lock_accepts(front, engine_kind)
        assert lock_accepts(front, None, ssl_exclude_verify_flags=[ssl.VERIFY_X509_STRICT])


# ---- VERIFY_X509_STRICT ----

NO_STRICT_OPTION = "ssl_exclude_verify_flags=VERIFY_X509_STRICT"


@pytest.fixture
def lax_url(valkeys, tmp_path):
    """The URL of a server whose certificate fails only VERIFY_X509_STRICT."""
    with TlsProxy(valkeys[0], ca_signed_certificate(tmp_path, "-newkey ed25519")) as front:
        front.ca = str(tmp_path / "root.crt")
        yield front.url
        redbolt.close()


def test_strict_verification_error_names_the_option_that_disables_it(engine_kind, lax_url):
    with pytest.raises(redbolt.SetupError, match=f"key usage.*{NO_STRICT_OPTION}"):
        redbolt.Lock(lax_url, "name", engine=engine_kind, node_timeout=10).acquire()
    with redbolt.Lock(f"{lax_url}&{NO_STRICT_OPTION}", "name", engine=engine_kind, node_timeout=10) as lock:
        assert lock.owned()


def test_trust_and_host_name_are_still_checked_without_strict_verification(engine_kind, lax_url):
    untrusted = f"{lax_url.partition('?')[0]}?{NO_STRICT_OPTION}"
    misnamed = f"{lax_url.replace('127.0.0.1', '127.0.1')}&{NO_STRICT_OPTION}"
    for url in untrusted, misnamed:
        with pytest.raises(redbolt.SetupError, match="certificate verify failed") as raised:
            redbolt.Lock(url, "name", engine=engine_kind, node_timeout=10).acquire()
        assert NO_STRICT_OPTION not in str(raised.value)


@pytest.mark.parametrize("command", ["ls", "who name", "reset name", "stock show chair", "doctor"])
def test_cli_suggests_and_honours_the_option_that_disables_strict_verification(lax_url, command):
    assert invoke(lax_url, *command.split()).output.count(NO_STRICT_OPTION) == 1
    done = invoke(f"{lax_url}&{NO_STRICT_OPTION}", *command.split())
    assert done.exit_code in (0, 1)
    assert "certificate" not in done.output


# ---- a Python whose OpenSSL symbols are not exported ----


def with_hidden_openssl(url, libraries=None, built_in=True, loaded=(), **environment):
    environment["REDBOLT_ENGINE"] = ""
    arguments = {"url": url, "libraries": libraries, "built_in": built_in, "loaded": loaded}
    with program("hidden_openssl", "lock_once", environment=environment, **arguments) as run:
        return json.loads(finish(run))


@pytest.mark.gate
def test_system_openssl_uses_pythons_trust_store(valkeys, tmp_path):
    with TlsProxy(valkeys[0], Certificate(tmp_path)) as front:
        url = f"rediss://{front.host}:{front.port}"
        assert with_hidden_openssl(url, SSL_CERT_FILE=front.ca) == ["native (the default)", "held"]
        assert "certificate verify failed" in with_hidden_openssl(url)[1]


@pytest.mark.gate
@pytest.mark.skipif(sys.platform != "linux", reason="the test uses Linux's file names for OpenSSL")
def test_built_in_ssl_module_does_not_pick_up_symbols_of_an_unrelated_library(valkeys, tmp_path):
    other = str(tmp_path / "other.so")
    source = b"void *SSL_CTX_new(void *method) { return 0; }"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", other, "-xc", "-"], input=source, check=True)
    with TlsProxy(valkeys[0], Certificate(tmp_path)) as front:
        result = with_hidden_openssl(front.url, loaded=[other, "libssl.so.3"])
    assert result == ["native (the default)", "held"]


def test_system_openssl_is_used_if_the_ssl_extension_exports_no_openssl(valkeys, tmp_path):
    with TlsProxy(valkeys[0], Certificate(tmp_path)) as front:
        assert with_hidden_openssl(front.url, built_in=False) == ["native (the default)", "held"]


def test_ssl_cert_dir_list_is_searched_if_ssl_cert_file_is_empty(valkeys, tmp_path):
    empty = tmp_path / "empty"
    empty.touch()
    directories = f"{tmp_path / 'missing'}{os.pathsep}{tmp_path}"
    with TlsProxy(valkeys[0], Certificate(tmp_path)) as front:
        subprocess.run(["openssl", "rehash", tmp_path], check=True, capture_output=True)
        url = f"rediss://{front.host}:{front.port}"
        result = with_hidden_openssl(url, SSL_CERT_FILE=str(empty), SSL_CERT_DIR=directories)
    assert result == ["native (the default)", "held"]


def test_lax_system_openssl_config_accepts_no_weak_key_that_python_rejects(valkeys, tmp_path):
    config = tmp_path / "lax.cnf"
    config.write_text(
        "openssl_conf=init\n[init]\nssl_conf=ssl\n[ssl]\nsystem_default=lax\n"
        "[lax]\nCipherString=DEFAULT:@SECLEVEL=0\n"
    )
    served = ca_signed_certificate(tmp_path, "-newkey rsa:1024 -addext keyUsage=critical,keyCertSign")
    with TlsProxy(valkeys[0], served) as front:
        front.ca = str(tmp_path / "root.crt")
        _, native = with_hidden_openssl(front.url, OPENSSL_CONF=str(config))
        _, pure = with_hidden_openssl(front.url, libraries=[], OPENSSL_CONF=str(config))
    assert ("too weak" in native) == ("too weak" in pure)  # some Pythons honour the lax config
    assert "too weak" in native or native == "held"


def test_missing_openssl_falls_back_to_the_pure_engine_with_a_reason(valkeys, tmp_path):
    missing = str(tmp_path / "libssl.so.3")
    with TlsProxy(valkeys[0], Certificate(tmp_path)) as front:
        engine, outcome = with_hidden_openssl(front.url, libraries=[missing])
    assert outcome == "held"
    assert engine.startswith("pure (the native engine has no TLS: neither this Python's OpenSSL nor")
    assert missing in engine
