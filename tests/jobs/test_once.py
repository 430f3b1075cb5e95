"""`redbolt.once`: a job that runs once in a period, on however many hosts it is started."""

from __future__ import annotations

import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from textwrap import dedent

import pytest

import redbolt
from redbolt import LockLost
from redbolt.local import LocalNode, LocalNodes
from tests.support.clients import SLACK, eventually, raw

MEMORY = "redbolt_once:{report}"


class Runs:
    """Counts the runs of a job. Time passes on the server when `later` is called."""

    def __init__(self, node: LocalNode) -> None:
        self.count = 0
        self._node = node

    def __call__(self, _: object) -> int:
        self.count += 1
        return self.count

    def memory(self) -> tuple[int, int]:
        """When the job may run again, and when it is due."""
        free, due = raw(self._node, "GET", MEMORY).split()
        return int(free), int(due)

    def later(self, seconds: float) -> None:
        """Let seconds pass: whatever is remembered is that much older."""
        free, due = (number - int(seconds * 1000) for number in self.memory())
        raw(self._node, "SET", MEMORY, f"{free} {due}", "KEEPTTL")


def test_one_run_in_a_period(job_of, engine_kind: str, node: LocalNode) -> None:
    runs = Runs(node)
    hosts = [job_of(redbolt.once(node.url, "report", "100s", engine=engine_kind), runs) for _ in range(3)]
    assert [host() for host in hosts] == [1, None, None]
    assert 0 < raw(node, "PTTL", MEMORY) <= 200_000
    runs.later(89)
    assert hosts[1]() is None
    runs.later(2)
    assert [host() for host in hosts] == [2, None, None]


def test_runs_that_come_early_or_late_do_not_move_the_others(
    job_of, engine_kind: str, valkey: LocalNode
) -> None:
    runs = Runs(valkey)
    job = job_of(redbolt.once(valkey.url, "report", 100, engine=engine_kind), runs)
    job()
    for later, due in (
        (91, 109),  # nine seconds early
        (109 + 50, 50),  # 50 seconds late
        (50 + 1000, 100),  # ten runs were left out: the next period begins now
        (100 + 95, 100),  # so late that the next run may come early at once: the period begins now, too
    ):
        runs.later(later)
        job()
        assert runs.memory()[1] / 1000 - time.time() == pytest.approx(due, abs=2 * SLACK)
        assert job() is None
    assert runs.count == 5


def test_a_late_first_run_does_not_skip_the_next_day(valkey: LocalNode) -> None:
    runs = Runs(valkey)
    job = redbolt.once(valkey.url, "report", "24h")(lambda: runs(None))
    job()
    runs.later(86_400 - 180)
    assert job() == 2


def test_a_late_run_is_not_repeated_soon_after(valkey: LocalNode) -> None:
    runs = Runs(valkey)
    job = redbolt.once(valkey.url, "report", "100h")(lambda: runs(None))
    job()
    for hours, result in ((175, 2), (32, None), (2, 3)):
        runs.later(hours * 3600)
        assert job() == result


def test_a_period_that_looks_like_months(valkey: LocalNode, caplog: pytest.LogCaptureFixture) -> None:
    for every in ("1m", "PT1M", "1H30M", "1M"):
        redbolt.once(valkey.url, "report", every)
        assert ("not months" in caplog.text) == (every == "1M")


