"""Whitespace around a ZooKeeper URL, as from a settings file, never selects other locks in silence."""

import pytest

import redbolt
import redbolt.asyncio
from redbolt._locks.zookeeper.address import read_address

URL = "zk://127.0.0.1:1"  # these tests never connect


@pytest.mark.parametrize("connect", [redbolt.connect, redbolt.asyncio.connect])
def test_line_ends_and_leading_spaces_are_stripped(connect, caplog):
    for url in URL, f"{URL}/shop", "zookeepers://ann:secret@127.0.0.1:1/shop?sasl=DIGEST-MD5":
        expected = connect(url).lock("job")
        for text in f"{url}\n", f"{url}\r\n", f"{url}\t", f"{url}\n  ", f" {url}", f"\n\t{url}\n":
            lock = connect(text).lock("job")
            assert (type(lock), lock._folder) == (type(expected), expected._folder)
            assert read_address(text) == read_address(url)
    assert caplog.messages == []


@pytest.mark.parametrize(
    ("ending", "chroot"),
    [("/shop ", "/shop "), ("/shop \n", "/shop "), ("/shop\xa0", "/shop\xa0"), ("/ ", "/ "), ("/a ?", "/a ")],
)
def test_final_space_stays_in_the_path_and_warns_once(ending, chroot, caplog):
    assert read_address(URL + ending).chroot == read_address(URL + ending).chroot == chroot
    (message,) = caplog.messages
    assert "ends in a space" in message


def test_other_spaces_do_not_warn(caplog):
    assert read_address(f"{URL} ") == read_address(URL)
    assert read_address(f"{URL}/my shop%20").chroot == "/my shop "
    assert ("ca", "/ca.pem") in read_address("zks://127.0.0.1:1?ca=/ca.pem ").settings
    assert ("keyfile_password", "a ") in read_address("zks://127.0.0.1:1?keyfile_password=a ").settings
    assert caplog.messages == []


def test_path_after_each_host_stays_and_warns_once(caplog):
    url = "zk://one/shop,two/shop"
    assert read_address(url).chroot == read_address(url).chroot == "/shop,two/shop"
    (message,) = caplog.messages
    assert "has a comma" in message


@pytest.mark.parametrize(
    "url", ["zk://one,two/shop", "zk://one/a%2Cb", "zk://ann:a,b@one/shop", "zks://one/shop?ca=/a,b.pem"]
)
def test_other_commas_do_not_warn(url, caplog):
    read_address(url)
    assert caplog.messages == []
