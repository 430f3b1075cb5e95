"""``python -m bench.manual`` writes the measured figures into the READMEs and the manual."""

import json
import re
import sys
from unittest.mock import Mock

import pytest

from bench import manual
from bench.overview import readme_figures
from tests.long.benchmark.fake_results import overview, write_results

DASH = "\N{EN DASH}"
HEADLINE_PAGES = *manual.READMES, manual.PERFORMANCE
PAGES = *manual.READMES, manual.PERFORMANCE, manual.QUEUE
RESULT_IN_PROSE = re.compile(r"\d\s*(?:times|x\b|%|µs|us\b|倍)|\d,\d{3}|(?:twice|half) as")
"""Matches a benchmark result that is stated in prose."""


def read(folder, page):
    return (folder / page).read_text(encoding="utf-8")


def prose(text):
    """Return a page's text without the parts that a benchmark run rewrites."""
    if "## Method" not in text:
        return readme_figures.FIGURE_TABLE.sub("", manual.FLEET_TABLE.sub("", text))
    for part in manual.TABLE, manual.METHOD_PARAGRAPH:
        text = part.sub("", text)
    return text


def figures(text):
    """Return the cells of a page's headline tables, without their headings and labels."""
    rows = (row for table in readme_figures.FIGURE_TABLE.findall(text) for row in table.splitlines()[2:])
    return [row.strip("| ").split(" | ")[1:] for row in rows]


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """A folder with the fake results of a finished benchmark run."""
    write_results(tmp_path / "manual")
    monkeypatch.setattr(manual, "FOLDER", tmp_path / "manual")
    monkeypatch.setattr(manual, "measure", Mock(side_effect=AssertionError("a part has no results")))
    monkeypatch.setattr(sys, "argv", ["manual", "--resume", "--trial"])
    return tmp_path / "manual"


@pytest.fixture
def rewritten_folder(folder):
    manual.write_pages(folder)
    return folder


@pytest.mark.parametrize("page", HEADLINE_PAGES)
def test_headline_tables_are_filled_with_the_measured_figures(page, rewritten_folder):
    one_server = [
        ["89 µs", "41 µs", "**23 µs**"],
        ["150 µs", "80 µs", "**70 µs**"],
        ["1,625 µs", "1,429 µs", "**1,395 µs**"],
        ["3,000 µs", "n/a", "**2,100 µs**"],
        ["1,000", "1,200", "**1,300**"],
        ["289", "**300**", "289"],
        ["3,000", "**3,300**", "2,000"],
        ["**1,200 ms**"] * 3,
        ["**3**"] * 3,
        ["**77,777**"] * 3,
        ["**5.2**"] * 3,
        ["**77,777**"] * 3,
    ]
    others = [
        ["9,043 µs", "**1,856 µs**"],
        ["49", "**118**"],
        ["289", "**626**"],
        ["2,877", "**4,514**"],
        ["210", "**420**"],
        ["2,100", "**4,200**"],
        ["**900**", "800"],
        ["**9,000**", "8,000"],
    ]

    expected = one_server if page in manual.READMES else one_server + others
    assert figures(read(rewritten_folder, page)) == expected


@pytest.mark.parametrize(
    ("columns", "expected"),
    [
        pytest.param([[100, 100, 100], [50, 55, 60]], ["100", "**55**"], id="a fifth"),
        pytest.param([[100, 100, 100], [50, 55, 61]], ["100", f"**50{DASH}61**"], id="over a fifth"),
        pytest.param([[100, 200, 400], [50, 100, 200]], ["200", "**100**"], id="steady ratio"),
        pytest.param([[40, 50, 90], [60, 61, 62]], [f"40{DASH}90", f"60{DASH}62"], id="overlap"),
        pytest.param([[30, 50, 55], [60, 61, 62]], [f"**30{DASH}55**", f"60{DASH}62"], id="no overlap"),
        pytest.param([[40, 50, 90], [0, 0, 0], [0, 0, 0]], ["50", "**0**", "**0**"], id="no timeouts"),
        pytest.param([[0, 5, 9], [0, 0, 1]], [f"0{DASH}9", f"0{DASH}1"], id="no ratio"),
    ],
)
def test_cell_shows_a_range_if_its_ratio_differs_by_over_a_fifth(columns, expected):
    assert readme_figures.cells(readme_figures.Comparison(columns)) == expected


