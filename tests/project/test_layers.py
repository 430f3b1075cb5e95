"""Modules import only from their own layer and from lower ones, and there are no import cycles."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path

import redbolt

SOURCES = Path(redbolt.__file__).parent
LAYERS = [
    "_base",
    "_redis",
    "_clients",
    "_engine",
    "_waiting",
    "_holders",
    "_profile",
    "_operations",
    "_transaction",
    "_lock",
    "_jobs",
    "_idempotent",
]
"""From the lowest to the highest layer."""


def name_of(path: Path) -> str:
    parts = path.relative_to(SOURCES.parent).with_suffix("").parts
    return ".".join(parts).removesuffix(".__init__")


MODULES = {
    name_of(path): path
    for path in SOURCES.rglob("*.py")
    if not path.read_text().startswith('"""Pickles of earlier versions')  # only `pickle` imports these
}


def imports(node: ast.AST) -> Iterator[str]:
    """The modules that are imported when this one is; not those for type checkers or inside functions."""
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.If) and "TYPE_CHECKING" in ast.dump(child.test):
            continue
        if isinstance(child, ast.ImportFrom) and child.module is not None:
            inner = [f"{child.module}.{alias.name}" for alias in child.names]
            yield from (name if name in MODULES else child.module for name in inner)
        elif isinstance(child, ast.Import):
            yield from (alias.name for alias in child.names)
        elif not isinstance(child, (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda)):
            yield from imports(child)


GRAPH = {
    name: {other for other in imports(ast.parse(path.read_text())) if other in MODULES and other != name}
    for name, path in MODULES.items()
}


def layer_of(name: str) -> int | None:
    package = name.split(".")[1] if "." in name else ""
    return LAYERS.index(package) if package in LAYERS else None


def test_imports_go_downward() -> None:
    upward = [
        f"{name} imports {other}"
        for name, others in GRAPH.items()
        for other in others
        if (here := layer_of(name)) is not None and (there := layer_of(other)) is not None and there > here
    ]
    assert not upward
    assert {layer_of(name) for name in GRAPH} >= set(range(len(LAYERS)))


def test_no_import_is_a_circle() -> None:
    done: set[str] = set()

    def visit(name: str, path: tuple[str, ...]) -> None:
        assert name not in path, " imports ".join([*path[path.index(name) :], name])
        if name not in done:
            for other in GRAPH[name]:
                visit(other, (*path, name))
            done.add(name)

    for name in GRAPH:
        visit(name, ())
