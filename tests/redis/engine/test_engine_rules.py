"""Each rule of the engine contract names the tests that check it."""

from __future__ import annotations

import ast
import re
from pathlib import Path

import pytest

from redbolt._redis.engine import contract
from tests.support.selection import NOT_QUICK

RULES = re.split(r"\n(?=\d+\. )", contract.__doc__ or "")[1:]


def is_quick(source: str, name: str) -> bool:
    test = next(node for node in ast.parse(source).body if getattr(node, "name", None) == name)
    markers = {ast.unparse(node).removeprefix("pytest.mark.") for node in test.decorator_list}
    return "heavy" not in markers and ("every_case" in markers or markers.isdisjoint(NOT_QUICK))


@pytest.mark.heavy
def test_each_contract_rule_cites_existing_tests_including_a_quick_test() -> None:
    sources = [path.read_text() for path in Path(__file__).parents[2].rglob("test_*.py")]
    known = {name: source for source in sources for name in re.findall(r"def (test_\w+)", source)}
    assert len(RULES) == 24
    for rule in RULES:
        named = re.findall(r"`(test_\w+)`", rule)
        assert set(named) <= set(known), rule
        assert any(is_quick(known[name], name) for name in named), rule
