"""redbolt runs from a zip archive and on later Pythons, and compiles on a system with few headers."""

from __future__ import annotations

import re
import subprocess
import sys
import tomllib
import zipfile
from pathlib import Path

import pytest

import redbolt
from redbolt._redis.engine.choice import load
from tests import installed

ROOT = Path(__file__).parents[2]
PACKAGE = Path(redbolt.__file__).parent

# Simulates Python 3.16, which is expected to stop setting __loader__, __package__ and __cached__.
WITHOUT_OLD_ATTRIBUTES = """
import importlib._bootstrap, sys

set_attributes = importlib._bootstrap._init_module_attrs

def set_fewer(spec, module, **options):
    set_attributes(spec, module, **options)
    if spec.name.startswith("redbolt"):
        for name in "__loader__", "__package__", "__cached__":
            vars(module).pop(name, None)
    return module

importlib._bootstrap._init_module_attrs = set_fewer
"""
SMOKE_TEST = """
sys.path.insert(0, sys.argv[1])
import redbolt.local
from redbolt._cli import main

assert redbolt.__file__.startswith(sys.argv[1])
with redbolt.local.LocalNodes() as nodes:
    with redbolt.ReentrantLock(nodes[0].url, "name", node_timeout=10) as lock:
        print("held:", lock.owned(), flush=True)
    sys.argv[1:] = "run", "--node", nodes[0].url, "name", "--", "echo", "ran"
    main()
"""


@pytest.mark.slow
@pytest.mark.gate
@pytest.mark.every_case
@pytest.mark.parametrize("location", ["folder", "archive"])
@pytest.mark.heavy
def test_package_works_without_deprecated_module_attributes(location, tmp_path, monkeypatch):
    monkeypatch.delenv("REDBOLT_ENGINE", raising=False)  # no extension can be imported from an archive
    path = PACKAGE.parent
    if location == "archive":
        path = tmp_path / "packages.zip"
        with zipfile.ZipFile(path, "w") as archive:
            for file in *PACKAGE.rglob("*.py"), *PACKAGE.rglob("*.lua"):
                archive.write(file, file.relative_to(PACKAGE.parent))

    command = [sys.executable, "-c", WITHOUT_OLD_ATTRIBUTES + SMOKE_TEST, path]
    result = subprocess.run(command, capture_output=True, text=True, check=False)

    assert (result.returncode, result.stdout) == (0, "held: True\nran\n"), result.stderr


def test_no_module_reads_a_deprecated_attribute_of_modules():
    deprecated = re.compile("__(?:loader|package|cached)__(?! = )")  # an assignment will go on working
    assert [file for file in PACKAGE.rglob("*.py") if deprecated.search(file.read_text())] == []


def test_the_core_includes_no_header_of_the_kernel():
    kernel_header = re.compile(r"""(?:include|extern from)\s*["<]+(?:linux|asm|asm-generic)/""")
    sources = list(ROOT.glob("_core/*.[hp]*"))
    assert ROOT / "_core/portable.h" in sources
    assert [file.name for file in sources if kernel_header.search(file.read_text())] == []


def test_the_wheels_keep_the_compiler_flags_of_python():
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["cibuildwheel"]
    for section in settings, settings["linux"], settings["macos"], *settings["overrides"]:
        assert "CFLAGS" not in section.get("environment", {})


def test_a_wheel_whose_native_engine_has_no_tls_fails_its_test(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)  # the wheel's test must run outside the source tree
    monkeypatch.setenv("REDBOLT_ENGINE", "native")
    monkeypatch.setattr(load("native"), "why_no_tls", lambda: "no headers")

    assert installed.find_engine_problem(["native", "pure"]) == "the native engine has no TLS: no headers"
