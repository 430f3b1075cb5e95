"""The source of release 77e3ceb, for tests that run its processes beside those of the current code."""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

__all__ = ["RELEASE", "environment", "run", "source"]

RELEASE = "77e3ceb"
ROOT = Path(__file__).parents[2]


def source():
    """The folder that contains the release's package. The first call extracts it from git into `build/`."""
    folder = ROOT / "build" / "releases" / RELEASE
    if folder.exists():
        return folder
    archive = subprocess.run(["git", "archive", RELEASE, "src"], cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        raise RuntimeError(
            f"this test needs commit {RELEASE}: use a git clone, and run `git fetch --unshallow` in a shallow"
            f" one ({archive.stderr.decode().strip()})"
        )
    folder.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=folder.parent) as scratch:
        subprocess.run(["tar", "-xf", "-", "-C", scratch], input=archive.stdout, check=True)
        try:
            Path(scratch, "src").rename(folder)
        except OSError:
            if not folder.exists():  # otherwise another test process was faster
                raise
    return folder


def environment():
    """The environment of a Python process that imports the release, with the pure engine."""
    return {**os.environ, "PYTHONPATH": str(source()), "REDBOLT_ENGINE": "pure"}


def run(*arguments):
    """Run Python with these arguments on the release, and return its output as bytes."""
    command = [sys.executable, *arguments]
    return subprocess.check_output(command, cwd=ROOT, env=environment(), timeout=60)
