"""``python -m bench.manual`` puts each figure into its place in the READMEs and in the manual."""

import json
import re
import sys
from unittest.mock import Mock

import pytest

from bench import manual
from bench.overview import readme_figures
from tests.long.benchmark.results import overview, write_results

PAGES = *manual.READMES, manual.PERFORMANCE
RESULT = re.compile(r"\d\s*(?:times|x\b|%|µs|us\b|倍)|\d,\d{3}|(?:twice|half) as")
"""How prose would state a result."""


def read(folder, page):
    return (folder / page).read_text(encoding="utf-8")


def prose(text):
    """A page without the parts that a run rewrites."""
    if "## Method" not in text:
        return readme_figures.SPEED_TABLE.sub("", text)
    for part in manual.TABLE, manual.METHOD_PARAGRAPH:
        text = part.sub("", text)
    return text


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """The results of a finished run."""
    write_results(tmp_path / "manual")
    monkeypatch.setattr(manual, "FOLDER", tmp_path / "manual")
    monkeypatch.setattr(manual, "measure", Mock(side_effect=AssertionError("a part has no results")))
    monkeypatch.setattr(sys, "argv", ["manual", "--resume", "--trial"])
    return tmp_path / "manual"


@pytest.fixture
def rewritten(folder):
    manual.write_pages(folder)
    return folder


@pytest.mark.parametrize("page", manual.READMES)
def test_a_run_gives_a_readme_its_figures(page, rewritten):
    [table] = readme_figures.SPEED_TABLE.findall(read(rewritten, page))

    assert [row.strip("| ").split(" | ")[2:] for row in table.splitlines()] == [
        ["redlock-py: 9,043 µs", "1,856 µs", "4.9x"],
        ["redis-py: 89 µs", "23 µs", "3.9x"],
        ["redis-py: 1,625 µs", "1,395 µs", "1.2x"],
        ["redis-py: 822 ms<br>`sleep=0.005`: 67 ms", "103 ms", "8.0x<br>0.7x"],
        ["redis-py: 289", "289", "1.0x"],
        ["redlock-py: 49", "118", "2.4x"],
        ["Lua script: 2,877", "4,514", "1.6x"],
    ]


def test_a_run_leaves_no_old_figure_in_the_manual(rewritten):
    old, new = (read(each, manual.PERFORMANCE) for each in (manual.ROOT, rewritten))

    assert all(re.search(r"77,?7|7\.7", table) for table in manual.TABLE.findall(new))
    assert re.findall(r"(?m)^\|.*\n(?=\|---)", new) == re.findall(r"(?m)^\|.*\n(?=\|---)", old)


def test_workers_table_takes_every_cell_from_the_workers_run(folder):
    assert manual.workers().splitlines()[2:] == ["| Stock.take" + " | 77,777 (50%)" * 2 + " |"]


@pytest.mark.parametrize(("is_optimised", "build"), [(True, "an"), (False, "not an")])
def test_the_method_says_that_all_figures_are_from_one_run(is_optimised, build, folder, monkeypatch):
    monkeypatch.setattr(manual, "is_optimised", lambda: is_optimised)

    manual.write_pages(folder)

    said = " ".join(manual.METHOD_PARAGRAPH.search(read(folder, manual.PERFORMANCE))[0].split())
    assert said.startswith("All figures on this page and in the README were measured on 2026-12-31: Intel")
    assert f"CPython 3.11.2, {build} optimised build; valkey 9.1.2" in said


def test_a_run_of_the_overview_keeps_the_tables_and_says_that_they_are_older(rewritten, monkeypatch):
    whole = read(rewritten, manual.PERFORMANCE)
    monkeypatch.setattr(manual, "ROOT", rewritten)
    monkeypatch.setattr(manual, "describe_run", lambda: "on another day.")
    monkeypatch.setattr(manual, "tables", Mock(side_effect=AssertionError("they were not measured")))

    for _ in range(2):
        manual.write_pages(rewritten, only_overview=True)

    page = read(rewritten, manual.PERFORMANCE)
    assert manual.TABLE.findall(page) == manual.TABLE.findall(whole)
    said = " ".join(manual.METHOD_PARAGRAPH.search(page)[0].split())
    assert "measured on another day. All other figures were measured on 2026-12-31: Intel" in said


