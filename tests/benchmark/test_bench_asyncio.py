"""The benchmark of the asyncio locks: its cycles, its processes, its targets, and one short run."""

from __future__ import annotations

import asyncio
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import time
from array import array
from collections.abc import Iterator
from dataclasses import replace
from io import StringIO
from pathlib import Path
from typing import Any

import pytest
import redis

import bench.__main__ as command
from bench.cycles import aio
from bench.cycles.aio import BOUNDS, GROUPS, LOOPS, PEERS, Cycles, ManyTasks, Stock, as_result, scenarios
from bench.cycles.aio_worker import crowd, serve
from bench.cycles.scenarios import Setup
from bench.harness import environments
from bench.harness.aio_locks import LIBRARIES, versions
from bench.harness.contenders import Library
from bench.harness.environments import Unavailable
from bench.harness.runner import Plan, Slice
from bench.peers import Worker
from bench.stock import command as stock
from bench.stock.aio_worker import contend
from bench.stock.run import Account, Entry, Missing, Place, run
from bench.stock.worker import Market
from redbolt.local import LocalNode, LocalNodes
from tests.support.clients import SLACK

KEY = "bench:asyncio"
ROOT = Path(__file__).parents[2]
LONG_NS = 600 * 10**9

needs_cc = pytest.mark.skipif(
    shutil.which(shlex.split(os.environ.get("CC", "cc"))[0]) is None, reason="no C compiler"
)


@pytest.fixture(scope="module")
def node() -> Iterator[LocalNode]:
    with LocalNodes(1) as nodes:
        yield nodes[0]


class Lock:
    """Returns or raises the given answers, then always grants. It records its calls and their event loops."""

    def __init__(self, *answers: object, release: Exception | None = None) -> None:
        self._answers = [*answers]
        self._release = release
        self.calls: list[str] = []
        self.loops: set[asyncio.AbstractEventLoop] = set()

    async def acquire(self, *, blocking: bool) -> bool:
        await asyncio.sleep(0)
        self.calls.append("wait" if blocking else "try")
        self.loops.add(asyncio.get_running_loop())
        answer = self._answers.pop(0) if self._answers else True
        if isinstance(answer, Exception):
            raise answer
        return answer  # type: ignore[return-value]

    async def release(self) -> None:
        self.calls.append("release")
        if self._release:
            raise self._release


# ---- cycles ----


def test_each_task_of_a_slice_does_its_cycles_at_the_same_time_as_the_others() -> None:
    running, most = set(), 0

    class Busy(Lock):
        async def acquire(self, *, blocking: bool) -> bool:
            nonlocal most
            running.add(self)
            most = max(most, len(running))
            return await super().acquire(blocking=blocking)

        async def release(self) -> None:
            running.remove(self)
            await super().release()

    for count in (1, 5):
        locks = [Busy() for _ in range(count)]
        done = asyncio.run(crowd(locks, 60, 3))
        assert all(lock.calls == ["try", "release"] * 3 for lock in locks)
        assert len(done.took_ns) == 3 * count
        assert min(done.took_ns) > 0
        assert done.rate > 0
        assert most == count


def test_a_slice_ends_with_its_time() -> None:
    begin = time.monotonic()
    done = asyncio.run(crowd([Lock(), Lock()], 0.01, sys.maxsize))
    assert len(done.took_ns) > 4
    wall = time.monotonic() - begin
    assert len(done.took_ns) / wall <= done.rate <= len(done.took_ns) / 0.01


@pytest.mark.parametrize("answer", [False, None, 1])
def test_a_cycle_that_was_not_granted_is_counted(answer: object) -> None:
    done = asyncio.run(crowd([Lock(), Lock(answer)], 60, 2))
    assert (len(done.took_ns), done.failed, done.cause) == (3, 1, "it was not granted")