def test_a_failure_frees_the_job(job_of, engine_kind: str, valkey: LocalNode) -> None:
    broken = job_of(redbolt.once(valkey.url, "report", "24h", engine=engine_kind), lambda _: 1 // 0)
    runs = Runs(valkey)
    with pytest.raises(ZeroDivisionError):
        broken()
    assert raw(valkey, "KEYS", "*") == []
    patient = job_of(
        redbolt.once(valkey.url, "report", "24h", at_least="5m", engine=engine_kind), lambda _: 1 // 0
    )
    with pytest.raises(ZeroDivisionError):
        patient()
    job = job_of(redbolt.once(valkey.url, "report", "24h", engine=engine_kind), runs)
    assert job() is None
    runs.later(301)
    assert job() == 1


def test_a_job_that_ends_the_program(job_of, engine_kind: str, valkey: LocalNode) -> None:
    """The exit code says whether it has succeeded."""
    for code, remembered in ((1, 0), ("no data", 0), (None, 1), (0, 1)):
        raw(valkey, "DEL", MEMORY)
        job = job_of(
            redbolt.once(valkey.url, "report", "24h", engine=engine_kind), lambda _, code=code: sys.exit(code)
        )
        with pytest.raises(SystemExit):
            job()
        assert raw(valkey, "EXISTS", "report", MEMORY) == remembered


def test_a_rest_that_is_longer_than_the_period(job_of, engine_kind: str, valkey: LocalNode) -> None:
    runs = Runs(valkey)
    job = job_of(redbolt.once(valkey.url, "report", "1m", at_least="5m", engine=engine_kind), runs)
    assert [job(), job()] == [1, None]
    runs.later(290)
    assert job() is None
    runs.later(11)
    assert [job(), job()] == [2, None]


def test_runs_do_not_overlap(job_of, engine_kind: str, valkey: LocalNode) -> None:
    begun, over = threading.Event(), threading.Event()

    def work(_):
        begun.set()
        assert over.wait(10 * SLACK)
        return "done"

    job = job_of(
        redbolt.once(valkey.url, "report", "0.1s", otherwise="runs elsewhere", engine=engine_kind), work
    )
    first = threading.Thread(target=job)
    first.start()
    assert begun.wait(10 * SLACK)
    time.sleep(0.2)  # longer than the period
    assert job() == "runs elsewhere"
    over.set()
    first.join(10 * SLACK)
    assert job() == "done"


def test_a_run_that_takes_too_long(job_of, engine_kind: str, valkey: LocalNode) -> None:
    """Others may run the job then, and the run that was too long gets an error."""
    other = job_of(redbolt.once(valkey.url, "report", "24h", engine=engine_kind), lambda _: "another run")

    def work(_):
        eventually(lambda: not raw(valkey, "EXISTS", "report"))
        threads = threading.Thread(target=lambda: seen.append(other()))
        threads.start()
        threads.join(10 * SLACK)

    seen: list[object] = []
    job = job_of(redbolt.once(valkey.url, "report", "24h", at_most=0.3 * SLACK, engine=engine_kind), work)
    with pytest.raises(LockLost):
        job()
    assert seen == ["another run"]


@pytest.mark.parametrize("ends_well", [True, False])
def test_a_run_that_takes_too_long_leaves_what_a_later_one_has_left(
    job_of, engine_kind: str, valkey: LocalNode, ends_well: bool
) -> None:
    memory = Runs(valkey).memory
    later = redbolt.once(valkey.url, "report", "24h", engine=engine_kind)(lambda: memory)
    found = []

    def work(_):
        eventually(lambda: not raw(valkey, "EXISTS", "report"))
        threads = threading.Thread(target=later)
        threads.start()
        threads.join(10 * SLACK)
        found.append(memory())
        assert ends_well

    once = redbolt.once(valkey.url, "report", "24h", at_least="5m", at_most=0.3 * SLACK, engine=engine_kind)
    with pytest.raises(LockLost if ends_well else AssertionError):
        job_of(once, work)()
    assert found == [memory()]


def test_the_clock_of_the_server_is_set_back(job_of, engine_kind: str, valkey: LocalNode) -> None:
    """What is remembered then lies further ahead than a period: the job runs all the same."""
    runs = Runs(valkey)
    job = job_of(redbolt.once(valkey.url, "report", "1h", engine=engine_kind), runs)
    job()
    runs.later(-3 * 3600)
    assert job() == 2
    assert job() is None


def test_the_clock_of_a_host_does_not_matter(
    job_of, engine_kind: str, valkey: LocalNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    runs = Runs(valkey)
    job = job_of(redbolt.once(valkey.url, "report", "1h", engine=engine_kind), runs)
    job()
    real = time.time
    monkeypatch.setattr(time, "time", lambda: real() + 86_400)
    assert job() is None


@pytest.mark.slow
def test_a_host_that_dies_half_way(engine_kind: str, valkey: LocalNode) -> None:
    """Its lock ends, and another host runs the job."""
    code = f"""
        import redbolt, time
        @redbolt.once({valkey.url!r}, "report", "24h", timeout={0.5 * SLACK}, renew=True,
                      engine={engine_kind!r})
        def report():
            print("begun", flush=True)
            time.sleep(60)
        report()
        """
    runs = Runs(valkey)
    job = redbolt.once(valkey.url, "report", "24h", engine=engine_kind)(lambda: runs(None))
    with subprocess.Popen([sys.executable, "-c", dedent(code)], stdout=subprocess.PIPE, text=True) as host:
        assert host.stdout.readline() == "begun\n"
        time.sleep(0.7 * SLACK)
        assert job() is None
        host.kill()
    assert eventually(job) == 1


def test_on_several_servers(job_of, engine_kind: str) -> None:
    """All of them remember the run, so a quorum still does when one fails."""
    with LocalNodes(3) as nodes:
        once = redbolt.once([node.url for node in nodes], "report", "24h", engine=engine_kind, node_timeout=2)
        runs = Runs(nodes[0])
        assert once(lambda: runs(None))() == 1
        eventually(lambda: all(raw(node, "EXISTS", MEMORY) for node in nodes), what="all remember it")
        nodes[0].kill()
        assert job_of(once, runs)() is None


def test_a_slow_server_remembers_a_run_that_ended_without_it(job_of, engine_kind: str) -> None:
    """It does not answer before the others have decided: not when the job begins, and not when it ends."""
    with LocalNodes(3) as nodes:
        nodes[2].pause()
        once = redbolt.once([node.url for node in nodes], "report", "24h", engine=engine_kind, node_timeout=2)
        runs = Runs(nodes[0])
        assert job_of(once, runs)() == 1
        nodes[2].resume()
        eventually(lambda: raw(nodes[2], "EXISTS", MEMORY), what="the slow one remembers it")


@pytest.mark.parametrize("fails", [False, True])
def test_a_server_that_was_down_remembers_a_run(job_of, engine_kind: str, fails: bool) -> None:
    """Also one that has failed, if the job is to rest all the same."""
    with LocalNodes(3) as nodes:
        nodes[2].kill()
        once = redbolt.once([node.url for node in nodes], "report", "24h", at_least="5m", engine=engine_kind)
        with pytest.raises(ZeroDivisionError) if fails else nullcontext():
            job_of(once, lambda _: 1 // (not fails))()
        nodes[2].start()
        eventually(lambda: raw(nodes[2], "EXISTS", MEMORY), what="it remembers the run")


@pytest.mark.slow
def test_hosts_that_begin_at_the_same_moment(
    job_of, engine_kind: str, valkeys: LocalNodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If each of them gets some of the servers, and nobody a quorum, they try again."""
    monkeypatch.setattr("redbolt._operations.once._BACKOFFS", (2 * SLACK, 2 * SLACK))
    for at, node in enumerate(valkeys):
        raw(node, "CONFIG", "RESETSTAT")
        raw(node, "SET", "report", f"host {at % 3}", "PX", 60_000)

    def give_up() -> None:
        for node in valkeys:
            eventually(lambda node=node: "cmdstat_eval" in raw(node, "INFO", "commandstats"))
            raw(node, "DEL", "report")

    others = threading.Thread(target=give_up)
    others.start()
    runs = Runs(valkeys[0])
    job = job_of(redbolt.once([node.url for node in valkeys], "report", "24h", engine=engine_kind), runs)
    assert job() == 1
    others.join()
    monkeypatch.setattr("redbolt._operations.once._BACKOFFS", (60 * SLACK,))
    begun = time.monotonic()
    assert job() is None  # at once, since a quorum remembers the run
    assert time.monotonic() - begun < 5 * SLACK


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.parametrize("schedule", [{"every": "24h"}, {"cron": "@yearly"}], ids=["every", "cron"])
def test_a_stall_of_the_servers_does_not_lose_the_run(job_of, engine_kind, caplog, schedule, count) -> None:
    with LocalNodes(count) as nodes, ThreadPoolExecutor(2) as hosts:
        urls = [node.url for node in nodes] if count > 1 else nodes[0].url
        job = job_of(redbolt.once(urls, "report", engine=engine_kind, node_timeout=1, **schedule), bool)
        for node in nodes:
            node.pause()
        calls = [hosts.submit(job) for _ in range(2)]
        eventually(lambda: caplog.text.count("job 'report' is waiting for its servers") == 2, 20 * SLACK)
        for node in nodes:
            node.resume()
        assert {call.result() for call in calls} == {True, None}


@pytest.mark.slow
def test_a_token_that_is_left_from_an_outage_does_not_lose_the_run(job_of, valkey, monkeypatch) -> None:
    """The attempt of another host arrives when the server answers again, and its undo a little later."""
    real = redbolt._operations.once._random_backoff
    commands = iter([("SET", "report", "unanswered"), ("DEL", "report")])

    def pause(longest):
        valkey.resume()
        raw(valkey, *next(commands, ("PING",)))
        return real(longest)

    monkeypatch.setattr("redbolt._operations.once._random_backoff", pause)
    job = job_of(redbolt.once(valkey.url, "report", cron="@yearly"), bool)
    valkey.pause()
    assert job()


def test_the_wait_for_a_server_ends(job_of, engine_kind: str) -> None:
    with LocalNodes() as nodes:
        job = job_of(redbolt.once(nodes[0].url, "report", "24h", at_most=0.2, engine=engine_kind), bool)
        nodes[0].kill()
        with pytest.raises(redbolt.NodesUnavailable):
            job()


def test_what_cannot_work(valkey: LocalNode) -> None:
    for every in ("every day", 0, "0s"):
        with pytest.raises(ValueError, match="every must be"):
            redbolt.once(valkey.url, "report", every)
    with pytest.raises(ValueError, match=r"has \{day\}"):
        redbolt.once(valkey.url, "report:{day}", "24h")(lambda date: None)
