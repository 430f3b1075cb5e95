"""The screen of ``make bench``."""

import json

from tests.long.benchmark.helpers import bench
from tests.support.clients import raw
from tests.support.ports import free_port

SHORT = "overview --seconds 0.4"


def test_it_fits_on_one_screen():
    lines = bench(SHORT).stdout.splitlines()

    assert 25 < len(lines) <= 45
    assert max(map(len, lines)) <= 100
    assert all(place in "".join(lines) for place in ("on loopback", "0.5 ms away"))


def test_it_leaves_the_server_of_a_user_as_it_was(valkey):
    raw(valkey, "SET", "theirs", "1")

    sections = json.loads(bench(f"{SHORT} --nodes {valkey.url} --json -").stdout)["sections"]

    assert [bool(section["rows"]) for section in sections] == [True, False, True, True]
    assert raw(valkey, "KEYS", "*") == [b"theirs"]


def test_a_server_that_cannot_be_reached_is_one_line():
    url = f"redis://127.0.0.1:{free_port()}"

    [line] = bench(f"--quick --nodes {url}", status=1).stderr.splitlines()

    assert url in line