def test_a_slow_cycle_is_counted_and_the_others_go_on() -> None:
    class Slow(Lock):
        async def acquire(self, *, blocking: bool) -> Any:
            raise TimeoutError("no answer")

    done = asyncio.run(crowd([Lock(), Slow()], 60, 2))
    assert (len(done.took_ns), done.failed, done.cause) == (2, 2, "TimeoutError: no answer")


def test_all_slices_run_in_one_loop() -> None:
    lock, answers = Lock(), StringIO()
    asked = [{"seconds": 60, "limit": 3}, {"seconds": 60, "limit": 2}]
    with asyncio.Runner() as runner:
        serve(runner, [lock], StringIO("\n".join(map(json.dumps, asked))), answers)
    done = [json.loads(line) for line in answers.getvalue().splitlines()]
    assert [len(one["took_ns"]) for one in done] == [3, 2]
    assert len(lock.loops) == 1


# ---- the stock ----


class Shelf:
    def __init__(self, value: int) -> None:
        self.value = value

    async def left(self) -> int:
        value = self.value
        await asyncio.sleep(0)
        return value

    async def put(self, left: int) -> None:
        await asyncio.sleep(0)
        self.value = left


class Away(Exception):
    pass


class Unsure(Exception):
    pass


def sell(*locks: Lock, shelf: Shelf, market: Market | None = None) -> list[Any]:
    where = market or Market(time.monotonic_ns() + LONG_NS, 1000)
    library: Library = Library(lambda key: locks[0], (Away,), (Unsure,))

    async def all_of_them() -> list[Any]:
        return await asyncio.gather(*(contend(lock, library, shelf, where) for lock in locks))

    return asyncio.run(all_of_them())


def test_a_task_sells_until_the_shelf_is_empty_and_counts_what_went_wrong() -> None:
    lock, shelf = Lock(False, Away(), True, False, release=Unsure()), Shelf(2)
    market = Market(time.monotonic_ns() + LONG_NS, 1000)
    [tally] = sell(lock, shelf=shelf, market=market)
    assert (len(tally.sold_ns), len(tally.wait_ns), shelf.value) == (2, 2, 0)
    assert (tally.gave_up, tally.unreleased) == (3, 3)
    assert (lock.calls.count("release"), lock.calls.count("try")) == (3, 0)
    assert not market.open()


def test_a_task_stops_at_its_most_and_when_the_time_is_over() -> None:
    for market, sold in ((Market(time.monotonic_ns() + LONG_NS, 2), 2), (Market(0, 2), 0)):
        [tally] = sell(Lock(), shelf=Shelf(5), market=market)
        assert len(tally.sold_ns) == sold


@pytest.mark.parametrize("lock", [Lock(KeyError()), Lock(release=KeyError())], ids=["acquire", "release"])
def test_any_other_error_is_not_swallowed(lock: Lock) -> None:
    with pytest.raises(KeyError):
        sell(lock, shelf=Shelf(2))


def test_tasks_without_a_lock_sell_the_same_piece_twice() -> None:
    tallies = sell(Lock(), Lock(), shelf=Shelf(4))
    assert sum(len(tally.sold_ns) for tally in tallies) > 4


# ---- the processes ----


@pytest.mark.parametrize("loop", LOOPS)
def test_a_worker_runs_its_cycles_on_the_requested_event_loop(loop: str, node: LocalNode) -> None:
    if loop == "uvloop":
        pytest.importorskip("uvloop")
    command = [sys.executable, "-P", "-m", "bench.cycles.aio_worker"]
    words = {"library": "redis.asyncio", "loop": loop, "tasks": 3, "options": {}}
    row = Worker("redis", command, [node.url], KEY, {"PYTHONPATH": str(ROOT)}, **words)  # type: ignore[arg-type]
    try:
        assert row.versions.startswith("uvloop ") == (loop == "uvloop")
        with redis.Redis.from_url(node.url) as client:
            client.config_resetstat()
            for limit in (2, 1):
                done = row.run(60, limit)
                assert (len(done.took_ns), min(done.took_ns) > 0, done.rate > 0) == (3 * limit, True, True)
            calls = client.info("commandstats")
        assert calls["cmdstat_set"]["calls"] == 9
    finally:
        row.close()


