"""No option of a URL or `Node` is silently ignored: it takes effect, raises an error or logs a warning."""

import ssl

import pytest

from redbolt import Node
from redbolt._base.log import warn_once

STRICT, PARTIAL = ssl.VERIFY_X509_STRICT, ssl.VERIFY_X509_PARTIAL_CHAIN


@pytest.fixture(autouse=True)
def _forget_warnings():
    warn_once.cache_clear()


@pytest.mark.parametrize("start", ["rediss://a", "clusters://a,b", "sentinels://a,b/name"])
@pytest.mark.parametrize(
    ("text", "flags"),
    [
        ("VERIFY_X509_STRICT", (STRICT,)),
        ("[ssl.VERIFY_X509_STRICT]", (STRICT,)),
        ("%5B%27VerifyFlags.VERIFY_X509_STRICT%27%5D", (STRICT,)),
        ("x509_strict", (STRICT,)),
        ("32", (STRICT,)),
        ("VERIFY_X509_STRICT,+VERIFY_X509_PARTIAL_CHAIN", (STRICT, PARTIAL)),
        ("VERIFY_X509_STRICT|VERIFY_X509_PARTIAL_CHAIN", (STRICT, PARTIAL)),
        ("VERIFY_X509_STRICT&ssl_exclude_verify_flags=VERIFY_X509_PARTIAL_CHAIN", (STRICT, PARTIAL)),
    ],
)
def test_all_spellings_of_verify_flags_are_parsed(start, text, flags, caplog):
    url = f"{start}?ssl_exclude_verify_flags={text}"
    node = Node.from_url(url)
    assert node.dialer.make().ssl_exclude_verify_flags == flags
    assert node.dialer.tls is not None
    assert node == Node.from_url(url)  # nodes must be equal to share connections
    assert not caplog.records


@pytest.mark.parametrize("text", ["true", "VERIFY_X509_STRCT", "__doc__"])
def test_an_unknown_verify_flag_is_refused(text):
    with pytest.raises(ValueError, match=r"ssl_exclude_verify_flags.*such as VERIFY_X509_STRICT"):
        Node.from_url(f"rediss://a?ssl_exclude_verify_flags={text}")


def test_crl_verify_flag_requires_the_pure_engine():
    assert Node.from_url("rediss://a?ssl_include_verify_flags=VERIFY_CRL_CHECK_LEAF").dialer.tls is None


@pytest.mark.parametrize("start", ["redis://a", "rediss://a", "cluster://a", "sentinels://a/name"])
@pytest.mark.parametrize("option", ["ssl_verify=false", "prefix=shop", "node_timeout=1", "database=3"])
def test_an_unknown_option_is_refused(start, option):
    with pytest.raises(ValueError, match=r"options that (a lock does|its sentinels do) not support"):
        Node.from_url(f"{start}?{option}")


@pytest.mark.parametrize(
    ("url", "name", "used"),
    [
        ("redis://a/1?db=2", "db", 2),
        ("redis://a?db=1&db=2", "db", 1),
        ("cluster://a?db=1&db=2", "db", 2),
        ("sentinel://a/name/1?db=2", "db", 2),
        ("redis://a:1?port=2", "port", 1),
        ("rediss://a?host=b", "host", "a"),
        ("redis://:hers@a?password=theirs", "password", "hers"),
    ],
)
def test_setting_given_twice_in_a_url_logs_a_warning(url, name, used, caplog):
    assert getattr(Node.from_url(url), name) == used
    [message] = caplog.messages
    assert f"gives {name} twice" in message
    assert "theirs" not in message


def test_host_given_with_a_unix_socket_is_ignored_with_a_warning(caplog):
    assert Node(host="a", path="/run/locks").address == "unix:/run/locks"
    assert "ignores its host and port" in caplog.text


@pytest.mark.parametrize(
    "url",
    ["redis://a/2?db=2", "redis://a/?db=2", "redis://:a%2Bb@a?password=a%2Bb", "unix:///run/locks?db=2"],
)
def test_a_url_without_a_conflict_logs_nothing(url, caplog):
    Node.from_url(url)
    assert not caplog.records


@pytest.mark.parametrize("start", ["redis://a", "rediss://a", "cluster://a,b", "sentinel://a,b/name"])
def test_the_ssl_option_is_refused_with_the_schemes_for_tls(start):
    with pytest.raises(ValueError, match="for TLS, begin the URL with rediss://, sentinels://"):
        Node.from_url(f"{start}?ssl=true")


@pytest.mark.parametrize("url", [None, b"redis://a"])
def test_a_url_that_is_not_text_is_refused(url):
    with pytest.raises(TypeError, match=f"url must be a str, not {type(url).__name__}"):
        Node.from_url(url)
