"""Run pytest, and decide whether its failures count as the detection of a mutant."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

ENGINES = ("native", "pure")
# Signs that a mutant no longer fits the code around it. They are searched in the whole output, since such an
# error in a background thread or a child process makes a test fail with an ordinary assertion.
UNRELATED_ERROR = re.compile(
    r"\b(?:Attribute|Name|UnboundLocal|Type|Import|ModuleNotFound|Syntax|Indentation)Error[:(].*"
    r"|Failed: Timeout.*"
)


class Outcome(NamedTuple):
    """The result of one pytest process."""

    status: int
    output: str

    @property
    def failures(self) -> dict[str, str]:
        """The message of each failed case. Errors in fixtures are not included."""
        return dict(re.findall(r"^FAILED (.+?)(?: - (.*))?$", self.output, re.MULTILINE))

    def why_not_killed(self) -> str | None:
        """Why the mutant does not count as killed on both engines, or None if it does."""
        if error := UNRELATED_ERROR.search(self.output):
            return f"died by accident: {error[0]}"
        if self.status == 5:
            return "none of its tests has run"
        if self.status not in (0, 1):
            return f"pytest ended with status {self.status}"
        killed = {engine for case in self.failures for engine in _engines_of(case)}
        survived = [engine for engine in ENGINES if engine not in killed]
        return f"survived on {' and '.join(survived)}" if survived else None


def _engines_of(case: str) -> set[str]:
    """Return the engine named in a case's parameters, or both engines if the case names none."""
    parameters = re.findall(r"\w+", case.partition("[")[2])
    return set(ENGINES).intersection(parameters) or set(ENGINES)


def run_pytest(folder: Path, *arguments: str, **variables: str) -> Outcome:
    """Run pytest in `folder`, on the sources there, with additional environment variables."""
    env = {**os.environ, "PYTHONPATH": str(folder / "src"), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    env |= {"COLUMNS": "320", **variables}  # pytest cuts the messages in its summary to this width
    env.pop("PYTHONDONTWRITEBYTECODE", None)  # cache bytecode: compiling takes longer than most tests
    options = ["-q", "-rfE", "--tb=short", "--color=no", "-p", "timeout", "--timeout=60"]
    command = [sys.executable, "-m", "pytest", *options, *arguments]
    result = subprocess.run(
        command, cwd=folder, env=env, stdin=subprocess.DEVNULL, capture_output=True, text=True
    )
    return Outcome(result.returncode, result.stdout + result.stderr)
