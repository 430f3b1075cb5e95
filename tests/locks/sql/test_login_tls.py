"""Every TLS setting is honoured. The servers require TLS, so a successful login proves that it is used."""

import ssl
import traceback
from base64 import b64encode
from pathlib import Path
from urllib.parse import quote, urlencode

import pytest

from redbolt import SetupError
from redbolt.sql import Lock
from tests.locks.sql.helpers import engine_for, lock_once
from tests.support.tls_databases import CERTIFIED, UNCERTIFIED

pytestmark = pytest.mark.optional


@pytest.fixture
def server(request):
    """The server with TLS for the test's ``driver``."""
    is_mysql = "mysql" in request.getfixturevalue("driver")
    server = request.getfixturevalue("tls_mariadb" if is_mysql else "tls_postgresql")
    server.admin("DROP TABLE IF EXISTS redbolt_locks")
    return server


def with_uncertified_host(url):
    return url.replace(CERTIFIED, UNCERTIFIED)


def context_trusting(certificate, check_hostname=True):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(certificate.path)
    context.check_hostname = check_hostname
    return context


def is_refused(database):
    try:
        lock_once(database)
    except SetupError as error:
        assert "certificate" in str(error).lower()  # noqa: PT017
        return True
    return False


def strict_arguments(driver, certificate):
    if "psycopg" in driver:
        return {"sslmode": "verify-full", "sslrootcert": certificate.path}
    if driver == "mysqldb":
        return {"ssl_mode": "VERIFY_IDENTITY", "ssl": {"ca": certificate.path}}
    return {"ssl": context_trusting(certificate)}


@pytest.mark.gate
@pytest.mark.parametrize(
    "driver", ["psycopg", "psycopg2", "psycopg_async", "asyncpg", "pymysql", "aiomysql", "mysqldb"]
)
def test_lock_verifies_certificates_as_strictly_as_its_sqlalchemy_engine(server, driver):
    def engine(url, certificate):
        return engine_for(url, driver, connect_args=strict_arguments(driver, certificate))

    assert not is_refused(engine(server.url, server.certificate))
    assert is_refused(engine(server.url, server.foreign))
    assert is_refused(engine(with_uncertified_host(server.url), server.certificate))


@pytest.mark.parametrize("driver", ["asyncpg"])
def test_asyncpg_ssl_context_maps_to_the_equivalent_libpq_sslmode(server, driver):
    """Assert on the sslmode, since a rejected login would not prove that the lock verifies certificates.

    The SQLAlchemy engine logs in before the lock does, and would fail first.
    """

    def mode_for(url, **arguments):
        opened = Lock(engine_for(url, driver, connect_args=arguments), "a")._address.connector()
        with opened:
            return opened.info.get_parameters()["sslmode"]

    assert mode_for(f"{server.url}?ssl=require&prepared_statement_cache_size=0") == "require"
    assert (
        mode_for(with_uncertified_host(server.url), ssl=context_trusting(server.certificate, False))
        == "verify-ca"
    )
    assert mode_for(server.url, ssl=context_trusting(server.certificate)) == "verify-full"


@pytest.mark.parametrize("driver", ["asyncpg"])
def test_ssl_context_settings_that_libpq_cannot_use_raise_setup_error(server, driver, monkeypatch):
    limited = context_trusting(server.certificate)
    limited.maximum_version = ssl.TLSVersion.TLSv1_2
    limited.set_ciphers("ECDHE-ECDSA-AES256-GCM-SHA384")
    with pytest.raises(SetupError, match="ciphers"):
        lock_once(engine_for(server.url, driver, connect_args={"ssl": limited}))

    context = context_trusting(server.certificate)
    context.load_cert_chain(server.client.path, server.client.key)
    engine = engine_for(server.url_of("known:secret"), driver, connect_args={"ssl": context})
    with pytest.raises(SetupError, match="PGSSLCERT"):
        lock_once(engine)

    monkeypatch.setenv("PGSSLCERT", server.client.path)
    monkeypatch.setenv("PGSSLKEY", server.client.key)
    lock_once(engine)


