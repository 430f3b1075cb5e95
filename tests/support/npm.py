"""Lock libraries from npm as peers: install their pinned packages, and run one of them in a Node process."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

from .peers import INSTALL_TIMEOUT, PeerProcess, build_once, environment

__all__ = ["Peer", "installed", "missing"]

ROOT = Path(__file__).parents[2]
PEERS = ROOT / "tests/long/interop/peers"
PINNED = ("package.json", "package-lock.json")
OLDEST_NODE = 26


def missing() -> str | None:
    """The reason why peers cannot run on this machine; None if they can."""
    for command in ("node", "npm"):
        if shutil.which(command) is None:
            return f"{command} is not installed (.ci/toolchain installs Node)"
    version = subprocess.run(["node", "--version"], capture_output=True, text=True, env=environment()).stdout
    if int(version.strip().lstrip("v").partition(".")[0] or 0) < OLDEST_NODE:
        return f"node {version.strip()} is too old: the peers need {OLDEST_NODE} or newer"
    return None


def installed(store: Path = ROOT / "build" / "npm", limit: float = INSTALL_TIMEOUT) -> Path:
    """Return the folder with the pinned packages in ``node_modules``, and install them if necessary; see
    `build_once`.
    """
    # node-redisson's peer dependency is a compiler, which it does not use at run time.
    argv = ["npm", "ci", "--omit=peer", "--ignore-scripts", "--no-audit", "--no-fund", "--no-update-notifier"]
    return build_once(store, {name: (PEERS / name).read_bytes() for name in PINNED}, argv, limit)


class Peer(PeerProcess):
    """A Node process that runs ``tests/long/interop/peers/<driver>.mjs``.

    Args:
        driver: the name of a driver, or the path of one.
        modules: the folder that holds ``node_modules``; default: `installed`.
    """

    def __init__(self, driver: str | Path, modules: Path | None = None) -> None:
        script = driver if isinstance(driver, Path) else PEERS / f"{driver}.mjs"
        super().__init__(script.stem, ["node", str(script), str(modules or installed())])