def test_the_loops_are_those_that_are_asked_for() -> None:
    """Runs in a separate process, since uvloop keeps file descriptors until its process ends."""
    pytest.importorskip("uvloop")
    code = """
import asyncio, sys
from bench.harness.aio_locks import loop_factory
with asyncio.Runner(loop_factory=loop_factory(sys.argv[1])) as runner:
    print(type(runner.get_loop()).__module__)
"""
    for name, module in (("asyncio", "asyncio.unix_events"), ("uvloop", "uvloop")):
        told = subprocess.run([sys.executable, "-c", code, name], cwd=ROOT, capture_output=True, text=True)
        assert told.stdout == f"{module}\n", told.stderr


def without(*modules: str) -> str:
    """Return the first lines of a program, which make modules unavailable."""
    return f"import sys; sys.modules.update(dict.fromkeys({modules!r}))\n"


@pytest.mark.parametrize("module", ["uvloop", "redis.asyncio"])
def test_what_is_not_installed_is_missing(module: str, node: LocalNode) -> None:
    begin = {"library": "redis.asyncio", "loop": "uvloop" if module == "uvloop" else "asyncio"}
    cycles = [sys.executable, "-c", without(module) + "from bench.cycles.aio_worker import main; main()"]
    with pytest.raises(ImportError, match=module):
        Worker("one", cycles, [node.url], KEY, {"PYTHONPATH": str(ROOT)}, tasks=1, options={}, **begin)  # type: ignore[arg-type]
    selling = [sys.executable, "-c", without(module) + "from bench.stock.aio_worker import main; main()"]
    entry = Entry("one", begin["library"], (("loop", begin["loop"]),), command=(*selling,))
    with pytest.raises(Missing, match=module):
        run(entry, Place([node.url], 1, 1, 1, 60), KEY)


@pytest.mark.parametrize("library", ["redis.asyncio", "none"])
def test_tasks_of_a_process_sell_the_stock(library: str, node: LocalNode) -> None:
    command = (sys.executable, "-P", "-m", "bench.stock.aio_worker")
    env = (("PYTHONPATH", str(ROOT)),)
    entry = Entry("", library, (("loop", "asyncio"),), library != "none", command=command, env=env)
    done = run(entry, Place([node.url], 4, 1, 40, 60 * SLACK), f"{KEY}:{library}")
    assert (len(done.sales), len(done.waits)) == (4, done.sold)
    if entry.locked:
        assert (done.sold, done.taken, done.oversold, done.gave_up) == (40, 40, 0, 0)
    else:
        assert done.oversold > 0


def test_an_error_of_a_task_ends_its_process(node: LocalNode) -> None:
    code = """
import bench.stock.aio_worker as worker
async def put(self, left):
    raise OSError("no luck today")
worker._RedisShelf.put = put
worker.main()
"""
    entry = Entry("", "none", (("loop", "asyncio"),), command=(sys.executable, "-c", code))
    with pytest.raises(RuntimeError, match=r"ended with status 1: .*no luck today"):
        run(entry, Place([node.url], 3, 1, 5, 60), f"{KEY}:broken")


def test_the_asyncio_workers_need_only_the_standard_library() -> None:
    """The programs must run in environments that contain only another library."""
    code = "import sys; sys.path.append(sys.argv[1]); import bench.cycles.aio_worker, bench.stock.aio_worker"
    subprocess.run([sys.executable, "-I", "-S", "-c", code, str(ROOT)], check=True, timeout=60 * SLACK)


# ---- the rows ----


