"""Set up ``.venv-newest`` with the newest supported Python."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

VENV = Path(".venv-newest")
CACHE = Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache"), "redbolt")


def succeeds(*command):
    return subprocess.run(command, check=False).returncode == 0


def interpreter(version):
    """A Python of this version, from the PATH or from conda-forge; None if there is none."""
    found = shutil.which(f"python{version}")
    if found and succeeds(found, "--version"):
        return found

    folder = CACHE / f"python-{version}"
    if not folder.exists() and shutil.which("micromamba"):
        succeeds("micromamba", "create", "-q", "-y", "-p", folder, "-c", "conda-forge", f"python={version}")
    return shutil.which("python", path=folder / "bin")


def main():
    version = re.findall(r"Python :: (3\.\d+)", Path("pyproject.toml").read_text())[-1]
    python = interpreter(version)
    if python is None:
        return f"Python {version} was not found: put python{version} or micromamba on the PATH"
    if not (VENV / "bin" / f"python{version}").exists():
        shutil.rmtree(VENV, ignore_errors=True)
    return 0 if succeeds("make", f"{VENV}/.deps", f"PYTHON={python}", f"VENV={VENV}") else 1


if __name__ == "__main__":
    sys.exit(main())
