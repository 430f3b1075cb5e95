"""Each mutant refers to existing code and tests, and `make mutants` counts no accidental error as a kill."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.long.mutants.catalogue import MUTANTS, Mutant
from tests.long.mutants.outcome import run_pytest

ROOT = Path(__file__).parents[2]


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
@pytest.mark.heavy
def test_text_replaced_by_a_mutant_occurs_exactly_once(mutant: Mutant) -> None:
    for change in (*mutant.native, *mutant.pure):
        text = (ROOT / change.file).read_text()
        assert text.count(change.old) == 1, change.old
        assert change.new != change.old
        assert ("MUTATED" in change.new) == change.compiled


def test_tests_referenced_by_mutants_exist() -> None:
    for test in {test for mutant in MUTANTS for test in mutant.tests}:
        file, function = test.split("::")
        assert f"def {function}(" in (ROOT / file).read_text(), test


@pytest.mark.gate
@pytest.mark.slow
def test_tests_referenced_by_mutants_are_in_the_quick_tier() -> None:
    tests = {test for mutant in MUTANTS for test in mutant.tests}
    collected = run_pytest(ROOT, "--collect-only", "--quick", *sorted(tests))
    assert tests - {line.partition("[")[0] for line in collected.output.splitlines()} == set()


SAMPLE = """
import pytest, threading

@pytest.mark.parametrize("engine_kind", ["native", "pure"])
def test_sample(engine_kind, request):
    {}
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("body", "why_not_killed"),
    [
        ("assert False", None),
        ("assert engine_kind == 'pure'", "survived on pure"),
        ("request.addfinalizer(pytest.fail)", "survived on native and pure"),
        ("engine_kind.missing", "died by accident: AttributeError"),
        (
            "t = threading.Thread(target=lambda: x); t.start(); t.join(); assert 0",
            "died by accident: NameError",
        ),
        ("assert assert", "died by accident: SyntaxError"),
    ],
)
def test_mutant_is_killed_only_by_an_ordinary_failure_on_both_engines(
    tmp_path: Path, body: str, why_not_killed: str | None
) -> None:
    (tmp_path / "test_sample.py").write_text(SAMPLE.format(body))
    found = run_pytest(tmp_path).why_not_killed()
    assert found is None if why_not_killed is None else str(found).startswith(why_not_killed), found
