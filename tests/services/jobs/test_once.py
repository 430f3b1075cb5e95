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
from tests.support import forked
from tests.support.clients import SLACK, eventually, raw

RECORD_KEY = "redbolt_once:{report}"


class RunCounter:
    """Counts the runs of a job. `advance` simulates the passing of time on the server."""

    def __init__(self, node: LocalNode) -> None:
        self.count = 0
        self._node = node

    def __call__(self, _: object) -> int:
        self.count += 1
        return self.count

    def read_record(self) -> tuple[int, int]:
        """Return when the job may run again, and when it is due."""
        free, due = raw(self._node, "GET", RECORD_KEY).split()
        return int(free), int(due)

    def advance(self, seconds: float) -> None:
        """Simulate elapsed time by moving the record's timestamps back."""
        free, due = (number - int(seconds * 1000) for number in self.read_record())
        raw(self._node, "SET", RECORD_KEY, f"{free} {due}", "KEEPTTL")


def test_job_runs_once_per_period_across_hosts(decorate_job, engine_kind: str, node: LocalNode) -> None:
    runs = RunCounter(node)
    hosts = [
        decorate_job(redbolt.once(node.url, "report", "100s", engine=engine_kind), runs) for _ in range(3)
    ]
    assert [host() for host in hosts] == [1, None, None]
    assert 0 < raw(node, "PTTL", RECORD_KEY) <= 200_000
    runs.advance(89)
    assert hosts[1]() is None
    runs.advance(2)
    assert [host() for host in hosts] == [2, None, None]


def test_early_or_late_runs_do_not_shift_the_schedule(
    decorate_job, engine_kind: str, valkey: LocalNode
) -> None:
    runs = RunCounter(valkey)
    job = decorate_job(redbolt.once(valkey.url, "report", 100, engine=engine_kind), runs)
    job()
    for elapsed, due in (
        (91, 109),  # nine seconds early
        (109 + 50, 50),  # 50 seconds late
        (50 + 1000, 100),  # ten runs were left out: the next period begins now
        (100 + 95, 100),  # so late that the next run would be allowed immediately: the period restarts
    ):
        runs.advance(elapsed)
        job()
        assert runs.read_record()[1] / 1000 - time.time() == pytest.approx(due, abs=2 * SLACK)
        assert job() is None
    assert runs.count == 5


def test_a_late_first_run_does_not_skip_the_next_day(valkey: LocalNode) -> None:
    runs = RunCounter(valkey)
    job = redbolt.once(valkey.url, "report", "24h")(lambda: runs(None))
    job()
    runs.advance(86_400 - 180)
    assert job() == 2


def test_a_late_run_is_not_repeated_soon_after(valkey: LocalNode) -> None:
    runs = RunCounter(valkey)
    job = redbolt.once(valkey.url, "report", "100h")(lambda: runs(None))
    job()
    for hours, result in ((175, 2), (32, None), (2, 3)):
        runs.advance(hours * 3600)
        assert job() == result


def test_period_that_looks_like_months_logs_a_warning(
    valkey: LocalNode, caplog: pytest.LogCaptureFixture
) -> None:
    for every in ("1m", "PT1M", "1H30M", "1M"):
        redbolt.once(valkey.url, "report", every)
        assert ("not months" in caplog.text) == (every == "1M")