@pytest.mark.parametrize("page", PAGES)
def test_prose_stays_and_states_no_result(page, rewritten):
    old = prose(read(manual.ROOT, page))

    assert prose(read(rewritten, page)) == old
    assert RESULT.findall(old) == []


def test_rewritten_pages_can_be_rewritten_again(rewritten, tmp_path, monkeypatch):
    monkeypatch.setattr(manual, "ROOT", rewritten)

    manual.write_pages(tmp_path)

    assert [read(tmp_path, page) for page in PAGES] == [read(rewritten, page) for page in PAGES]


@pytest.mark.peers
def test_a_run_writes_the_pages_and_both_plots(folder):
    manual.main()

    plot = read(folder, "docs/overview.svg")
    assert all(f"<!-- {text} -->" in plot for text in ("redbolt RedLock", "9,043 µs", "alternatives"))
    assert read(folder, "docs/workers.svg") == "the new plot"
    assert all("9,043" in read(folder, page) for page in manual.READMES)


@pytest.mark.parametrize("theirs", [1 / 3, 1, 3])
@pytest.mark.parametrize("ours", [1 / 3, 1, 3])
def test_no_bar_is_a_sliver_and_each_is_to_scale_or_marked(theirs, ours):
    results = overview()
    for section in results["sections"]:
        for row in section["rows"]:
            row["value"] = row["value"] and row["value"] * (ours if row["kind"] == "ours" else theirs)
            row["text"] = str(row["value"])

    for panel in readme_figures.panels(results):
        bars = panel["rows"]
        shortest = min(bars, key=lambda bar: bar["length"])
        full_width = float(shortest["text"]) / shortest["length"]
        assert shortest["length"] >= 0.12
        for bar in bars:
            length = float(bar["text"]) / full_width
            assert bar["length"] == pytest.approx(min(length, 1))
            assert bar["is_cut"] == (length > 1.000001)


def test_the_plot_names_redbolt_at_its_bars_and_leaves_out_a_row_that_did_not_run():
    results = overview()
    readme_figures.section(results, readme_figures.LOCK_SALES)["rows"][1]["value"] = None

    quorum, *_, sales, _, stock = (
        [bar["label"] for bar in panel["rows"]] for panel in readme_figures.panels(results)
    )

    assert quorum == ["redlock-py", "redbolt RedLock"]
    assert sales == ["redis-py", "redbolt Lock", "redbolt transaction"]
    assert stock == ["Lua script", "redbolt Stock.take"]


def test_the_tables_of_uses_do_not_repeat_the_gain_of_a_plain_lock(monkeypatch):
    found = {
        "C baseline": {"p50_us": 10},
        "redis-py": {"p50_us": 80},
        manual.PLAIN_LOCK: {"p50_us": 20, "peer": "redis-py"},
        "acquire() and release()": {"p50_us": 19, "peer": "redis-py"},
        "with a fence": {"p50_us": 30, "peer": "redis-py"},
        "redis-py: sale": {"p50_us": 150},
        "sale": {"p50_us": 75, "peer": "redis-py: sale"},
    }
    monkeypatch.setattr(manual, "rows", lambda run, title: found)

    variants, others = (table.splitlines()[2:] for table in manual.usage_tables())

    assert variants == ["| with a fence | 1.5 |"]
    assert others == ["| redis-py: sale | 150 |  |", "| sale | 75 | 2.0 |"]


@pytest.mark.parametrize(("figure", "speed"), [("p50_us", "4.0"), ("sales", "0.2")])
def test_a_ratio_follows_from_the_numbers_beside_it(figure, speed):
    found = {"theirs": {figure: 400.2}, "ours": {figure: 99.6, "peer": "theirs"}}

    table = manual.speeds(("row", "figure", "speed"), found, found, figure)

    assert table.splitlines()[2:] == ["| theirs | 400 |  |", f"| ours | 100 | {speed} |"]


def test_each_row_of_the_overview_is_the_median_of_three_runs(folder):
    for name, value in zip(manual.OVERVIEWS, (9, 1, 4), strict=True):
        results = overview()
        results["sections"][0]["rows"][0]["value"] = value
        (folder / f"{name}.json").write_text(json.dumps(results))

    assert manual.overview()["sections"][0]["rows"][0]["value"] == 4