def test_every_peer_has_a_library_and_its_pinned_environment_with_both_loops() -> None:
    for library in PEERS:
        assert library in LIBRARIES
        assert "uvloop==" in (environments.PINS / f"{library}.txt").read_text()


def test_versions_are_reported_where_the_header_omits_them(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("bench.harness.aio_locks.version", lambda package: f"of {package}")
    assert versions("redbolt", "asyncio") == versions("redis.asyncio", "asyncio") == ""
    assert versions("redbolt", "uvloop") == "uvloop of uvloop"
    peer = "pottery of pottery (redis of redis, hiredis of hiredis, uvloop of uvloop)"
    assert versions("pottery", "asyncio") == versions("pottery", "uvloop") == peer


def took(**ns: int) -> dict[str, list[Slice]]:
    return {name.replace("_", " "): [Slice(array("q", [each]), 1e9 / each)] for name, each in ns.items()}


def found(result: dict[str, Any]) -> dict[str, tuple[float, bool]]:
    return {one["target"]: (round(one["measured"], 2), one["met"]) for one in result["targets"]}


def cycles_of(nodes: int) -> Cycles:
    scenario = Cycles.__new__(Cycles)
    scenario.bounds = BOUNDS.get(nodes, {})
    scenario.native = {"ours a": "asyncio", "ours u": "uvloop"}
    scenario.rivals = {"slow a": "asyncio", "fast a": "asyncio", "fast u": "uvloop", "gone a": "asyncio"}
    return scenario


def test_cycles_have_targets_beside_the_baseline_and_the_fastest_peer_on_their_loop() -> None:
    slices = took(C_baseline=100, ours_a=160, ours_u=150, pure_a=170, slow_a=900, fast_a=480, fast_u=420)
    one, five = cycles_of(1), cycles_of(5)
    assert found(one.judge("ours a", slices)) == {
        "<= 1.75 x baseline": (1.6, True),
        ">= 3.00 x faster than fast a": (3.0, True),
    }
    assert found(one.judge("ours u", slices)) == {
        "<= 1.50 x baseline": (1.5, True),
        ">= 3.00 x faster than fast u": (2.8, False),
    }
    assert found(five.judge("ours a", slices))["<= 1.50 x baseline"] == (1.6, False)
    assert found(five.judge("ours u", slices))["<= 1.30 x baseline"] == (1.5, False)
    assert all(not one.judge(name, slices)["targets"] for name in ("C baseline", "pure a", "fast a"))
    assert cycles_of(3).judge("ours a", slices)["targets"] == []
    del slices["fast u"]
    assert [*found(one.judge("ours u", slices))] == ["<= 1.50 x baseline"]


def test_many_tasks_are_compared_with_the_threads_of_the_same_engine() -> None:
    scenario = ManyTasks.__new__(ManyTasks)
    scenario.native = {"ours a": "asyncio"}
    scenario.threads = {"ours a": "threads", "pure a": "pure threads", "pure u": "absent"}
    slices = took(threads=300, pure_threads=600, ours_a=200, pure_a=400, pure_u=100, peer=50)
    assert found(scenario.judge("ours a", slices)) == {">= 1.50 x 8 threads": (1.5, True)}
    pure = scenario.judge("pure a", slices)
    assert (pure["ratio"]["median"], pure["targets"]) == (1.5, [])
    assert all("ratio" not in scenario.judge(name, slices) for name in ("threads", "peer", "pure u"))


@pytest.fixture
def setup(node: LocalNode) -> Setup:
    return Setup([node.url], ("native", "pure"), Plan(1, 0.01))


def test_the_stock_is_sold_by_threads_by_tasks_on_each_loop_by_a_peer_and_without_a_lock(
    setup: Setup, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(aio, "find_spec", lambda name: name)
    one, five = (Stock(setup, setup.urls * count, 7, 1) for count in (1, 5))
    titles = [entry.title for entry in one.entries]
    assert len({*titles}) == len(titles)
    assert [entry.beside for entry in one.entries if entry.alone] == ["", *LOOPS]
    assert {entry.library for entry in one.entries} == {"redbolt", "redis.asyncio", "none"}
    assert {entry.library for entry in five.entries} == {"redbolt", "none"}
    for loop in LOOPS:
        native = [
            entry
            for entry in one.entries
            if {("loop", loop), ("engine", "native")} <= {*entry.options} and not entry.alone
        ]
        assert [dict(entry.options).get("renewed", False) for entry in native] == [False, True]
        assert all(entry.beside == loop and "-m" in entry.command for entry in native)
    assert [entry.title for entry in one.entries if not entry.locked] == ["no lock, asyncio"]
    assert (one.steps, one.place.contenders) == (len(titles), 100)


def test_tasks_are_compared_with_one_task_on_their_loop_and_threads_with_one_thread(
    node: LocalNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    rates = {"thread": 10, "task": 20, "threads": 10, "tasks": 30}

    def run(entry: Entry, place: Place, key: str) -> Account:
        times = [10**9, 10**9 * place.work // (rates[entry.title] * place.work)]
        return Account([times[1:] * place.work] * place.contenders, [1], [1], 0, place.work, 0)

    monkeypatch.setattr(stock, "run", run)
    native = (("engine", "native"),)
    rows = [
        Entry("thread", "redbolt", alone=True),
        Entry("threads", "redbolt", native),
        Entry("task", "redbolt", alone=True, beside="asyncio"),
        Entry("tasks", "redbolt", native, beside="asyncio"),
    ]
    begun: list[str] = []
    done = stock.measure(rows, Place([node.url], 100, 1, 3, 1), 2, begun.append, lambda: begun.append("done"))
    assert (begun[::2], begun[1::2]) == (
        ["thread", "threads", "task", "tasks", "threads", "task", "tasks", "thread"],
        ["done"] * 8,
    )
    alone = {row["row"]: round(row["alone"]["median"], 2) for row in done}
    assert alone == {"thread": 1, "threads": 1, "task": 1, "tasks": 1.5}
    assert [found(row).get("x alone >= 0.85") for row in done] == [None, (1, True), None, (1.5, True)]


def test_a_row_of_the_stock_is_shown_as_the_others_are() -> None:
    sold = {"row": "a", "rate": 7.0, "median": 3, "uneven_half": 1.5, "notes": ["n"], "failed": False}
    assert as_result({**sold, "targets": [1]}) == {
        "row": "a",
        "deductions": 7.0,
        "uneven_half": 1.5,
        "notes": ["n"],
        "targets": [1],
        "wrong": False,
    }
    starving = as_result({**sold, "uneven_half": float("inf")})
    assert "uneven_half" not in starving
    assert starving["notes"] == ["n", "half-way most had sold nothing"]
    broken = as_result({"row": "a", "notes": ["**broke**"], "failed": True})
    assert broken == {"row": "a", "notes": ["**broke**"], "targets": [], "wrong": True}


def test_groups_choose_the_scenarios(setup: Setup) -> None:
    def kinds(*groups: str, urls: int = 1) -> list[str]:
        made = scenarios(replace(setup, urls=setup.urls * urls), groups, quick=True)
        return [getattr(each, "func").__name__ for each in made]  # noqa: B009

    assert kinds() == ["Cycles", "ManyTasks", "Stock"]
    assert kinds(urls=5) == ["Cycles", "Cycles", "ManyTasks", "Stock", "Stock"]
    assert [kinds(group) for group in GROUPS] == [["Cycles"], ["ManyTasks"], ["Stock"]]


def absent(name: str) -> Path:
    raise Unavailable("pip failed: no network")


TINY = ["--asyncio", "--passes", "1", "--seconds", "0.01", "--engine", "pure", "--pin", "free"]


@needs_cc
def test_a_missing_peer_ends_a_full_run_and_is_left_out_of_a_quick_one(
    setup: Setup, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(environments, "python", absent)
    monkeypatch.setattr(aio, "find_spec", lambda name: None)
    scenario = aio._Asyncio(setup, "rows")
    scenario.add_peers(setup.urls)
    assert {row["row"]: row["missing"] for row in scenario.missing} == {
        "uvloop": "not run: it is not installed",
        **dict.fromkeys(PEERS.values(), "not run: pip failed: no network"),
    }
    assert "bench: left out: aioredlock: pip failed: no network\n" in capsys.readouterr().err
    setup.required = True
    with pytest.raises(Unavailable, match=r"^uvloop: it is not installed$"):
        ManyTasks(setup)
    monkeypatch.setattr(aio, "find_spec", lambda name: name)
    with LocalNodes(1) as more:
        assert command.main([*TINY, "--nodes", *setup.urls, more[0].url]) == 1
    assert capsys.readouterr().err == "bench: redlock-ng async: pip failed: no network\n"


@pytest.mark.parametrize("group", ["cycle", "cycles,stock"])
def test_an_unknown_group_is_refused(group: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        command.main(["--asyncio", group])
    assert "--asyncio" in capsys.readouterr().err


@needs_cc
def test_a_tiny_run_has_every_figure(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(aio, "PEERS", {})
    monkeypatch.setattr(aio, "LOOPS", ("asyncio",))
    monkeypatch.setattr(aio, "TASKS", 5)
    monkeypatch.setattr(aio, "WORK", 60)
    file = tmp_path / "figures.json"
    assert command.main([*TINY, "--quick", "--json", str(file)]) == 0
    shown = capsys.readouterr().out
    result = json.loads(file.read_text())
    titles = [re.sub(r" \(.*", "", scenario["title"]) for scenario in result["scenarios"]]
    assert titles == [
        "asyncio, one node",
        "asyncio, 5 nodes",
        "asyncio, 5 tasks on 5 keys, one node",
        "stock, 5 contenders, one node, 60 deductions",
        "stock, 5 contenders, 5 nodes, 60 deductions",
    ]
    rows = {
        (title, row["row"]): row
        for title, each in zip(titles, result["scenarios"], strict=True)
        for row in each["rows"]
    }
    for row in rows.values():
        assert "missing" not in row
        assert f"| {row['row']} " in shown
        assert not row.get("notes") or "half-way" in row["notes"][0]
    assert rows[titles[0], "redbolt Lock, pure, asyncio"]["baseline"]["median"] > 1
    assert rows[titles[0], "redis.asyncio Lock, asyncio"]["p50_us"] > 0
    assert rows[titles[1], "redbolt RedLock, pure, asyncio"]["baseline"]["median"] > 1
    assert rows[titles[2], "redbolt Lock, pure, asyncio"]["ratio"]["median"] > 0
    for title, lock in zip(titles[3:], ("Lock", "RedLock"), strict=True):
        sold = rows[title, f"redbolt {lock}, pure, asyncio, fixed lease"]
        assert (sold["oversold"], sold["deductions"] > 0, sold["alone"]["median"] > 0) == (0, True, True)
        assert rows[title, "no lock, asyncio"]["oversold"] > 0


def test_the_exit_status_is_1_if_stock_was_oversold(
    monkeypatch: pytest.MonkeyPatch, setup: Setup, capsys: pytest.CaptureFixture[str]
) -> None:
    told = ["--asyncio", "stock", "--quick", "--engine", "pure", "--nodes", *setup.urls]
    for oversold, status in ((0, 0), (3, 1)):
        row = {"row": "ours", "notes": [], "failed": bool(oversold), "oversold": oversold}
        monkeypatch.setattr(stock, "measure", lambda *words, row=row: [row])
        assert command.main(told) == status
        assert re.search(rf"\| ours +\| +{oversold} \|", capsys.readouterr().out)
