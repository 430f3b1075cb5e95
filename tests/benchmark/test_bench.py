"""The command of the benchmark: its options, tables and plots, and one short run of all scenarios."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from array import array
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any, cast

import pytest

import bench.__main__ as command
import redbolt
from bench.baselines.baseline import Baseline
from bench.cycles import scenarios
from bench.cycles.scenarios import ManyNodes, OneNode, Scenario, Setup
from bench.harness import environments, report
from bench.harness.environments import Unavailable
from bench.harness.report import lines, picture, without_credentials
from bench.harness.runner import (
    Plan,
    Slice,
)
from bench.peers import Peer, Redbolt
from redbolt.local import LocalNodes
from tests.support.bench_workers import Lock, needs_cc
from tests.support.ports import free_port

ROOT = Path(__file__).parents[2]


@pytest.fixture(scope="module")
def nodes() -> Iterator[LocalNodes]:
    with LocalNodes(3) as nodes:
        yield nodes


class Broken(Scenario):
    def run(self, step: Callable[[], None]) -> dict[str, Any]:
        raise TimeoutError("too slow")


class Failing(Lock):
    def acquire(self, *, blocking: bool) -> Any:
        raise redbolt.NodesUnavailable("no answer")


@pytest.mark.parametrize("what", ["cycles", "the baseline", "a scenario"])
def test_what_fails_is_shown_in_the_tables_and_in_the_exit_code(
    what: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def choose(args: Any, setup: Setup, nodes: Any, stack: ExitStack) -> Iterator[Scenario]:
        if what == "a scenario":
            yield Broken(setup, "broken")
        yield stack.enter_context(closing(OneNode(setup)))

    monkeypatch.setattr(command, "choose", choose)
    if what == "cycles":
        monkeypatch.setitem(cast(Any, Redbolt.makers), "Lock", lambda urls, key, engine: Failing())
    elif what == "the baseline":
        monkeypatch.setattr(Baseline, "run", lambda self, seconds, limit: 1 // 0)
    assert command.main(["--engine", "pure", "--passes", "2", "--seconds", "0.01"]) == 1
    rows = {line.split("|")[1].strip(): line for line in capsys.readouterr().out.splitlines() if "|" in line}
    wrong = {"cycles": "redbolt Lock, pure", "the baseline": "C baseline", "a scenario": "all"}[what]
    causes = {
        "cycles": "NodesUnavailable: no answer",
        "the baseline": "ZeroDivisionError",
        "a scenario": "too slow",
    }
    assert causes[what] in rows[wrong]
    measured = {"C baseline", "redbolt Lock, pure", "redbolt ReentrantLock, pure"} - {wrong}
    assert all("not measured" not in rows[name] for name in measured)


@pytest.mark.parametrize(
    ("url", "shown"),
    [
        ("redis://me:secret@host:1/2", "redis://***@host:1/2"),
        ("redis://:a b/c@d@host", "redis://***@host"),
        ("unix:///a.sock?username=me&password=secret&db=1", "unix:///a.sock?username=***&password=***&db=1"),
        ("redis://host:1/2", "redis://host:1/2"),
        ("--quick", "--quick"),
    ],
)
def test_the_head_shows_no_credentials(url: str, shown: str) -> None:
    assert without_credentials(url) == shown


def not_here() -> Any:
    raise Unavailable("pip failed: no network")


def fake_peer(name: str, many_nodes: bool, took_ns: int) -> Peer:
    """A peer whose cycles always take ``took_ns``."""
    source = f"""
import json, sys
for line in sys.stdin:
    print(json.dumps(dict(versions="{name} 1.0", took_ns=[{took_ns}], rate=1.0)), flush=True)