def test_failed_job_can_run_again_unless_at_least_is_set(
    decorate_job, engine_kind: str, valkey: LocalNode
) -> None:
    broken = decorate_job(redbolt.once(valkey.url, "report", "24h", engine=engine_kind), lambda _: 1 // 0)
    runs = RunCounter(valkey)
    with pytest.raises(ZeroDivisionError):
        broken()
    assert raw(valkey, "KEYS", "*") == []
    rate_limited = decorate_job(
        redbolt.once(valkey.url, "report", "24h", at_least="5m", engine=engine_kind), lambda _: 1 // 0
    )
    with pytest.raises(ZeroDivisionError):
        rate_limited()
    job = decorate_job(redbolt.once(valkey.url, "report", "24h", engine=engine_kind), runs)
    assert job() is None
    runs.advance(301)
    assert job() == 1


def test_job_that_calls_sys_exit_is_recorded_only_on_success(
    decorate_job, engine_kind: str, valkey: LocalNode
) -> None:
    """The exit code says whether the job succeeded."""
    for code, recorded in ((1, 0), ("no data", 0), (None, 1), (0, 1)):
        raw(valkey, "DEL", RECORD_KEY)
        job = decorate_job(
            redbolt.once(valkey.url, "report", "24h", engine=engine_kind), lambda _, code=code: sys.exit(code)
        )
        with pytest.raises(SystemExit):
            job()
        assert raw(valkey, "EXISTS", "report", RECORD_KEY) == recorded


def test_at_least_longer_than_the_period_delays_the_next_run(
    decorate_job, engine_kind: str, valkey: LocalNode
) -> None:
    runs = RunCounter(valkey)
    job = decorate_job(redbolt.once(valkey.url, "report", "1m", at_least="5m", engine=engine_kind), runs)
    assert [job(), job()] == [1, None]
    runs.advance(290)
    assert job() is None
    runs.advance(11)
    assert [job(), job()] == [2, None]


def test_runs_do_not_overlap(decorate_job, engine_kind: str, valkey: LocalNode) -> None:
    begun, over = threading.Event(), threading.Event()

    def work(_):
        begun.set()
        assert over.wait(10 * SLACK)
        return "done"

    job = decorate_job(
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


def test_run_that_exceeds_at_most_raises_lock_lost(decorate_job, engine_kind: str, valkey: LocalNode) -> None:
    """Another host may run the job as soon as ``at_most`` has elapsed."""
    other = decorate_job(
        redbolt.once(valkey.url, "report", "24h", engine=engine_kind), lambda _: "another run"
    )

    def work(_):
        eventually(lambda: not raw(valkey, "EXISTS", "report"))
        threads = threading.Thread(target=lambda: seen.append(other()))
        threads.start()
        threads.join(10 * SLACK)

    seen: list[object] = []
    job = decorate_job(
        redbolt.once(valkey.url, "report", "24h", at_most=0.3 * SLACK, engine=engine_kind), work
    )
    with pytest.raises(LockLost):
        job()
    assert seen == ["another run"]


@pytest.mark.parametrize("succeeds", [True, False])
def test_expired_run_does_not_overwrite_the_record_of_a_later_run(
    decorate_job, engine_kind: str, valkey: LocalNode, succeeds: bool
) -> None:
    read_record = RunCounter(valkey).read_record
    later = redbolt.once(valkey.url, "report", "24h", engine=engine_kind)(lambda: read_record)
    found = []

    def work(_):
        eventually(lambda: not raw(valkey, "EXISTS", "report"))
        threads = threading.Thread(target=later)
        threads.start()
        threads.join(10 * SLACK)
        found.append(read_record())
        assert succeeds

    once = redbolt.once(valkey.url, "report", "24h", at_least="5m", at_most=0.3 * SLACK, engine=engine_kind)
    with pytest.raises(LockLost if succeeds else AssertionError):
        decorate_job(once, work)()
    assert found == [read_record()]


def test_job_runs_if_the_server_clock_is_set_back(decorate_job, engine_kind: str, valkey: LocalNode) -> None:
    """The record is then more than one period in the future, and is ignored."""
    runs = RunCounter(valkey)
    job = decorate_job(redbolt.once(valkey.url, "report", "1h", engine=engine_kind), runs)
    job()
    runs.advance(-3 * 3600)
    assert job() == 2
    assert job() is None


def test_job_does_not_run_again_if_the_client_clock_jumps_ahead(
    decorate_job, engine_kind: str, valkey: LocalNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    runs = RunCounter(valkey)
    job = decorate_job(redbolt.once(valkey.url, "report", "1h", engine=engine_kind), runs)
    job()
    real = time.time
    monkeypatch.setattr(time, "time", lambda: real() + 86_400)
    assert job() is None


@pytest.mark.slow
def test_another_host_runs_the_job_if_the_first_is_killed(engine_kind: str, valkey: LocalNode) -> None:
    """The killed host's lock has to expire first."""
    code = f"""
        import redbolt, time
        @redbolt.once({valkey.url!r}, "report", "24h", timeout={0.5 * SLACK}, renew=True,
                      engine={engine_kind!r})
        def report():
            print("begun", flush=True)
            time.sleep(60)
        report()
        """
    runs = RunCounter(valkey)
    job = redbolt.once(valkey.url, "report", "24h", engine=engine_kind)(lambda: runs(None))
    with forked.Popen([sys.executable, "-c", dedent(code)], stdout=subprocess.PIPE, text=True) as host:
        assert host.stdout.readline() == "begun\n"
        time.sleep(0.7 * SLACK)
        assert job() is None
        host.kill()
    assert eventually(job) == 1


def test_job_record_survives_the_failure_of_one_server(decorate_job, engine_kind: str) -> None:
    """All servers record the run, so a quorum still has the record when one fails."""
    with LocalNodes(3) as nodes:
        once = redbolt.once([node.url for node in nodes], "report", "24h", engine=engine_kind, node_timeout=2)
        runs = RunCounter(nodes[0])
        assert once(lambda: runs(None))() == 1
        eventually(
            lambda: all(raw(node, "EXISTS", RECORD_KEY) for node in nodes),
            what="all servers have the run's record",
        )
        nodes[0].kill()
        assert decorate_job(once, runs)() is None


def test_stalled_server_records_the_run_when_it_resumes(decorate_job, engine_kind: str) -> None:
    """The other servers decide both the acquire and the release before the stalled server replies."""
    with LocalNodes(3) as nodes:
        nodes[2].pause()
        once = redbolt.once([node.url for node in nodes], "report", "24h", engine=engine_kind, node_timeout=2)
        runs = RunCounter(nodes[0])
        assert decorate_job(once, runs)() == 1
        nodes[2].resume()
        eventually(lambda: raw(nodes[2], "EXISTS", RECORD_KEY), what="the slow server has the run's record")


@pytest.mark.parametrize("fails", [False, True])
def test_server_that_was_down_records_the_run_after_its_restart(
    decorate_job, engine_kind: str, fails: bool
) -> None:
    """A failed run is recorded too, because of ``at_least``."""
    with LocalNodes(3) as nodes:
        nodes[2].kill()
        once = redbolt.once([node.url for node in nodes], "report", "24h", at_least="5m", engine=engine_kind)
        with pytest.raises(ZeroDivisionError) if fails else nullcontext():
            decorate_job(once, lambda _: 1 // (not fails))()
        nodes[2].start()
        eventually(
            lambda: raw(nodes[2], "EXISTS", RECORD_KEY), what="the restarted server has the run's record"
        )


@pytest.mark.slow
def test_job_retries_after_a_split_vote(
    decorate_job, engine_kind: str, valkeys: LocalNodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If each host gets some of the servers, and no host gets a quorum, they retry."""
    monkeypatch.setattr("redbolt._locks.redis.operations.once._BACKOFFS", (2 * SLACK, 2 * SLACK))
    for index, node in enumerate(valkeys):
        raw(node, "CONFIG", "RESETSTAT")
        raw(node, "SET", "report", f"host {index % 3}", "PX", 60_000)

    def undo_other_attempts() -> None:
        for node in valkeys:
            eventually(lambda node=node: "cmdstat_eval" in raw(node, "INFO", "commandstats"))
            raw(node, "DEL", "report")

    others = threading.Thread(target=undo_other_attempts)
    others.start()
    runs = RunCounter(valkeys[0])
    job = decorate_job(
        redbolt.once([node.url for node in valkeys], "report", "24h", engine=engine_kind), runs
    )
    assert job() == 1
    others.join()
    monkeypatch.setattr("redbolt._locks.redis.operations.once._BACKOFFS", (60 * SLACK,))
    begun = time.monotonic()
    assert job() is None  # returns immediately, since a quorum has recorded the run
    assert time.monotonic() - begun < 5 * SLACK


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.parametrize("schedule", [{"every": "24h"}, {"cron": "@yearly"}], ids=["every", "cron"])
def test_job_waits_for_stalled_servers_and_runs_once(
    decorate_job, engine_kind, caplog, schedule, count
) -> None:
    with LocalNodes(count) as nodes, ThreadPoolExecutor(2) as hosts:
        urls = [node.url for node in nodes] if count > 1 else nodes[0].url
        job = decorate_job(redbolt.once(urls, "report", engine=engine_kind, node_timeout=1, **schedule), bool)
        for node in nodes:
            node.pause()
        calls = [hosts.submit(job) for _ in range(2)]
        eventually(lambda: caplog.text.count("job 'report' is waiting for its servers") == 2, 20 * SLACK)
        for node in nodes:
            node.resume()
        assert {call.result() for call in calls} == {True, None}


@pytest.mark.slow
def test_job_runs_despite_a_stale_token_from_an_outage(decorate_job, valkey, monkeypatch) -> None:
    """When the server recovers, another host's timed-out attempt sets the key, and its undo deletes it a
    little later.
    """
    real = redbolt._locks.redis.operations.once._random_backoff
    commands = iter([("SET", "report", "unanswered"), ("DEL", "report")])

    def pause(longest):
        valkey.resume()
        raw(valkey, *next(commands, ("PING",)))
        return real(longest)

    monkeypatch.setattr("redbolt._locks.redis.operations.once._random_backoff", pause)
    job = decorate_job(redbolt.once(valkey.url, "report", cron="@yearly", tz="UTC"), bool)
    valkey.pause()
    assert job()


def test_job_raises_if_the_server_stays_unreachable(decorate_job, engine_kind: str) -> None:
    with LocalNodes() as nodes:
        job = decorate_job(redbolt.once(nodes[0].url, "report", "24h", at_most=0.2, engine=engine_kind), bool)
        nodes[0].kill()
        with pytest.raises(redbolt.NodesUnavailable):
            job()


def test_once_rejects_an_invalid_period_or_name(valkey: LocalNode) -> None:
    for every in ("every day", 0, "0s"):
        with pytest.raises(ValueError, match="every must be"):
            redbolt.once(valkey.url, "report", every)
    with pytest.raises(ValueError, match=r"has \{day\}"):
        redbolt.once(valkey.url, "report:{day}", "24h")(lambda date: None)