@pytest.mark.parametrize("driver", ["psycopg"])
def test_postgresql_url_accepts_the_ssl_option_of_asyncpg(server, driver):
    options = f"?ssl=verify-full&sslrootcert={server.certificate.path}"

    assert not is_refused(server.url + options)
    assert is_refused(with_uncertified_host(server.url) + options)


@pytest.mark.parametrize("driver", ["pymysql"])
@pytest.mark.parametrize(
    ("options", "checks_host"),
    [
        ("ssl_ca={}", True),
        ("ssl_ca={}&ssl_check_hostname=false", False),
        ("ssl_ca={}&ssl_verify_cert=true", False),
        ("ssl_ca={}&ssl-mode=REQUIRED", False),
        ("ssl_ca={}&ssl_mode=VERIFY_IDENTITY&ssl_verify_identity=0", True),
        ("ssl_mode=VERIFY_CA", False),
        ("ssl_mode=VERIFY_IDENTITY", True),
        ("ssl_verify_identity=true", True),
        ("ssl=true", True),
    ],
)
def test_mysql_url_options_enable_certificate_verification(server, driver, options, checks_host, monkeypatch):
    def url_trusting(url, certificate):
        if "{}" not in options:
            monkeypatch.setenv("SSL_CERT_FILE", certificate.path)  # replaces the system's CA store
        return f"{url}?{options.format(certificate.path)}"

    assert is_refused(url_trusting(server.url, server.foreign))
    assert is_refused(url_trusting(with_uncertified_host(server.url), server.certificate)) == checks_host
    assert not is_refused(url_trusting(server.url, server.certificate))


@pytest.mark.parametrize("driver", ["pymysql"])
def test_mysql_uses_the_client_certificate_and_tls_version(server, driver):
    url = server.url_of("known:secret")
    with pytest.raises(SetupError, match="denied"):
        lock_once(url)
    with pytest.raises(SetupError, match="file"):
        lock_once(f"{url}?ssl_cert={server.home}/missing")

    url += f"?ssl_mode=REQUIRED&ssl_cert={server.client.path}&ssl_key={server.client.key}"
    lock_once(f"{url}&tls_version=TLSv1.2")
    connection = Lock(f"{url}&tls_version=TLSv1.2", "a")._address.connect()
    assert connection._driver_connection._sock.version() == "TLSv1.2"
    connection.close()


@pytest.mark.parametrize("driver", ["pymysql"])
def test_mysql_option_file_is_honoured(server, driver, tmp_path):
    (tmp_path / "my.cnf").write_text(f"[client]\npassword = 'secret'\n!include {tmp_path}/tls.cnf\n")
    (tmp_path / "tls.cnf").write_text(
        f"[client]\nssl-mode=VERIFY_IDENTITY\nssl-ca={server.certificate.path}\n"
    )
    url = f"{server.url_of('shop')}?read_default_file={tmp_path}/my.cnf"

    assert not is_refused(url)
    assert is_refused(with_uncertified_host(url))


@pytest.mark.parametrize("driver", ["mysqldb"])
def test_engine_with_an_opaque_creator_is_refused(server, driver):
    hidden = engine_for(server.url, driver)
    engine = engine_for(server.url, driver, creator=hidden.pool._creator.__call__)

    with pytest.raises(SetupError, match="give the lock a URL"):
        lock_once(engine)


