"""The C baseline of the benchmark."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import redis

import redbolt
from bench.baselines.baseline import Baseline, ReentrantBaseline, build
from redbolt.local import LocalNodes
from tests.support.bench_workers import needs_cc

KEY = "bench:test"


@pytest.fixture(scope="module")
def nodes() -> Iterator[LocalNodes]:
    with LocalNodes(3) as nodes:
        yield nodes


@pytest.fixture
def baseline(nodes: LocalNodes) -> Iterator[Baseline]:
    baseline = Baseline([node.url for node in nodes], KEY)
    yield baseline
    baseline.close()
    for node in nodes:
        with redis.Redis.from_url(node.url) as client:
            client.delete(KEY)


@needs_cc
def test_the_baseline_compiles_without_a_warning_and_once(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    library = build(tmp_path)
    made = library.stat().st_mtime_ns
    assert build(tmp_path) == library
    assert library.stat().st_mtime_ns == made
    assert [*tmp_path.iterdir()] == [library]
    assert capfd.readouterr() == ("", "")


@needs_cc
@pytest.mark.parametrize("address", ["url", "unix_url"])
@pytest.mark.parametrize("count", [1, 3])
def test_the_baseline_sets_and_deletes_a_fresh_token_per_cycle(
    nodes: LocalNodes, address: str, count: int
) -> None:
    urls = [getattr(node, address) for node in nodes][:count]
    baseline = Baseline(urls, KEY)
    try:
        with redis.Redis.from_url(urls[0]) as client, client.monitor() as monitor:
            done = baseline.run(60, 20)
            seen = [monitor.next_command()["command"].split() for _ in range(40)]
        assert len(done.took_ns) == 20
        assert min(done.took_ns) > 0
        tokens = {words[2] for words in seen if words[0] == "SET"}
        assert len(tokens) == 20
        assert all(re.fullmatch("[0-9a-f]{32}", token) for token in tokens)
        assert {tuple(words[3:]) for words in seen if words[0] == "SET"} == {("NX", "PX", "10000")}
        assert [words[0] for words in seen] == ["SET", baseline.released_by] * 20
        assert [words[-1] for words in seen[1::2]] == [words[2] for words in seen[::2]]
    finally:
        baseline.close()


@needs_cc
def test_the_reentrant_baseline_sends_what_redbolt_sends(nodes: LocalNodes) -> None:
    url = nodes[0].url
    lock = redbolt.ReentrantLock(url, KEY, timeout=10, engine="pure")
    baseline = ReentrantBaseline([url], KEY)

    def ours() -> None:
        for _ in range(2):
            lock.acquire()
            lock.release()

    def sent(work: Callable[[], object]) -> list[str]:
        """Return the commands, also those of scripts, without the numbers that change in each cycle."""
        with redis.Redis.from_url(url) as client, redis.Redis.from_url(url) as other:
            other.ping()
            with client.monitor() as monitor:
                work()
                other.ping()
                seen = [*iter(lambda: monitor.next_command()["command"], "PING")]
        return [
            re.sub(r"(?<=\}:)\w+|\b[0-9a-f-]{32,36}(@[\w.-]+/\d+)?(:\d+)?\b", "N", words) for words in seen
        ]

    try:
        ours()
        theirs = sent(lambda: baseline.run(60, 2))
        assert [words.split()[0] for words in theirs if words[0].isupper()] == [
            "DEL",
            "EVALSHA",
            "EVALSHA",
        ] * 2
        assert {*theirs} == {*sent(ours)}
    finally:
        baseline.close()


@needs_cc
def test_the_baseline_goes_on_while_a_node_is_stopped_and_reads_its_late_replies(
    nodes: LocalNodes, baseline: Baseline
) -> None:
    assert len(baseline.run(60, 50).took_ns) == 50
    nodes[1].pause()
    try:
        assert len(baseline.run(60, 500).took_ns) == 500
    finally:
        nodes[1].resume()
    assert len(baseline.run(60, 500).took_ns) == 500


@needs_cc
def test_the_baseline_stops_at_a_reply_that_is_not_the_expected_one(
    nodes: LocalNodes, baseline: Baseline
) -> None:
    baseline.run(60, 5)
    for node in nodes:
        with redis.Redis.from_url(node.url) as client:
            client.set(KEY, "somebody else's")
    with pytest.raises(RuntimeError, match=r"node \d: unexpected reply \$-1"):
        baseline.run(60, 5)
