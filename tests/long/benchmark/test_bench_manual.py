"""``python -m bench.manual`` puts each figure into its place in the READMEs and in the manual."""

import pytest

from bench import manual


def section(title, values):
    return {"title": title, "rows": [{"name": name, "value": value} for name, value in values.items()]}


OVERVIEW = {
    "sections": [
        section("A free lock, on loopback", {"redis-py": 340, "Lock": 100}),
        section(
            "A free lock, 0.5 ms away", {"redis-py": 1800, "Lock": 1200, "Lock, confirm_release=False": 1000}
        ),
        section("Workers that lock every 3 seconds", {"redis-py": 2600, "Lock": 2000}),
        section("A busy lock, 0.5 ms away", {"redis-py": 990, "Lock": 10}),
    ]
}


@pytest.mark.parametrize("page", ["README.md", "README.zh-CN.md"])
def test_the_headline_of_a_readme_gets_the_factors_of_make_bench(page, monkeypatch):
    monkeypatch.setattr(manual, "read", lambda run: OVERVIEW)
    [old] = manual.HEADLINE.findall((manual.ROOT / page).read_text(encoding="utf-8"))

    new = manual.headline(old)

    assert manual.FACTOR.findall(new) == ["99", "1.5", "1.8", "3.4", "1.3"]
    assert manual.FACTOR.split(new) == manual.FACTOR.split(old)


def test_both_readmes_have_the_same_factors():
    pages = [(manual.ROOT / page).read_text(encoding="utf-8") for page in ("README.md", "README.zh-CN.md")]

    english, chinese = (manual.FACTOR.findall(manual.HEADLINE.search(page)[0]) for page in pages)

    assert english == chinese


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

    assert variants == [f"| {manual.PLAIN_LOCK} | 20 | 1.0 |", "| with a fence | 30 | 1.5 |"]
    assert others == ["| redis-py: sale | 150 |  |", "| sale | 75 | 2.0 |"]


@pytest.mark.parametrize(("figure", "speed"), [("p50_us", "4.0"), ("sales", "0.2")])
def test_a_ratio_follows_from_the_numbers_beside_it(figure, speed):
    found = {"theirs": {figure: 400.2}, "ours": {figure: 99.6, "peer": "theirs"}}

    table = manual.speeds(("row", "figure", "speed"), found, found, figure)

    assert table.splitlines()[2:] == ["| theirs | 400 |  |", f"| ours | 100 | {speed} |"]
