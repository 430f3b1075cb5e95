"""Install redbolt into a Python for Windows, and run ``checks.py`` there, under Wine, with servers on Linux.

    python -m tests.long.windows [arguments for pytest]

Needs wine, and micromamba to fetch that Python from conda-forge. Everything is in a temporary folder.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from redbolt.local import LocalNodes

ROOT = Path(__file__).parents[3]
PIP = sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check"
PACKAGES = "pip", "pytest", "pytest-timeout", "colorama", "redis==8.2.1", "click", "cronsim", "tzdata"
# Debian's Wine 8 lacks functions that Python 3.14 calls.
FOR_WINDOWS = "--only-binary=:all:", "--platform=win_amd64", "--python-version=3.11"


def run(*command: str | Path) -> None:
    # Use a pipe: under Wine, Python fails to start with some kinds of standard stream.
    result = subprocess.run(
        command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, timeout=600
    )
    if result.returncode or "pytest" in command[:4]:
        sys.stdout.buffer.write(result.stdout)
    result.check_returncode()


def main() -> None:
    if missing := [program for program in ("wine", "micromamba") if not shutil.which(program)]:
        sys.exit(f"the tests for Windows need {' and '.join(missing)}")
    with tempfile.TemporaryDirectory() as folder, LocalNodes(3) as nodes:
        os.chdir(folder)
        shutil.copytree(ROOT / "src/redbolt", "source/src/redbolt", ignore=shutil.ignore_patterns("*.so"))
        for name in ("pyproject.toml", "setup.py", "README.md", "LICENSE"):
            shutil.copy(ROOT / name, "source")
        shutil.copy(ROOT / "tests/long/windows/checks.py", ".")
        conda = "--quiet", "--yes", "--platform=win-64", "--channel=conda-forge"
        run("micromamba", "create", *conda, f"--prefix={folder}/python", "python=3.11")
        # Remove the Linux-style `lib` folder, which would hide `Lib` under Wine.
        shutil.rmtree("python/lib", ignore_errors=True)
        run(*PIP, "install", *FOR_WINDOWS, "--no-compile", "--target=python/Lib/site-packages", *PACKAGES)
        run(*PIP, "download", *FOR_WINDOWS, "--dest=wheels", "setuptools", "Cython", "pip")
        for name in [name for name in os.environ if name.startswith(("PIP_", "PYTHON", "REDBOLT_"))]:
            del os.environ[name]
        os.environ.update(WINEPREFIX=f"{folder}/wine", WINEDEBUG="-all", WINEDLLOVERRIDES="mscoree,mshtml=")
        os.environ["SERVERS"] = " ".join(node.url for node in nodes)
        python = "wine", "python/python.exe", "-m"
        try:
            run("wine", "wineboot", "--init")
            run(*python, "pip", "install", "--no-index", "--find-links=wheels", "./source[cli,cron,embedded]")
            run(*python, "pytest", "-q", "-Werror", "--timeout=120", "checks.py", *sys.argv[1:])
        finally:
            subprocess.run(["wineserver", "--kill"])  # stops only the processes of this WINEPREFIX


if __name__ == "__main__":
    main()
