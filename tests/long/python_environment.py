"""Set up ``.venv-oldest`` or ``.venv-newest``, with the oldest or the newest supported Python."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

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


def main(age):
    supported = re.findall(r"Python :: (3\.\d+)", Path("pyproject.toml").read_text())
    version = {"oldest": supported[0], "newest": supported[-1]}[age]
    python = interpreter(version)
    if python is None:
        return f"Python {version} was not found: put python{version} or micromamba on the PATH"
    venv = Path(f".venv-{age}")
    if not (venv / "bin" / f"python{version}").exists():
        shutil.rmtree(venv, ignore_errors=True)
    return 0 if succeeds("make", f"{venv}/.deps", f"PYTHON={python}", f"VENV={venv}") else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
