"""The stock benchmark: its processes, and short runs with real nodes."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path

import pytest
import redis

from bench.stock import command as stock
from bench.stock.command import first_last, main
from bench.stock.run import Account, Entry, Missing, Place, Worker, run
from bench.stock.worker import Job
from redbolt import Node
from redbolt.local import LocalNode, LocalNodes
from tests.benchmark.stock.helpers import SELLER, program
from tests.support.clients import SLACK, eventually, raw
from tests.support.ports import free_port

# ---- the processes ----


@pytest.fixture
def job(node: LocalNode) -> Job:
    with redis.Redis.from_url(node.url) as client:
        client.set("bench:test:stock", 5)
    return Job("none", {}, [node.url], "bench:test", "bench:test:stock", 2, 100, 60 * SLACK)


def soon(seconds: float = 30) -> float:
    return time.monotonic() + seconds * SLACK


@pytest.mark.parametrize("engine", ["native", "pure"])
def test_a_lock_sells_every_piece_once(place: Place, engine: str) -> None:
    done = run(Entry("redbolt", "redbolt", (("engine", engine),)), place, f"bench:{engine}")
    assert (done.sold, done.taken, done.oversold, done.unreleased) == (40, 40, 0, 0)
    assert (len(done.sales), done.processes, len(done.waits)) == (4, [2, 2], 40)
    assert min(map(min, filter(None, done.sales))) > done.start_ns


def test_with_even_shares_no_contender_sells_more_than_its_share(node: LocalNode) -> None:
    place = Place([node.url], contenders=3, processes=1, work=20, seconds=60 * SLACK, even=True)
    done = run(Entry("redbolt", "redbolt"), place, "bench:even")
    assert sorted(done.counts) == [6, 7, 7]
    assert done.oversold == 0


def test_one_alone_does_all_the_work(place: Place) -> None:
    done = run(Entry("redbolt", "redbolt", alone=True), place, "bench:alone")
    assert (done.counts, done.processes) == ([40], [1])


def test_an_external_program_can_implement_the_worker_protocol(place: Place) -> None:
    entry = Entry("other", "any", command=program(SELLER, "[[5, 6], [7]]"))
    done = run(entry, place, "bench:other")
    assert [[ns - done.start_ns for ns in times] for times in done.sales] == [[5, 6], [7], [5, 6], [7]]
    assert (done.taken, done.oversold, done.gave_up, done.unreleased) == (0, 6, 6, 4)


COUNTING = """
import types, bench.stock.worker as worker
queue = types.SimpleNamespace(tries=3, grants=2)
def library(urls, options):
    def lock(key):
        made = worker.LIBRARIES["none"](urls, options).lock(key)
        made._queue = queue
        return made
    return worker.Library(lock, notes={"beware"})
