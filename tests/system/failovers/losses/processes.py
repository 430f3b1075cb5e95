"""A parent process that forks workers. They get their set-up through its input, and end when that closes."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from tests.support import old_release
from tests.support.clients import eventually
from tests.system.failovers.servers import STEP_TIMEOUT
from tests.system.recovery.process import ENVIRONMENT, ROOT


class WorkerGroup:
    """Runs ``module``, on an earlier release if one is given. The ``stack`` kills what is left of it."""

    def __init__(self, module: str, release: str | None, log: Path, stack: ExitStack) -> None:
        environment = {**(old_release.environment(release) if release else os.environ), **ENVIRONMENT}
        environment.pop("REDBOLT_ENGINE", None)
        with log.open("ab") as output:
            self._parent = subprocess.Popen(
                [sys.executable, "-m", module],
                cwd=ROOT,
                env=environment,
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=output,
                process_group=0,
            )
        stack.enter_context(self._parent)
        stack.callback(self._kill)

    def send(self, message: Any) -> None:
        self._parent.stdin.write(json.dumps(message).encode() + b"\n")
        self._parent.stdin.flush()

    def stop(self) -> int:
        """Let the workers finish their calls, and return the parent's exit code."""
        self._parent.stdin.close()
        eventually(lambda: self._parent.poll() is not None, STEP_TIMEOUT, "the workers end")
        return self._parent.returncode

    def _kill(self) -> None:
        if self._parent.returncode is None:  # it is not reaped yet, so the group is still ours
            with suppress(ProcessLookupError):
                os.killpg(self._parent.pid, signal.SIGKILL)