"""
    return Peer(name, many_nodes, lambda: ([sys.executable, "-c", source], {}))


@needs_cc
@pytest.mark.parametrize("make", [OneNode, ManyNodes])
def test_a_missing_peer_ends_a_full_run_and_is_left_out_of_a_quick_one(
    nodes: LocalNodes, make: Callable[[Setup], OneNode | ManyNodes], capsys: pytest.CaptureFixture[str]
) -> None:
    many = make is ManyNodes
    peers = [Peer("absent", many, not_here), fake_peer("present", many, 1), fake_peer("other", not many, 1)]
    setup = Setup([node.url for node in nodes], ["pure"], Plan(1, 0.01), peers=peers)
    scenario = make(setup)
    try:
        assert "present" in [row.name for row in scenario.rows]
        assert "other" not in [row.name for row in scenario.rows]
        assert {"row": "absent", "missing": "not run: pip failed: no network"} in scenario.missing
        assert scenario.versions == ["present 1.0"]
        assert "bench: left out: absent: pip failed: no network\n" in capsys.readouterr().err
        table = "\n".join(lines({}, [scenario.run(lambda: None)]))
        assert re.search(r"\| absent .*\| not run: pip failed: no network", table)
    finally:
        scenario.close()
    setup.required = True
    pytest.importorskip("redlock")
    with pytest.raises(Unavailable, match=r"^absent: pip failed: no network$"):
        make(setup)


@needs_cc
def test_a_full_run_with_peers_needs_the_ones_of_this_environment_too(
    nodes: LocalNodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    setup = Setup([node.url for node in nodes], ["pure"], Plan(1, 0.01), required=True)
    monkeypatch.setitem(sys.modules, "redlock", None)
    with pytest.raises(Unavailable, match=r"^redlock-py: "):
        ManyNodes(setup)
    monkeypatch.setattr(scenarios, "HIREDIS_AVAILABLE", False)
    with pytest.raises(Unavailable, match=r"^redis-py with hiredis: "):
        OneNode(setup)


@needs_cc
@pytest.mark.parametrize(("options", "status"), [([], 1), (["--quick"], 0)])
def test_the_command_names_the_missing_peer(
    options: Sequence[str], status: int, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    pytest.importorskip("redlock")
    monkeypatch.setattr(command, "PEERS", [Peer("absent", True, not_here)])
    monkeypatch.setattr(scenarios.Imports, "run", lambda self, step: {"title": "import", "rows": []})
    tiny = ["--passes", "1", "--cycles", "3", "--engine", "pure", "--pin", "free"]
    assert command.main(["--peers", *tiny, *options]) == status
    out, err = capsys.readouterr()
    if status:
        assert err == "bench: absent: pip failed: no network\n"
        assert out == ""
    else:
        assert "bench: left out: absent: pip failed: no network\n" in err
        assert re.search(r"\| absent .*\| not run: pip failed: no network", out)


def test_redlock_has_targets_beside_each_of_its_peers() -> None:
    scenario = ManyNodes.__new__(ManyNodes)
    scenario.bounds = ManyNodes.of_five
    took = {"C baseline": 100, "redbolt RedLock, native": 105, "redlock-py": 700, "redlock-ng": 462}
    slices = {name: [Slice(array("q", [ns]), 1.0)] for name, ns in {**took, "node redlock": 210}.items()}
    result = {"title": "5 nodes", "rows": [scenario.judge("redbolt RedLock, native", slices)]}
    shown = lines({}, [result], targets=True)
    assert (
        "<= 1.10 x baseline: 1.05 met; >= 6.00 x faster than redlock-py: 6.67 met; "
        ">= 4.50 x faster than redlock-ng: 4.40 **missed**; >= 2.00 x faster than node redlock: 2.00 met"
    ) in "\n".join(shown)
    del slices["node redlock"]
    targets = scenario.judge("redbolt RedLock, native", slices)["targets"]
    assert [target["target"].rpartition(" ")[2] for target in targets] == [
        "baseline",
        "redlock-py",
        "redlock-ng",
    ]


def test_targets_and_the_slowest_cycles_are_shown_on_request() -> None:
    target = {"target": "<= 1.10 x baseline", "measured": 1.05, "met": True}
    row = {"row": "mine", "p50_us": 2.0, "p99_us": 3.0, "p999_us": 4.0, "worst_us": 5.0, "targets": [target]}
    table = [{"title": "one node", "rows": [row]}]
    assert [*lines({}, table)][1] == "| one node | p50 us | p99 us |"
    shown = [*lines({}, table, targets=True)]
    assert shown[1].split() == [
        "|",
        "one",
        "node",
        "|",
        "p50",
        "us",
        "|",
        "p99",
        "us",
        "|",
        "p99.9",
        "us",
        "|",
        "worst",
        "us",
        "|",
        "targets",
        "and",
        "notes",
        "|",
    ]
    assert "<= 1.10 x baseline: 1.05 met" in shown[3]


HEAD = dict.fromkeys(("machine", "python", "redbolt", "servers"), "words")


def test_a_picture_has_every_cycle_of_every_row_that_ran() -> None:
    slices = {"C baseline": [Slice(array("q", [3, 1]), 1.0), Slice(array("q", [2]), 1.0)]}
    ran = {"row": "C baseline", "p50_us": 0.002, "baseline": {"median": 1.0}, "targets": []}
    missing = {"row": "absent", "missing": "not run"}
    top = {**HEAD, "date": "today", "command": "secret"}
    data = picture(top, [({"title": "one node", "rows": [ran, missing]}, slices)])
    row = {"row": "C baseline", "p50_us": 0.002, "ratio": 1.0, "took_ns": [3, 1, 2]}
    assert data == {**HEAD, "panels": [{"title": "one node", "rows": [row]}]}


def test_a_picture_is_drawn_from_its_data_by_the_drawing_script(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    script = tmp_path / "draw.py"
    script.write_text("import pathlib, sys; pathlib.Path(sys.argv[1]).write_text(sys.stdin.read())")
    monkeypatch.setattr(report, "DRAWING", script)
    report.draw(Path(sys.executable), {"panels": [1, 2]}, tmp_path / "plot.svg")
    assert json.loads((tmp_path / "plot.svg").read_text()) == {"panels": [1, 2]}


@needs_cc
def test_a_run_draws_one_node_and_several(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    drawn: list[Any] = []
    monkeypatch.setattr(environments, "python", Path)
    monkeypatch.setattr(command, "draw", lambda *words: drawn.append(words))
    monkeypatch.setattr("bench.usage.blocks.THREADS", ())
    monkeypatch.setattr(scenarios.Imports, "run", lambda self, step: {"title": "import", "rows": []})
    file = tmp_path / "plot.svg"
    tiny = ["--passes", "2", "--cycles", "3", "--pin", "free", "--plot", str(file)]
    assert command.main(tiny) == 0
    assert not file.exists()
    [(interpreter, data, where)] = drawn
    assert (interpreter, where) == (Path("matplotlib"), file)
    assert [panel["title"].partition(" (")[0] for panel in data["panels"]] == ["one node", "5 nodes"]
    for panel in data["panels"]:
        assert "C baseline" in [row["row"] for row in panel["rows"]]
        assert all(len(row["took_ns"]) == 6 for row in panel["rows"])


@needs_cc
def test_usage_draws_a_new_lock_beside_its_peers(monkeypatch, tmp_path):
    drawn = []
    monkeypatch.setattr(environments, "python", Path)
    monkeypatch.setattr(command, "draw", lambda interpreter, data, file: drawn.extend(data["panels"]))
    monkeypatch.setattr("bench.usage.blocks.THREADS", ())
    tiny = ["--passes", "1", "--cycles", "1", "--pin", "free", "--plot", str(tmp_path / "plot.svg")]
    assert command.main(["usage", *tiny]) == 0
    [panel] = drawn
    rows = [row["row"] for row in panel["rows"]]
    assert rows[:3] == ["C baseline", "redis-py: with client.lock(name)", "with Lock(client, name)"]
    assert not any("sale" in row for row in rows)


def test_a_plot_that_cannot_be_written_is_refused_before_anything_is_measured(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "folder.svg").mkdir()
    for name, why in (
        ("plot.png", r"the name must end in \.svg"),
        ("nowhere/plot.svg", "No such file or directory"),
        ("folder.svg", "Is a directory"),
    ):
        with pytest.raises(SystemExit):
            command.main(["--plot", str(tmp_path / name)])
        assert re.search(f"error: --plot .*{name}: {why}", capsys.readouterr().err)
    kept = tmp_path / "kept.svg"
    kept.write_text("an earlier plot")
    assert command.arguments(["--plot", str(kept)]).plot == kept
    assert kept.read_text() == "an earlier plot"


@pytest.mark.parametrize("words", [[], ["handoff"], ["renew"]], ids=["cycles", "handoff", "renew"])
def test_figures_that_cannot_be_written_are_refused_before_anything_is_measured(
    words: list[str], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit):
        command.main([*words, "--json", str(tmp_path / "nowhere/figures.json")])
    assert re.search("error: argument --json: .*figures.json: No such file", capsys.readouterr().err)


def test_a_server_that_does_not_answer_is_named(capsys: pytest.CaptureFixture[str]) -> None:
    nowhere = f"redis://:secret@127.0.0.1:{free_port()}"
    for url, why in ((nowhere, "refused"), ("localhost:6379", "must specify")):
        assert command.main(["--nodes", url]) == 1
        told = capsys.readouterr().err
        assert re.search(rf"bench: --nodes .*{url[-6:]}.*{why}", told)
        assert "secret" not in told


def test_stock_has_its_own_command(monkeypatch: pytest.MonkeyPatch) -> None:
    from bench.stock import command as stock

    monkeypatch.setattr(stock, "main", lambda argv: [argv, 7][-1] if argv == ["--quick", "x"] else 1)
    assert command.main(["stock", "--quick", "x"]) == 7


def bench(*options: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "bench", *options],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=240,
        check=False,
    )


@needs_cc
def test_one_tiny_run_has_every_figure(tmp_path: Path) -> None:
    pytest.importorskip("redlock")
    run = bench("--passes", "1", "--cycles", "1", "--json", str(tmp_path / "figures.json"))
    assert run.returncode == 0, run.stderr
    result = json.loads((tmp_path / "figures.json").read_text())
    assert set(result["head"]) == {"date", "machine", "python", "redbolt", "peers", "servers", "command"}
    assert all(result["head"].values())

    times = {"cycles", "p50_us", "p99_us", "p999_us", "worst_us"}
    fields = {
        "one node": {*times, "baseline", "speed_redis_py"},
        "5 nodes": {*times, "baseline", "speed_redlock_py"},
        "one of 5 nodes stopped": {*times, "healthy_p50_us", "ratio"},
        "8 threads on 8 keys, one node": {*times, "rate", "baseline"},
        "import": {"p50_ms", "best_ms"},
    }
    titles = [scenario["title"].partition(" (")[0] for scenario in result["scenarios"]]
    usage = ["a new lock each time", "making a lock", "a new RedLock each time, 5 nodes"]
    usage += [f"{threads} threads, a new lock each time" for threads in (8, 64, 256)]
    assert titles == [*usage, *fields]
    for title, scenario in zip(fields, result["scenarios"][len(usage) :], strict=True):
        assert f"| {scenario['title']} " in run.stdout
        names = [row["row"] for row in scenario["rows"]]
        if title == "import":
            assert names == ["import redis", "import redbolt"]
            assert scenario["rows"][1]["ratio"]["median"] > 0
        else:
            assert names[0] == "C baseline"
            ours = [name.removeprefix("redbolt ") for name in names if name.startswith("redbolt ")]
            locks = {
                "one node": ("Lock", "ReentrantLock", "compat Lock"),
                "8 threads on 8 keys, one node": ("Lock",),
            }
            wanted = locks.get(title, ("RedLock",))
            assert ours == [f"{lock}, {engine}" for lock in wanted for engine in ("native", "pure")]
            others = names[1 : -len(ours) - 1]
            assert others == (["C baseline, reentrant"] if title == "one node" else [])
        for row in scenario["rows"]:
            assert f"| {row['row']} " in run.stdout
            if "missing" in row:
                assert row["missing"] in run.stdout
                continue
            assert set(row) >= {"targets", *fields[title]}
            ratios = {key for key in row if isinstance(row[key], dict)}
            assert all(row[key] > 0 for key in fields[title] - ratios)
            assert all(set(row[key]) == {"median", "low", "high", "per_pass"} for key in ratios)
            assert row.get("floor") == row.get("baseline")
            for target in row["targets"]:
                assert set(target) == {"target", "measured", "met"}
                assert target["target"] not in run.stdout
    for title in ("one node", "import"):
        assert any(line.startswith(f"bench: {title}") for line in run.stderr.splitlines())


def test_bad_options_are_refused() -> None:
    for options in (["--passes", "0"], ["--seconds", "-1"], ["--unix", "--nodes", "redis://127.0.0.1"]):
        run = bench(*options)
        assert run.returncode == 2
        assert "error:" in run.stderr