def test_ranges_reach_the_pages_and_survive_a_second_write(folder, tmp_path, monkeypatch):
    slow_run = overview()
    readme_figures.section(slow_run, readme_figures.STOCK_SALES)["rows"][1]["value"] = 2000
    (folder / "overview-2.json").write_text(json.dumps(slow_run))
    gunicorn = manual.read("gunicorn")
    gunicorn["scenarios"][1]["rows"][0]["per_pass"][0]["timeouts"] = 9
    (folder / "gunicorn.json").write_text(json.dumps(gunicorn))

    manual.write_pages(folder)
    monkeypatch.setattr(manual, "ROOT", folder)
    manual.write_pages(tmp_path)

    assert ["2,877", f"2,000{DASH}4,514"] in figures(read(folder, manual.PERFORMANCE))
    for page in HEADLINE_PAGES:
        assert ["**3**", "**3**", f"**3{DASH}9**"] in figures(read(folder, page))
        assert read(tmp_path, page) == read(folder, page)


def test_performance_page_opens_with_the_figures_of_the_readme():
    readme, page = (figures(read(manual.ROOT, name)) for name in ("README.md", manual.PERFORMANCE))

    assert page[: len(readme)] == readme


@pytest.mark.parametrize("page", manual.READMES)
def test_readme_names_the_versions_that_its_figures_show(page):
    method = read(manual.ROOT, manual.PERFORMANCE).partition("## Method")[2].replace("\n", " ")
    version = re.search(r"They show (redbolt [\d.]+\d)", method)[1]
    python = re.search(r"C(Python \d+\.\d+)", method)[1]

    assert re.search(rf"{re.escape(version)}.*{re.escape(python)}", read(manual.ROOT, page))


def test_every_table_of_the_manual_gets_new_figures_and_keeps_its_headings(rewritten_folder):
    old, new = (read(each, manual.PERFORMANCE) for each in (manual.ROOT, rewritten_folder))

    other_tables = manual.TABLE.findall(readme_figures.FIGURE_TABLE.sub("", new))
    assert all(re.search(r"77,?7|7\.7", table) for table in other_tables)
    assert re.findall(r"(?m)^\|.*\n(?=\|---)", new) == re.findall(r"(?m)^\|.*\n(?=\|---)", old)


def test_queue_page_gets_the_figures_of_the_mixed_fleet(rewritten_folder):
    [table] = manual.FLEET_TABLE.findall(read(rewritten_folder, manual.QUEUE))

    assert table.splitlines()[2:] == ["| redis-py, `sleep=0.005` | `Lock` | 77% |"]


@pytest.mark.parametrize(("tail", "speed"), [(1, "1.0"), (2, "0.50"), (100, "0.010"), (0, "n/a")])
def test_saturated_table_shows_a_longer_wait_as_a_lower_speed(tail, speed, monkeypatch):
    monkeypatch.setattr(manual, "rows", lambda *_: {"Lock": {"sales": 40, "share": 0.96, "tail": tail}})

    assert f"| Lock | 40 (96%; {speed}) |" in manual.saturated()


def test_workers_table_shows_sales_fairness_and_requests(folder):
    assert manual.workers().splitlines()[2:] == ["| Lock" + " | 77,777 (50%; 5.2)" * 2 + " |"]


def test_contenders_table_shows_calls_as_code(folder):
    assert manual.contenders().splitlines()[3] == "| threads, `lock.update()` | 77,777 | 1.0 |"


@pytest.mark.parametrize(("is_optimised", "build"), [(True, "an"), (False, "not an")])
def test_method_section_states_the_date_machine_and_build_of_the_run(
    is_optimised, build, folder, monkeypatch
):
    monkeypatch.setattr(manual, "is_optimised", lambda: is_optimised)

    manual.write_pages(folder)

    origin = " ".join(manual.METHOD_PARAGRAPH.search(read(folder, manual.PERFORMANCE))[0].split())
    assert origin.startswith("All figures on this page and in the README were measured on 2026-12-31: Intel")
    assert f"2 cores; CPython 3.11.2, {build} optimised build; valkey 9.1.2" in origin


def test_overview_only_run_keeps_the_other_tables_and_their_date(rewritten_folder, monkeypatch):
    full_run_page = read(rewritten_folder, manual.PERFORMANCE)
    monkeypatch.setattr(manual, "ROOT", rewritten_folder)
    monkeypatch.setattr(manual, "describe_run", lambda: "on another day.")
    monkeypatch.setattr(
        manual, "tables", Mock(side_effect=AssertionError("the tables were rebuilt without new measurements"))
    )

    for _ in range(2):
        manual.write_pages(rewritten_folder, only_overview=True)

    page = read(rewritten_folder, manual.PERFORMANCE)
    assert manual.TABLE.findall(page) == manual.TABLE.findall(full_run_page)
    origin = " ".join(manual.METHOD_PARAGRAPH.search(page)[0].split())
    assert "measured on another day. All other figures were measured on 2026-12-31: Intel" in origin


