"""The rules for imports that import-linter cannot check. ``importlinter.toml`` has the layers."""

import ast
import graphlib
import re
from importlib.util import resolve_name
from pathlib import Path

import pytest

import redbolt
from tests.support.docs import ROOT

SOURCES = Path(redbolt.__file__).parent
IMPORTABLE_BY_CORE = "redbolt.errors", "redbolt._base", "redbolt._redis"
CYTHON_LOCK_LOGIC = "call_sites.pxi", "steps.pxi"
"""These files implement code of `_locks`, and import it inside a function."""

CYTHON_IMPORT = re.compile(r"^( *)((?:from \S+ )?import (?:\([^)]*\)|[\w., ]+(?=$|#)))", re.MULTILINE)


def module_name(path):
    parts = path.relative_to(SOURCES.parent).with_suffix("").parts
    return ".".join(parts).removesuffix(".__init__")


MODULES = {module_name(path): path for path in SOURCES.rglob("*.py")}


def imports(node, package):
    """The modules that ``node``, a part of a module of ``package``, imports at run time."""
    if isinstance(node, ast.Import):
        yield from (alias.name for alias in node.names)
    elif isinstance(node, ast.ImportFrom):
        module = resolve_name("." * node.level + (node.module or ""), package)
        inner = (f"{module}.{alias.name}" for alias in node.names)
        yield from (name if name in MODULES else module for name in inner)
    is_for_annotations = isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING"
    for child in node.orelse if is_for_annotations else ast.iter_child_nodes(node):
        yield from imports(child, package)


@pytest.fixture(scope="module")
def graph():
    """The other modules of the package that each module imports."""
    found = {
        name: imports(ast.parse(path.read_text()), module_name(path.parent)) for name, path in MODULES.items()
    }
    return {
        name: {other for other in others if other.partition(".")[0] == "redbolt" and other != name}
        for name, others in found.items()
    }


@pytest.mark.heavy
def test_there_is_no_import_cycle(graph):
    try:
        graphlib.TopologicalSorter(graph).prepare()
    except graphlib.CycleError as error:
        pytest.fail(" imports ".join(reversed(error.args[1])), pytrace=False)


@pytest.mark.heavy
def test_no_module_imports_a_name_that_is_kept_only_for_pickles(graph):
    assert set().union(*graph.values()) - {*MODULES, "redbolt._core"} == set()


def upward_imports(cython):
    """Each part above the engines that Cython code imports, and whether the statement is indented."""
    for indent, statement in CYTHON_IMPORT.findall(cython):
        for module in imports(ast.parse(statement), "redbolt"):
            part = ".".join(module.split(".")[:2])
            if part.startswith("redbolt") and part not in IMPORTABLE_BY_CORE:
                yield part, bool(indent)


def test_core_imports_higher_layers_only_lazily_and_only_where_listed():
    found = {path.name: set(upward_imports(path.read_text())) for path in ROOT.glob("_core/*.p[xy][idx]")}
    listed = {file: {("redbolt._locks", True)} for file in CYTHON_LOCK_LOGIC}
    assert {file: upward for file, upward in found.items() if upward} == listed


@pytest.mark.parametrize(
    ("cython", "expected"),
    [
        ("from redbolt._redis.protocol import commands\nimport os\nfrom data cimport *", []),
        ("import redbolt._locks.backends as backends  # why", [("redbolt._locks", False)]),
        (
            "cdef f():\n    from redbolt import (\n        errors,\n        lease,\n    )",
            [("redbolt.lease", True)],
        ),
    ],
)
def test_cython_import_scanner_reports_only_upward_imports(cython, expected):
    assert list(upward_imports(cython)) == expected


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("def f():\n    import redbolt.sql", ["redbolt.sql"]),
        ("from . import sql", ["redbolt.sql"]),
        ("lazy from redbolt.sql import Lock", ["redbolt.sql"]),
        ("if TYPE_CHECKING:\n    from redbolt import sql", []),
        ("if TYPE_CHECKING:\n    pass\nelse:\n    import redbolt.sql", ["redbolt.sql"]),
    ],
)
def test_import_scanner_includes_local_imports_but_not_type_checking_imports(source, expected):
    assert list(imports(ast.parse(source), "redbolt")) == expected
