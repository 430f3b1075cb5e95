"""Installs pinned versions of other libraries and tools on demand, in separate folders under build/peers."""

from __future__ import annotations

import fcntl
import hashlib
import os
import platform
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

__all__ = ["Unavailable", "node_modules", "python", "site_packages"]

PINS = Path(__file__).parents[1] / "pins"
BUILD_DIR = PINS.parent.parent / "build" / "peers"
INSTALL_TIMEOUT = 600
"""The timeout for each installation command, in seconds."""


class Unavailable(Exception):
    """Something cannot be installed or started on this machine; the message gives the reason in one line."""


def python(name: str, pins: Path = PINS, build_dir: Path = BUILD_DIR) -> Path:
    """Return the interpreter of a virtual environment with the packages of pins/NAME.txt."""
    requirements = pins / f"{name}.txt"
    folder = build_dir / name
    interpreter = folder / "bin" / "python"
    with _rebuild_if_stale(folder, [requirements], sys.version, sys.base_prefix) as stale:
        if stale or not interpreter.exists():
            _clear(folder)
            _run("venv", [sys.executable, "-m", "venv", "--without-pip", str(folder)])
            install = ["--disable-pip-version-check", "install", "--quiet", "--retries", "2"]
            pip = [sys.executable, "-m", "pip", "--python", str(interpreter)]
            _run("pip", [*pip, *install, "--requirement", str(requirements)])
    return interpreter


def site_packages(name: str) -> str:
    """Return the folder that has the packages of pins/NAME.txt."""
    return str(next(python(name).parents[1].glob("lib/*/site-packages")))


def node_modules(name: str, pins: Path = PINS, build_dir: Path = BUILD_DIR) -> Path:
    """Return the node_modules folder with the packages of pins/NAME/package-lock.json."""
    for program in ("node", "npm"):
        if shutil.which(program) is None:
            raise Unavailable(f"needs Node, and `{program}` is not on PATH")
    folder = build_dir / name
    modules = folder / "node_modules"
    files = [pins / name / "package.json", pins / name / "package-lock.json"]
    with _rebuild_if_stale(folder, files) as stale:
        if stale or not modules.exists():
            _clear(folder)
            for file in files:
                shutil.copy(file, folder)
            _run(
                "npm",
                ["npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund", "--fetch-retries=1"],
                folder,
            )
    return modules


@contextmanager
def _rebuild_if_stale(folder: Path, files: Sequence[Path], *build_inputs: str) -> Iterator[bool]:
    """Yield whether the environment must be rebuilt, and mark it as up to date if the block succeeds.

    A second process that needs the same environment waits until the first one has created it.
    """
    key = repr((platform.platform(), build_inputs, [file.read_bytes() for file in files])).encode()
    digest = hashlib.sha256(key).hexdigest()
    folder.parent.mkdir(parents=True, exist_ok=True)
    stamp = folder / ".made-from"
    with folder.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield not (stamp.exists() and stamp.read_text() == digest)
        stamp.write_text(digest)


def _clear(folder: Path) -> None:
    print(f"bench: installing {folder.name} in {folder}", file=sys.stderr, flush=True)
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()


def _run(tool: str, command: Sequence[str], folder: Path | None = None) -> None:
    """Run an installation command, and raise `Unavailable` if it fails or times out."""
    with subprocess.Popen(
        command,
        cwd=folder,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,  # pip starts a second process, which has to be killed with it
    ) as process:
        try:
            output, _ = process.communicate(timeout=INSTALL_TIMEOUT)
        except subprocess.TimeoutExpired:
            raise Unavailable(f"{tool} took longer than {INSTALL_TIMEOUT} s") from None
        finally:
            if process.returncode is None:
                os.killpg(process.pid, signal.SIGKILL)

    if process.returncode:
        lines = [line.strip() for line in output.splitlines() if line.strip()] or ["no output"]
        errors = [line for line in lines if line.startswith(("ERROR", "npm error"))]
        reason = "; ".join(line[:100] for line in errors[:2] or lines[-1:])
        raise Unavailable(f"{tool} failed: {reason}")
