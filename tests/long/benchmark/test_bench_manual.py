"""``python -m bench.manual`` puts each figure into the right cell of both READMEs."""

import re

import pytest

from bench import manual
from bench.workers.shop import LUA_WITH_ID, REDIS_PY, TAKE

MEASURED = {
    manual.REDIS_PY_BLOCK: {"p50_us": 1200.4},
    manual.PLAIN: {"p50_us": 30.0},
    REDIS_PY: {"sales": 2000.0, "share": 0.01},
    "Lock": {"sales": 1000.0, "share": 0.99},
    LUA_WITH_ID: {"sales": 5000.0, "share": 0.6},
    TAKE: {"sales": 19000.0, "share": 0.4},
    "limits, moving window": {"p50_us": 40.0},
    "redbolt RateLimiter, native": {"p50_us": 50.0},
}


@pytest.mark.parametrize("page", ["README.md", "README.zh-CN.md"])
def test_the_table_of_a_readme_gets_the_new_figures(page, monkeypatch):
    monkeypatch.setattr(manual, "rows", lambda run, title: MEASURED)
    old = manual.TABLE.search((manual.ROOT / page).read_text(encoding="utf-8"))[0]

    body = [line.strip("| ").split(" | ") for line in manual.headline(old).splitlines()[2:]]

    assert [re.findall(r"\d+(?:,\d+)?%?", f"{cells[2]} {cells[3]}") for cells in body] == [
        ["1,200", "30"],
        ["2,000", "1%", "1,000", "99%"],
        ["5,000", "60%", "19,000", "40%"],
        ["40", "50"],
    ]
    assert [cells[4] for cells in body] == ["redbolt", f"**{body[1][1]}**", "redbolt", f"**{body[3][1]}**"]