worker.LIBRARIES["counting"] = library
worker.main()
"""


def test_tries_grants_and_notes_are_those_of_all_processes(place: Place) -> None:
    done = run(Entry("counting", "counting", command=program(COUNTING)), place, "bench:counting")
    assert (done.tries, done.grants, done.notes) == (6, 4, ("beware",))


def test_a_library_that_is_not_there_is_missing(place: Place) -> None:
    code = """print('{"missing": "no such module"}', flush=True); input()"""
    with pytest.raises(Missing, match="no such module"):
        run(Entry("other", "any", command=program(code)), place, "bench:missing")


def test_the_error_of_a_process_that_exits_early_is_reported(place: Place) -> None:
    entry = Entry("other", "any", command=program("import sys; input(); sys.exit('no luck today')"))
    with pytest.raises(RuntimeError, match="ended with status 1: no luck today"):
        run(entry, place, "bench:early")


def test_an_error_of_a_contender_ends_its_process(job: Job, node: LocalNode) -> None:
    with redis.Redis.from_url(node.url) as client, Worker(Entry("", "").command, job) as worker:
        worker.await_ready(soon())
        client.delete(job.stock)
        worker.start(time.monotonic_ns())
        with pytest.raises(RuntimeError, match="the stock is gone"):
            worker.result(soon())


def test_contenders_that_cannot_warm_up_end_their_process(job: Job) -> None:
    nowhere = replace(job, urls=[f"redis://127.0.0.1:{free_port()}"])
    with Worker(Entry("", "").command, nowhere) as worker:
        with pytest.raises(RuntimeError, match=r"ended with status 1: .*(refused|connecting)"):
            worker.await_ready(soon())


def test_a_process_that_does_not_answer_is_killed(job: Job) -> None:
    with Worker(program("import time; time.sleep(600)"), job) as worker:
        with pytest.raises(RuntimeError, match="did not answer in time"):
            worker.await_ready(soon(0.05))
    assert worker._process.returncode == -9


def test_a_process_ends_with_its_parent(job: Job) -> None:
    with Worker(Entry("", "").command, job) as worker:
        worker.await_ready(soon())
        assert worker._process.stdin
        worker._process.stdin.close()
        eventually(lambda: worker._process.poll() is not None, 10, "the process has ended")
        assert worker._process.returncode == 1


# ---- complete runs ----


def table(text: str) -> dict[str, dict[str, str]]:
    """Return the cells of the first table by row and heading."""
    rows = [
        [cell.strip() for cell in line.strip("|").split(" | ")]
        for line in text[text.index("\n| ") + 1 :].split("\n\n")[0].splitlines()
    ]
    heads = rows[0][1:]
    return {row[0]: dict(zip(heads, row[1:], strict=True)) for row in rows[2:]}


TINY = ["--contenders", "6", "--processes", "2", "--work", "120", "--passes", "1"]


def test_a_tiny_run_has_every_figure(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(TINY) == 0
    out, err = capsys.readouterr()
    assert "bench: redbolt Lock, native, fixed lease" in err
    assert "6 contenders in 2 processes, 1 node, 120 deductions" in out
    rows = table(out)
    assert [*rows] == [*(entry.title for entry in stock.entries(1)), stock.BASELINE]
    assert float(rows.pop(stock.BASELINE)["deductions/s"].replace(",", "")) > 0
    for title, row in rows.items():
        if row["notes"].startswith("not run: this redbolt knows no"):
            continue
        assert float(row["deductions/s"].replace(",", "")) > 0
        assert row["notes"] in ("", "this redbolt knows no renewed leases: they are fixed")
        if title == "no lock":
            assert int(row["oversold"]) > 0
            continue
        assert row["oversold"] == "0"
        assert 0 < int(row["max"].replace(",", "")) <= 120
        assert 0 <= int(row["starved"]) < 6
        assert all(row[head] for head in row if head not in ("notes", "processes min/max", "tries/grant"))
    assert rows["redbolt Lock, one thread alone"]["max"] == "120"


@pytest.mark.slow
def test_a_tiny_run_on_five_nodes_in_even_shares(capsys: pytest.CaptureFixture[str]) -> None:
    pytest.importorskip("redlock")
    assert main([*TINY, "--nodes", "5", "--even"]) == 0
    rows = table(capsys.readouterr().out)
    assert [*rows] == [*(entry.title for entry in stock.entries(5)), stock.BASELINE]
    native, pure = (f"redbolt RedLock, {engine}, fixed lease" for engine in ("native", "pure"))
    for title in (native, pure, "redlock-py"):
        assert (rows[title]["starved"], rows[title]["max"], rows[title]["oversold"]) == ("0", "20", "0")


def rows_are(monkeypatch: pytest.MonkeyPatch, *rows: Entry) -> None:
    monkeypatch.setattr(stock, "entries", lambda nodes, stop: [*rows])


def test_a_lock_that_does_nothing_is_found_out(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    rows_are(monkeypatch, Entry("trust me", "none"))
    assert main(["--contenders", "8", "--work", "400", "--passes", "1", "--limit", "5"]) == 1
    row = table(capsys.readouterr().out)["trust me"]
    assert int(row["oversold"].replace(",", "")) > 0
    assert "**sold what was not there**" in row["notes"]


def test_the_exit_code_is_about_locked_rows(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    seller = program(SELLER, json.dumps([[5], [6]]))
    told = ["--contenders", "2", "--work", "2", "--passes", "1"]
    rows_are(monkeypatch, Entry("no lock", "any", locked=False, command=seller))
    assert main(told) == 0
    rows_are(monkeypatch, Entry("a lock", "any", command=seller))
    assert main(told) == 1
    rows_are(monkeypatch, Entry("no lock", "any", locked=False, command=program(SELLER, "[[], []]")))
    assert main(told) == 1
    assert "nothing oversold" in capsys.readouterr().out


def test_a_row_that_breaks_or_is_missing_does_not_stop_the_others(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    missing = Entry("missing", "any", command=program("""print('{"missing": "no such module"}'); input()"""))
    broken = Entry("broken", "any", command=program("raise SystemExit('no luck today')"))
    alone = Entry("alone", "redbolt", alone=True)
    rows_are(monkeypatch, missing, alone)
    assert main(["--work", "20", "--passes", "2"]) == 0
    rows = table(capsys.readouterr().out)
    assert rows["missing"]["notes"] == "not run: no such module"
    assert rows["alone"]["oversold"] == "0"
    rows_are(monkeypatch, broken, alone)
    assert main(["--work", "20", "--passes", "2"]) == 1
    out, err = capsys.readouterr()
    assert "no luck today**" in table(out)["broken"]["notes"]
    assert "no luck today" in err
    assert table(out)["alone"]["oversold"] == "0"


def test_the_first_node_of_the_common_order_comes_last() -> None:
    with LocalNodes(3) as nodes:
        ordered = first_last([*nodes])
        assert {node.url for node in ordered} == {node.url for node in nodes}
        assert Node.from_url(ordered[-1].url).address == min(
            Node.from_url(node.url).address for node in nodes
        )


# Each sale takes some time, so that the node is stopped before the end.
SLOW = """
import bench.stock.worker as worker, time
put = worker._RedisShelf.put
worker._RedisShelf.put = lambda self, left: (time.sleep(0.005), put(self, left))
worker.main()
"""


def test_a_node_is_stopped_half_way_and_resumed() -> None:
    entry = Entry("redbolt", "redbolt", (("engine", "pure"),), command=program(SLOW))
    with LocalNodes(3) as nodes:
        urls = [node.url for node in nodes]
        place = Place(urls, contenders=2, processes=1, work=60, seconds=60 * SLACK, stop=nodes[2])
        done = run(entry, place, "bench:stop")
        assert (
            done.start_ns
            < done.stopping_ns
            < done.stopped_ns
            < max(ns for times in done.sales for ns in times)
        )
        assert 10 <= sum(ns < done.stopping_ns for times in done.sales for ns in times) <= 50
        assert (done.sold, done.oversold) == (60, 0)
        assert 0 < done.sold_while_stopped <= 50
        assert raw(nodes[2], "PING")
        hasty = run(entry, replace(place, seconds=0), "bench:hasty")
        assert (hasty.stopping_ns, hasty.stopped_ns) == (0, 0)


def test_a_run_that_stops_a_node_reports_the_longest_gap(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    rows_are(monkeypatch, Entry("redbolt", "redbolt", (("engine", "pure"),), command=program(SLOW)))
    told = ["--nodes", "5", "--stop", "--contenders", "2", "--work", "60", "--passes", "1", "--targets"]
    assert main(told) == 0
    out = capsys.readouterr().out
    assert "60 deductions, one node stopped half-way" in out
    row = next(iter(table(out).values()))
    assert 5 < float(row["longest gap ms"]) < 60_000
    assert row["targets and notes"].startswith("longest gap ms <= 150: ")
    assert "nothing was sold" not in row["targets and notes"]


def test_targets_stand_beside_their_rows(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    seller = program(SELLER, json.dumps([[1000, 1001, 1002]] * 60 + [[2000]] * 40))
    native = Entry("native", "redbolt", (("engine", "native"),), locked=True, command=seller)
    monkeypatch.setattr(Account, "oversold", 0)  # the program does not change the stock
    rows_are(monkeypatch, native, Entry("peer", "redis-py", command=seller))
    assert main(["--work", "220", "--passes", "1", "--targets"]) == 0
    rows = table(capsys.readouterr().out)
    assert rows["native"]["targets and notes"].startswith("at half-way <= 1.1: 1.33 **missed**; ")
    assert "at half-way" not in rows["peer"]["targets and notes"]


def test_the_stock_and_handoff_workers_need_only_the_standard_library() -> None:
    """The programs must run in environments that contain only another library."""
    programs = ("stock.worker", "handoff.worker")
    code = "import sys; sys.path.append(sys.argv[1]); import " + ", ".join(
        f"bench.{name}" for name in programs
    )
    root = Path(__file__).parents[3]
    subprocess.run([sys.executable, "-I", "-S", "-c", code, str(root)], check=True, timeout=60 * SLACK)
