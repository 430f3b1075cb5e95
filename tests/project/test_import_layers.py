"""Modules import only from their own layer and from lower ones, and there are no import cycles.

Imports inside functions count. Those under ``TYPE_CHECKING`` serve only annotations, and may point anywhere.
The public modules, such as ``lease.py``, belong to no layer. The native engine has the layer of the pure one.
"""

from __future__ import annotations

import ast
import graphlib
import re
from collections.abc import Iterator
from importlib.util import resolve_name
from pathlib import Path

import pytest

import redbolt
from tests.support.docs import ROOT

SOURCES = Path(redbolt.__file__).parent
PURE = "redbolt._redis.pure"
LAYERS = [
    "_base",
    "_redis",
    "_clients",
    "_engine",
    "_pure",
    "_holders",
    "_waiting",
    "_profile",
    "_operations",
    "_transaction",
    "_lock",
    "_until_commit",
    "_jobs",
    "_stock",
    "_idempotent",
    "_limiter",
    "_sessions",
    "_sql",
    "_zookeeper",
    "asyncio",
    "compat",
    "_admin",
    "_local",
    "_cli",
    "_pyinstaller",
]
"""From the lowest to the highest layer."""

IMPORTABLE_BY_CORE = {*LAYERS[: LAYERS.index("_pure")], "node"}
ALLOWED_UPWARD_IMPORTS = {
    "call_sites.pxi": {"_holders"},
    "steps.pxi": {"_waiting", "_holders", "_operations", "lease"},
}
"""These files are Cython implementations of code in higher layers, and import those layers inside a
function.
"""

CYTHON_IMPORT = re.compile(r"^( *)((?:from \S+ )?import (?:\([^)]*\)|[\w., ]+(?=$|#)))", re.MULTILINE)


def module_name(path: Path) -> str:
    parts = path.relative_to(SOURCES.parent).with_suffix("").parts
    return ".".join(parts).removesuffix(".__init__")


MODULES = {module_name(path): path for path in SOURCES.rglob("*.py")}


def imports(node: ast.AST, package: str) -> Iterator[str]:
    """The modules that ``node``, a part of a module of ``package``, imports."""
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
def graph() -> dict[str, list[str]]:
    """The other modules of the package that each module imports."""
    found = {
        name: imports(ast.parse(path.read_text()), module_name(path.parent)) for name, path in MODULES.items()
    }
    return {name: sorted(MODULES.keys() & set(others) - {name}) for name, others in found.items()}


def layer_of(name: str) -> int | None:
    package = name.split(".")[1] if "." in name else ""
    return LAYERS.index(package) if package in LAYERS else None


@pytest.mark.heavy
def test_no_module_imports_from_a_higher_layer(graph) -> None:
    upward = [
        f"{name} imports {other}"
        for name, others in graph.items()
        for other in others
        if (own_layer := layer_of(name)) is not None
        and (other_layer := layer_of(other)) is not None
        and other_layer > own_layer
    ]
    assert not upward, "\n".join(upward)


def upward_imports(cython: str) -> Iterator[tuple[str, bool]]:
    """Each higher layer or public module that Cython code imports, and whether the statement is indented."""
    for indent, statement in CYTHON_IMPORT.findall(cython):
        for module in imports(ast.parse(statement), "redbolt"):
            package, _, inner = module.partition(".")
            part = inner.partition(".")[0]
            if package == "redbolt" and part not in IMPORTABLE_BY_CORE:
                yield part, bool(indent)


def test_core_imports_higher_layers_only_lazily_and_only_where_listed() -> None:
    found = {path.name: set(upward_imports(path.read_text())) for path in ROOT.glob("_core/*.p[xy][idx]")}
    listed = {file: {(part, True) for part in parts} for file, parts in ALLOWED_UPWARD_IMPORTS.items()}
    assert {file: upward for file, upward in found.items() if upward} == listed


@pytest.mark.parametrize(
    ("cython", "expected"),
    [
        ("from redbolt._redis.protocol import commands\nimport os\nfrom data cimport *", []),
        ("import redbolt._locks.redis.base.base as base  # why", [("_lock", False)]),
        ("cdef f():\n    from redbolt import (\n        node,\n        lease,\n    )", [("lease", True)]),
    ],
)
def test_cython_import_scanner_reports_only_upward_imports(cython, expected) -> None:
    assert list(upward_imports(cython)) == expected


def test_every_package_is_listed_as_a_layer() -> None:
    assert {path.parent.name for path in SOURCES.glob("*/__init__.py")} == set(LAYERS)


@pytest.mark.heavy
def test_there_is_no_import_cycle(graph) -> None:
    try:
        graphlib.TopologicalSorter(graph).prepare()
    except graphlib.CycleError as error:
        pytest.fail(" imports ".join(reversed(error.args[1])), pytrace=False)


@pytest.mark.parametrize(
    ("package", "source", "expected"),
    [
        (
            "redbolt",
            "def f():\n    import redbolt._locks.redis.types.lock",
            ["redbolt._locks.redis.types.lock"],
        ),
        ("redbolt", "from . import lock", ["redbolt._locks.redis.types.lock"]),
        ("redbolt", "if TYPE_CHECKING:\n    from redbolt._redis.pure import pool", []),
        (
            "redbolt",
            "if TYPE_CHECKING:\n    pass\nelse:\n    import redbolt._locks.redis.types.lock",
            ["redbolt._locks.redis.types.lock"],
        ),
        (PURE, "def f():\n    from redbolt._redis.pure import pool", ["redbolt._redis.pure.pool"]),
    ],
)
def test_import_scanner_includes_local_imports_but_not_type_checking_imports(
    package, source, expected
) -> None:
    assert list(imports(ast.parse(source), package)) == expected
