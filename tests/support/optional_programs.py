"""Finds optional programs, including those that Debian installs outside ``PATH``."""

from __future__ import annotations

import os
import shutil
from glob import glob

OUTSIDE_PATH = [*glob("/usr/lib/postgresql/*/bin"), "/usr/sbin"]


def find_program(name: str) -> str | None:
    """Return the path of a program, or None. Under `.ci/bare`, only ``PATH`` is searched."""
    folders = [] if os.environ.get("REDBOLT_TEST_BARE") else OUTSIDE_PATH
    return shutil.which(name, path=os.pathsep.join([*folders, *os.get_exec_path()]))