@pytest.mark.parametrize("page", PAGES)
def test_prose_is_not_rewritten_and_contains_no_benchmark_result(page, rewritten_folder):
    old = prose(read(manual.ROOT, page))

    assert prose(read(rewritten_folder, page)) == old
    assert RESULT_IN_PROSE.findall(old) == []


def test_rewriting_the_pages_is_idempotent(rewritten_folder, tmp_path, monkeypatch):
    monkeypatch.setattr(manual, "ROOT", rewritten_folder)

    manual.write_pages(tmp_path)

    assert [read(tmp_path, page) for page in PAGES] == [read(rewritten_folder, page) for page in PAGES]


@pytest.mark.peers
def test_a_run_writes_the_pages_and_all_plots(folder):
    manual.main()

    plot = read(folder, "docs/overview.svg")
    assert all(f"<!-- {text} -->" in plot for text in ("redbolt RedLock", "9,043 µs", "alternatives"))
    assert plot.count('id="axes_') == 12
    assert read(folder, "docs/headline.svg").count('id="axes_') == 5
    assert read(folder, "docs/workers.svg") == "the new plot"
    assert all("1,625" in read(folder, page) for page in manual.READMES)


@pytest.mark.parametrize("peer_factor", [1 / 3, 1, 3])
@pytest.mark.parametrize("redbolt_factor", [1 / 3, 1, 3])
def test_plot_bars_have_a_minimum_length_and_are_to_scale_or_marked_as_truncated(peer_factor, redbolt_factor):
    results = overview()
    for section in results["sections"]:
        for row in section["rows"]:
            row["value"] = row["value"] and row["value"] * (
                redbolt_factor if row["kind"] == "ours" else peer_factor
            )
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


def test_plot_labels_redbolt_bars_and_omits_unmeasured_rows():
    results = overview()
    readme_figures.section(results, readme_figures.LOCK_SALES)["rows"][1]["value"] = None

    quorum, *_, sales, loopback_sales, catalogue, _, _, stock = (
        [bar["label"] for bar in panel["rows"]] for panel in readme_figures.panels(results)
    )

    assert quorum == ["redlock-py", "redbolt RedLock"]
    assert sales == ["redis-py", "redbolt install()", "redbolt Lock", "redbolt transaction"]
    assert loopback_sales == ["redis-py", "redbolt install()", "redbolt Lock"]
    assert catalogue == ["redis-py", "redbolt install()", "redbolt Lock"]
    assert stock == ["Lua script", "redbolt Stock.take"]


def test_usage_tables_omit_the_speedup_of_a_plain_lock(monkeypatch):
    rows = {
        "C baseline": {"p50_us": 10},
        "redis-py": {"p50_us": 80},
        manual.PLAIN_LOCK: {"p50_us": 20, "peer": "redis-py"},
        "acquire() and release()": {"p50_us": 19, "peer": "redis-py"},
        "with a fence": {"p50_us": 30, "peer": "redis-py"},
        "redis-py: sale": {"p50_us": 150},
        "sale": {"p50_us": 75, "peer": "redis-py: sale"},
    }
    monkeypatch.setattr(manual, "rows", lambda run, title: rows)

    variants, others = (table.splitlines()[2:] for table in manual.usage_tables())

    assert variants == ["| with a fence | 0.67 |"]
    assert others == ["| redis-py: sale | 6,667 |  |", "| sale | 13,333 | 2.0 |"]


@pytest.mark.parametrize(
    ("figure", "expected"),
    [
        ("p50_us", ["| theirs | 2,499 |  |", "| ours | 10,040 | 4.0 |"]),
        ("sales", ["| theirs | 400 |  |", "| ours | 100 | 0.25 |"]),
    ],
)
def test_speed_ratio_matches_the_rounded_figures_in_the_table(figure, expected):
    rows = {"theirs": {figure: 400.2}, "ours": {figure: 99.6, "peer": "theirs"}}

    table = manual.speeds(("row", "figure", "speed"), rows, rows, figure)

    assert table.splitlines()[2:] == expected


def test_each_row_of_the_overview_is_the_median_of_three_runs(folder):
    for name, value in zip(manual.OVERVIEWS, (9, 1, 4), strict=True):
        results = overview()
        results["sections"][0]["rows"][0]["value"] = value
        (folder / f"{name}.json").write_text(json.dumps(results))

    assert manual.overview()["sections"][0]["rows"][0]["value"] == 4
