"""The short Redlock that opens how-it-works.md is correct, and the table below it names code that exists."""

import re
import threading
import time
from contextlib import ExitStack
from types import SimpleNamespace

import pytest
from redis import Redis

from tests.support.clients import SLACK, eventually, raw
from tests.support.docs import ROOT, block_with

PAGE = "docs/internals/how-it-works.md"
CODE = block_with(PAGE, "def acquire(")
KEY = "name"
TTL_MS = 600_000
LINK = re.compile(r"\[`(\w+)`\]\(\.\./\.\./([^)]+)\)")


@pytest.fixture
def redlock():
    """The names that the page defines, without its example of their use."""
    names = {}
    exec(CODE[: CODE.index("\nnodes = ")], names)
    return names


@pytest.fixture
def connect():
    with ExitStack() as clients:
        yield lambda node, timeout=5 * SLACK: clients.enter_context(
            Redis.from_url(node.url, socket_timeout=timeout, retry=None)
        )


@pytest.fixture
def clients(valkeys, connect):
    return [connect(node) for node in valkeys]


def values(nodes):
    return [raw(node, "GET", KEY) for node in nodes]


def test_the_key_has_the_token_and_a_ttl_until_the_release(redlock, clients, valkeys):
    token, _ = redlock["acquire"](clients, KEY, TTL_MS)
    assert values(valkeys) == [token.encode()] * 5
    assert all(0 < client.pttl(KEY) <= TTL_MS for client in clients)

    redlock["release"](clients, KEY, token)
    assert values(valkeys) == [None] * 5


def test_an_earlier_holder_cannot_release_the_next_holders_lock(redlock, clients, valkeys):
    earlier, _ = redlock["acquire"](clients, KEY, TTL_MS)
    redlock["release"](clients, KEY, earlier)
    token, _ = redlock["acquire"](clients, KEY, TTL_MS)

    redlock["release"](clients, KEY, earlier)
    assert values(valkeys) == [token.encode()] * 5


@pytest.mark.every_case
@pytest.mark.parametrize(("size", "taken", "is_granted"), [(5, 2, True), (5, 3, False), (4, 2, False)])
def test_only_a_majority_grants_the_lock(redlock, clients, valkeys, size, taken, is_granted):
    for client in clients[:taken]:
        client.set(KEY, "other")

    lease = redlock["acquire"](clients[:size], KEY, TTL_MS)
    assert (lease is not None) is is_granted
    token = lease[0].encode() if is_granted else None
    assert values(valkeys[:size]) == [b"other"] * taken + [token] * (size - taken)


@pytest.mark.every_case
@pytest.mark.parametrize(("elapsed", "is_granted"), [(593.997, True), (593.999, False)])
def test_validity_is_ttl_minus_drift_measured_from_before_the_first_write(
    redlock, clients, valkeys, elapsed, is_granted
):
    redlock["time"] = SimpleNamespace(monotonic=lambda: elapsed if clients[0].exists(KEY) else 0)

    lease = redlock["acquire"](clients, KEY, TTL_MS)
    if is_granted:
        assert lease[1] == pytest.approx(600 - 6 - 0.002, abs=1e-6)
    else:
        assert lease is None
        assert values(valkeys) == [None] * 5


@pytest.mark.every_case
@pytest.mark.parametrize(("stopped", "is_granted"), [(2, True), (3, False)])
def test_stopped_node_does_not_count_towards_the_quorum(
    redlock, clients, connect, valkeys, stopped, is_granted
):
    for index in range(stopped):
        valkeys[index].pause()
        clients[index] = connect(valkeys[index], 0.02)

    assert (redlock["acquire"](clients, KEY, TTL_MS) is not None) is is_granted


@pytest.mark.every_case
@pytest.mark.parametrize("dead", [0, 1])
@pytest.mark.heavy
def test_contending_threads_lose_no_update(redlock, clients, valkeys, background, dead):
    for node in valkeys[:dead]:
        node.kill()
    counter = clients[-1]
    start = threading.Barrier(4)

    def count(first):
        nodes = clients[first:] + clients[:first]  # different orders split the votes
        start.wait()
        for _ in range(5):
            token, _ = eventually(lambda: redlock["acquire"](nodes, KEY, TTL_MS), 60)
            seen = int(counter.get("count") or 0)
            time.sleep(0.005)  # gives a second holder the time to read the same number
            counter.set("count", seen + 1)
            redlock["release"](nodes, KEY, token)

    list(background.map(count, range(4)))
    assert counter.get("count") == b"20"


def table_of_steps():
    """The cells of each row: the step, the Python functions, the native functions and the test."""
    rows = re.findall(r"^\| (\d\. .*) \|$", (ROOT / PAGE).read_text(), re.MULTILINE)
    return [row.split(" | ") for row in rows]


def test_the_table_has_a_row_for_each_step_of_the_code():
    in_code = sorted(re.findall(r"# (\d)\. ", CODE))
    assert in_code
    assert [step[0] for step, *_ in table_of_steps()] == in_code


@pytest.mark.parametrize("row", table_of_steps(), ids=lambda row: row[0][0])
def test_each_function_in_the_table_is_defined_in_the_linked_file(row):
    for cell, folder in zip(row[1:], ("src/redbolt/", "_core/", "tests/"), strict=True):
        links = LINK.findall(cell)
        assert links or (folder, cell) == ("_core/", "uses Python's result")
        assert [name for name, _ in links] == re.findall(r"`(.*?)`", cell)
        for name, path in links:
            assert path.startswith(folder)
            definition = rf"^ *(def|cdef|cpdef) [\w ]*\b{name}\("
            assert re.search(definition, (ROOT / path).read_text(), re.MULTILINE), f"{path} has no {name}"
