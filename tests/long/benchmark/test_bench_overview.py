"""The overview that ``make bench`` prints."""

import json
import subprocess
import sys

import pytest

from bench.manual import ROOT
from bench.overview import catalogue, readme_figures
from tests.long.benchmark.helpers import bench
from tests.support.clients import raw
from tests.support.ports import free_port

SHORT_RUN = "overview --seconds 0.4"
ONE_PASS_PROGRAM = """
import json, sys, redis
from bench.switch import occasional
occasional.ROWS = (occasional.LOCK,)
client = redis.Redis.from_url(sys.argv[1])
url = f"{sys.argv[1]}?client_name=worker"
occasional.measure(url, "name:", 1, lambda: print(json.dumps(client.client_list())))
"""


def test_overview_fits_in_99_lines_of_100_columns():
    lines = bench(SHORT_RUN).stdout.splitlines()

    assert 25 < len(lines) <= 99
    assert max(map(len, lines)) <= 100
    assert all(network in "".join(lines) for network in ("on loopback", "+0.5 ms RTT"))
    for title, names in {
        "Workers that lock every 3 seconds, +0.5 ms RTT": ["redis-py", "after install()", "Lock"],
        "Uncontended RedLock on 5 servers, +0.5 ms RTT": ["redlock-py", "RedLock"],
    }.items():
        [section] = (each for each in "\n".join(lines).split("\n\n") if each.startswith(title))
        assert [row[:32].strip() for row in section.splitlines() if " us" in row] == names


def test_nested_blocks_report_22_round_trips_by_default_and_2_unconfirmed():
    [section] = json.loads(bench(f"{SHORT_RUN} --rows nested --json -").stdout)["sections"]

    assert section["id"] == "nested-blocks"
    round_trips = {row["name"]: row["text"].partition("; ")[2] for row in section["rows"]}
    assert round_trips == {"default": "22 trips", "confirm_reentry=False": "2 trips"}
    assert [bool(row["verdict"]) for row in section["rows"]] == [False, True]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("pattern", "section_id", "title"),
    [
        ("under.a.lock", "sales-under-a-lock", readme_figures.LOCK_SALES),
        ("no.added.RTT", "lock-sales-with-no-added-rtt", readme_figures.LOOPBACK_SALES),
        ("1,000.items", "sales-of-1-000-items", readme_figures.CATALOGUE_SALES),
    ],
)
def test_each_lock_sales_section_has_its_own_name_id_and_title(pattern, section_id, title):
    [section] = json.loads(bench(f"{SHORT_RUN} --rows {pattern} --json -").stdout)["sections"]

    assert section["id"] == section_id
    assert section["title"].startswith(title)
    kinds = {row["name"]: row["kind"] for row in section["rows"] if row["value"] is not None}
    assert kinds.items() >= {"redis-py": "peer", "after install()": "ours", "Lock": "ours"}.items()


def test_each_plotted_title_matches_one_section_of_a_real_run():
    results = json.loads(bench(f"{SHORT_RUN} --rows sales --json -").stdout)

    titles = [panel.section for panel in readme_figures.PANELS if panel.section.startswith("Sales")]
    assert [readme_figures.section(results, title) for title in titles] == results["sections"]


@pytest.mark.parametrize("stored", [{b"0": b"1", b"7": b"1"}, {b"0": b"1", b"7": b"2"}, {b"0": b"2"}])
def test_catalogue_with_a_wrong_count_raises_an_error(stored):
    catalogue.verify_counts([0, 7, 0], {b"0": b"2", b"7": b"1"})

    with pytest.raises(RuntimeError, match="updates were lost"):
        catalogue.verify_counts([0, 7, 0], stored)


def test_progress_names_each_section_when_stderr_is_a_pipe():
    assert bench(f"{SHORT_RUN} --rows uncontended.*loopback").stderr.splitlines() == [
        "bench: measuring 1/2: uncontended lock on loopback",
        "bench: measuring 2/2: uncontended RedLock on loopback",
    ]


def test_filter_that_matches_no_section_lists_the_sections():
    assert "sales under a RedLock" in bench("overview --rows nothing", status=1).stderr


def test_overview_leaves_the_keys_on_a_user_server_unchanged(valkey):
    raw(valkey, "SET", "theirs", "1")

    sections = json.loads(bench(f"{SHORT_RUN} --nodes {valkey.url} --json -").stdout)["sections"]

    assert [bool(section["rows"]) for section in sections] == [
        True,
        True,
        True,
        False,
        True,
        True,
        True,
        True,
    ]
    assert {len(row["per_pass"]) for each in sections[-4:] for row in each["rows"] if row["value"]} == {5}
    assert raw(valkey, "KEYS", "*") == [b"theirs"]


def test_the_connections_of_occasional_workers_stay_open_and_idle(valkey):
    output = subprocess.check_output(
        [sys.executable, "-c", ONE_PASS_PROGRAM, valkey.url], cwd=ROOT, timeout=120
    )

    assert max(int(each["idle"]) for each in json.loads(output) if each["name"] == "worker") >= 2


def test_unreachable_server_gives_a_one_line_error():
    url = f"redis://127.0.0.1:{free_port()}"

    [line] = bench(f"--quick --nodes {url}", status=1).stderr.splitlines()

    assert url in line


FAILING_LOCKS = """
import redbolt
def refuse(lock):
    raise redbolt.NodesUnavailable("the server is unavailable")
redbolt.ReentrantLock.__enter__ = refuse
"""


@pytest.mark.gate
def test_exit_code_is_1_if_rows_fail():
    assert "2 of redbolt's rows failed" in bench(f"{SHORT_RUN} --rows nested", FAILING_LOCKS, status=1).stderr
