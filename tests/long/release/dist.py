"""Build and check the sdist, the pure wheel, and a wheel for each CPython of this machine.

    python -m tests.long.release.dist [--pythons 3.12 3.14] [--no-tests]

Each wheel is built from the sdist without network, and tested where there is no compiler. The sdist, the
native wheels for this machine and the pure one stay in ``dist``.
"""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path

from tests.long.release.tools import ROOT, SETTINGS, TOOLS, Failure, parser_of, pythons, run, step, supported
from tests.long.release.wheels import (
    DIST,
    build_sdist,
    build_wheel,
    engine_of,
    install,
    install_again,
    readme_extras,
    run_readme,
)

PLATFORMS = [
    ("linux", "x86_64", ("manylinux_x86_64", "musllinux_x86_64")),
    ("linux", "aarch64", ("manylinux_aarch64", "musllinux_aarch64")),
    ("macos", "x86_64", ("macosx_x86_64",)),
    ("macos", "arm64", ("macosx_arm64",)),
]
NO_COMPILER = {"CC": "false", "CXX": "false"}


def check_identifiers() -> str:
    """cibuildwheel builds a wheel for each supported Python on each platform, and no other."""
    count = 0
    for platform, arch, tags in PLATFORMS:
        options = ("--platform", platform, "--archs", arch, "--print-build-identifiers")
        names = set(run(TOOLS / "cibuildwheel", *options).split())
        wanted = {f"cp{version.replace('.', '')}-{tag}" for version in supported() for tag in tags}
        if names != wanted:
            raise Failure(f"cibuildwheel would build {sorted(names)}, not {sorted(wanted)}")
        count += len(names)
    return f"{count} native wheels"


def check_native(python: str, sdist: Path, tests: bool) -> str:
    """The native wheel for one interpreter, installed where there is no compiler."""
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        wheel = build_wheel(python, sdist, folder, REDBOLT_REQUIRE_CORE="1")
        return f"{wheel.name}, {check_installed(python, wheel, folder, tests, 'native', 'pure')}"


def check_pure(python: str, sdist: Path, tests: bool) -> str:
    """The wheel for all other systems."""
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        wheel = build_wheel(python, sdist, folder, REDBOLT_PURE="1")
        return f"{wheel.name}, {check_installed(python, wheel, folder, tests, 'pure')}"


def check_installed(python: str, wheel: Path, folder: Path, tests: bool, *engines: str) -> str:
    """Install a wheel without a compiler, and test it away from the sources."""
    needed = SETTINGS["dependency-groups"]["installed"]
    binary = ("--only-binary", ":all:")
    redbolt = f"{wheel}{readme_extras()}"
    interpreter = install(python, folder / "installed", *binary, redbolt, *needed, **NO_COMPILER)
    run_readme(interpreter, folder)
    # Copies, as in cibuildwheel: through a link, the tests could reach the rest of the repository.
    run("cp", "-R", *SETTINGS["tool"]["cibuildwheel"]["test-sources"], folder)
    options = () if tests else ("--collect-only",)  # that imports all of it
    return run(interpreter, "-m", "tests.installed", *engines, *options, cwd=folder).splitlines()[-1]


def check_choice(python: str) -> str:
    """Of the wheels in ``dist``, installers take the native one that fits, or else the pure one."""
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        interpreter = install(python, folder / "installed", "pip", *SETTINGS["project"]["dependencies"])
        tag = run(interpreter, "-c", "import sys; print('-cp%d%d-' % sys.version_info[:2])").strip()
        others = folder / "others"
        others.mkdir()
        for wheel in DIST.glob("*.whl"):
            if tag not in wheel.name:
                (others / wheel.name).symlink_to(wheel)
        options = ("--no-index", "--no-deps", "redbolt", "--find-links")
        for links, engine in ((others, "pure"), (DIST, "native")):
            for installer in (("pip", "--force-reinstall"), ("uv", "--reinstall", "--no-cache")):
                install_again(interpreter, *installer, *options, links)
                if not (choice := engine_of(interpreter, folder)).startswith(engine):
                    raise Failure(f"{installer[0]} installed an engine that is {choice}, not {engine}")
    return "pip and uv take the native wheel, or else the pure one"


def check_repository(python: str, installer: str) -> str:
    """Install from a git URL, as from GitHub, and run the README's programs."""
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        interpreter = install(python, folder / "installed", "pip")
        install_again(interpreter, installer, f"redbolt{readme_extras()} @ git+file://localhost{ROOT}")
        run_readme(interpreter, folder)
        if not (choice := engine_of(interpreter, folder)).startswith("native"):
            raise Failure(f"the engine is {choice}")
    return choice


def main() -> int:
    arguments = parser_of("release-dist", __doc__).parse_args()
    tests = not arguments.no_tests
    try:
        step("cibuildwheel", check_identifiers)
        sdist = step("sdist", build_sdist)
        found = pythons(arguments.pythons)
        for version, python in found.items():
            step(f"CPython {version}", check_native, python, sdist, tests)
        python = next(reversed(found.values()))
        step("other systems", check_pure, python, sdist, tests)
        step("choice of a wheel", check_choice, python)
        for installer in ("pip", "uv"):
            step(f"{installer} install git+...", check_repository, python, installer)
    except Failure as failure:
        print(f"FAILED\n{failure}")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