def test_requiring_tls_fails_on_a_server_without_tls(database):
    if database.kind == "postgresql":
        strict = [
            engine_for(database.url, "psycopg_async", connect_args={"sslmode": "require"}),
            engine_for(f"{database.url}?ssl=require", "asyncpg"),
        ]
    else:
        offers_tls = database.admin("SHOW VARIABLES LIKE 'have_ssl'") != [("have_ssl", "DISABLED")]
        # MySQL 8 offers TLS by default. In that case, make the login fail on the untrusted certificate.
        strict = [f"{database.url}?ssl_mode={'VERIFY_CA' if offers_tls else 'REQUIRED'}"]

    for given in strict:
        with pytest.raises(SetupError, match=r"SSL|TLS"):
            lock_once(given)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("ssl_mode=STRICT", "one of"),
        ("ssl_verify_cert=maybe", "true or false"),
        ("ssl_disabled=true&ssl_mode=REQUIRED", "both"),
        ("ssl_key=client.key", "needs ssl_cert"),
        ("ssl_fips_mode=on", "no option"),
        ("charset=utf8#&ssl_mode=REQUIRED", "%23"),
    ],
)
def test_a_setting_of_mysql_that_cannot_be_honoured_is_refused(options, message):
    with pytest.raises(ValueError, match=message):
        Lock(f"mysql://db.invalid/shop?{options}", "a")


@pytest.mark.gate(whole=True)
@pytest.mark.parametrize("driver", ["psycopg", "pymysql"])
def test_unusable_tls_file_is_a_setup_error(server, driver, tmp_path):
    names = ("sslrootcert", "sslcert", "sslkey") if driver == "psycopg" else ("ssl_ca", "ssl_cert", "ssl_key")
    options = dict(zip(names, (server.certificate.path, server.client.path, server.client.key), strict=True))
    url = server.url_of("known:secret") + ("?sslmode=verify-ca&" if driver == "psycopg" else "?")
    lock_once(url + urlencode(options))

    (tmp_path / "empty").touch(0o600)
    for name in names:
        for path in (tmp_path / "empty", tmp_path / "missing", tmp_path, server.foreign.key):
            with pytest.raises(SetupError):
                Lock(url + urlencode(options | {name: path}), "name").acquire(blocking=False)


@pytest.mark.gate(whole=True)
@pytest.mark.parametrize("driver", ["pymysql"])
def test_error_does_not_show_a_key_that_is_given_in_place_of_its_path(server, driver):
    options = {"ssl_cert": server.client.path, "ssl_key": Path(server.client.key).read_text()}
    url = f"{server.url_of('known:secret')}?{urlencode(options)}"
    with pytest.raises(SetupError, match="TLS file") as caught:
        Lock(url, "name").acquire(blocking=False)
    assert "PRIVATE KEY" not in str(caught.value)


KEY_FORMS = {
    "as it is": lambda key: key,
    "on one line": lambda key: key.replace("\n", "\\n"),
    "in quotes": lambda key: f'"{key}"',
    "with a colon": lambda key: f"Bag Attributes: none\n{key}",
    "without its header": lambda key: "".join(key.splitlines()[1:-1]),
    "quoted, without its header": lambda key: '"' + "".join(key.splitlines()[1:-1]) + '"',
    "encoded again": lambda key: b64encode(key.encode()).decode(),
}


def login_error(server, option, value):
    """Return the traceback of a login with this TLS option."""
    options = {"sslmode": "verify-ca", "sslrootcert": server.certificate.path, "sslcert": server.client.path}
    query = urlencode(options | {option: value}, quote_via=quote)
    with pytest.raises(SetupError) as caught:
        lock_once(f"{server.url}?{query}")
    return "".join(traceback.format_exception(caught.value))


@pytest.mark.gate
@pytest.mark.parametrize("option", ["sslkey", "sslrootcert"])
def test_error_shows_the_path_of_a_tls_file_but_never_a_key(tls_postgresql, option, caplog):
    key = Path(tls_postgresql.client.key).read_text()
    for name, form in KEY_FORMS.items():
        shown = login_error(tls_postgresql, option, form(key)) + caplog.text
        assert "take the path of a file" in shown, name
        assert key.splitlines()[1] not in shown, name
        assert form(key)[40:80] not in shown, name

    for path in "/run/secrets/key", str(tls_postgresql.home / ("missing" * 9) / "client.pem"):
        assert path in login_error(tls_postgresql, option, path)
