"""The table has a row for each lock class, and the manual has the sentence for each exempt cell."""

import inspect
from fnmatch import fnmatchcase

import redbolt
from tests.support.docs import ROOT
from tests.system.safety_options.exceptions import LIMITS, REJECTED, WARNED
from tests.system.safety_options.scene import ON_A_QUORUM
from tests.system.safety_options.table import CELLS, PATHS


def test_manual_names_each_limit():
    def text_of(page):
        return " ".join((ROOT / "docs" / page).read_text().split())

    assert [limit for limit in LIMITS.values() if limit.sentence not in text_of(limit.page)] == []


def test_each_exception_names_cells_of_the_table():
    for where in (*REJECTED, *WARNED, *LIMITS):
        own = {str(cell.path) for cell in CELLS if cell.option in where.options.split()}
        for pattern in where.patterns:
            assert any(fnmatchcase(path, pattern) for path in own), (where.options, pattern)


def test_each_public_class_that_acquires_has_a_row():
    public = {name: getattr(redbolt, name) for name in redbolt.__all__}
    locks = {name for name, kind in public.items() if inspect.isclass(kind) and hasattr(kind, "acquire")}
    in_table = {path.kind or path.title for path in PATHS} | set(ON_A_QUORUM.values())
    assert len(locks) > 8
    assert locks - {"ReadWriteLock"} <= in_table  # its rows are "read" and "write"
