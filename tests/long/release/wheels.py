"""Build the sdist and the wheels of a release, and install them as users do."""

from __future__ import annotations

import os
import re
import shutil
import sys
import tarfile
import tempfile
import zipfile
from pathlib import Path

from redbolt.local import LocalNodes
from tests.long.release.pypi_readme import PYPI_README, use_pypi_readme
from tests.long.release.tools import PYPROJECT, ROOT, TOOLS, ReleaseCheckError, run, uv
from tests.long.release.workflow_dry_run import TAG

DIST = ROOT / "dist"
NOT_SHIPPED = (".ci/", ".git", ".python-version")  # prefixes of paths that only the repository needs
GENERATED = ("PKG-INFO", "setup.cfg", "src/redbolt.egg-info/", "_core/hiredis/", PYPI_README)


def clone_for_release(folder: Path) -> None:
    """Clone the repository, and add the README for PyPI. Every wheel inherits it from the sdist."""
    run("git", "clone", "--quiet", ROOT, folder)
    use_pypi_readme(folder, TAG)


def build_sdist() -> Path:
    """Build the sdist from a clean clone, and check that its files match the committed files."""
    shutil.rmtree(DIST, ignore_errors=True)
    with tempfile.TemporaryDirectory() as folder:
        clone_for_release(Path(folder))
        run(sys.executable, "-m", "build", "--sdist", "--outdir", DIST, folder)
    [sdist] = DIST.glob("*.tar.gz")
    with tarfile.open(sdist) as archive:
        shipped = {member.name.partition("/")[2] for member in archive if member.isfile()}
    committed = set(run("git", "ls-files").splitlines())
    if missing := {name for name in committed - shipped if not name.startswith(NOT_SHIPPED)}:
        raise ReleaseCheckError(f"not in the sdist: {sorted(missing)}")
    if extra := {name for name in shipped - committed if not name.startswith(GENERATED)}:
        raise ReleaseCheckError(f"in the sdist, but not committed: {sorted(extra)}")
    run(TOOLS / "twine", "check", "--strict", sdist)
    return sdist


def build_wheel(python: str, sdist: Path, folder: Path, **environment: str) -> Path:
    """Build a wheel from the sdist into ``dist``, offline. Native wheels go through `_repair_wheel`."""
    tools = folder / "tools"
    uv("venv", "--quiet", "--python", python, tools)
    uv("pip", "install", "--quiet", "--python", tools, *PYPROJECT["build-system"]["requires"])
    options = ("--no-index", "--no-deps", "--no-build-isolation", "--wheel-dir", folder)
    run(
        tools / "bin" / "python", "-m", "pip", "wheel", *options, sdist,
        PIP_NO_INDEX="1", PIP_FIND_LINKS="", **environment,
    )  # fmt: skip
    [wheel] = folder.glob("*.whl")
    if not wheel.name.endswith("-none-any.whl"):
        wheel = _repair_wheel(wheel, folder / "repaired")
        _check_exported_symbols(wheel, folder)
    run(TOOLS / "twine", "check", "--strict", wheel)
    return Path(shutil.copy(wheel, DIST))


def _repair_wheel(wheel: Path, folder: Path) -> Path:
    """On Linux, run auditwheel to give the wheel the oldest compatible platform tag."""
    if sys.platform != "linux":
        return wheel
    command = PYPROJECT["tool"]["cibuildwheel"]["linux"]["repair-wheel-command"]
    program, *options = (word.format(dest_dir=folder, wheel=wheel) for word in command.split())
    run(TOOLS / program, *options, PATH=f"{TOOLS}{os.pathsep}{os.environ['PATH']}")
    [repaired] = folder.glob("*.whl")
    return repaired


def _check_exported_symbols(wheel: Path, folder: Path) -> None:
    """Check that the extension module exports only its init function."""
    with zipfile.ZipFile(wheel) as archive:
        [name] = [name for name in archive.namelist() if name.endswith(".so")]
        module = archive.extract(name, folder)
    options = ["-gU"] if sys.platform == "darwin" else ["-D", "--defined-only"]
    exported = [line.split()[-1].lstrip("_") for line in run("nm", *options, module).splitlines()]
    if exported != ["PyInit__core"]:
        raise ReleaseCheckError(f"{wheel.name} exports {exported}")


def install(python: str, folder: Path, *arguments: str | Path, **environment: str) -> Path:
    """Install something into a new environment, and return its interpreter."""
    uv("venv", "--quiet", "--python", python, folder)
    uv("pip", "install", "--quiet", "--python", folder, *arguments, **environment)
    return folder / "bin" / "python"


def install_with(interpreter: Path, installer: str, *arguments: str | Path) -> None:
    """Install something by pip or uv into the environment of an interpreter."""
    if installer == "uv":
        uv("pip", "install", "--quiet", "--python", interpreter, *arguments)
    else:
        run(interpreter, "-m", "pip", "install", "--quiet", *arguments)


def engine_of(python: Path, folder: Path) -> str:
    """The result of ``redbolt.engine()`` in an environment."""
    return run(python, "-c", "import redbolt; print(redbolt.engine())", cwd=folder).strip()


def readme_extras() -> str:
    """The extras in the README's install command, with their brackets."""
    readme = (ROOT / "README.md").read_text(encoding="utf-8")
    [extras] = re.findall(r'^pip install "(?:\.|redbolt)(\[.*\])"', readme, re.MULTILINE)
    return extras


def run_readme(python: Path, folder: Path) -> None:
    """Run the README's demo and programs, and check each ``print``'s output against its trailing comment."""
    run(python.with_name("redbolt"), "demo", cwd=folder)

    programs = re.findall(r"```python\n(.*?)```", (ROOT / "README.md").read_text(), re.DOTALL)
    if not programs:
        raise ReleaseCheckError("the README has no programs")
    with LocalNodes() as nodes:
        for program in programs:
            # Django users already have Django; the earlier programs must run without it.
            if "django" in program:
                install_with(python, "uv", "django")
            printed = run(python, "-c", program.replace("redis://localhost:6379", nodes[0].url), cwd=folder)
            if not all(line in printed for line in re.findall(r"print\(.*\)  # (.*)", program)):
                raise ReleaseCheckError(f"a program of the README printed {printed!r}:\n{program}")
