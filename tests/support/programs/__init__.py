"""Programs that the tests run as separate processes, and the functions that run them.

Each module is one program. Its functions are scenarios; an argument selects the one to run.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import signal
import subprocess
import sys
import warnings
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from tests.support.clients import SLACK
from tests.support.programs.failures import failure

__all__ = ["expect", "finish", "main", "program", "send_line"]

# Programs that depend on what an interpreter has imported or loaded, or that the test waits for as a child.
_IN_NEW_INTERPRETER = {
    "daemons", "exit_while_holding", "exit_while_renewing", "footprint", "hidden_openssl", "interpreters",
    "many_processes", "pauses_and_clock_steps",
}  # fmt: skip
_GREENLETS = re.compile("greenlet|gevent|eventlet")  # they must patch before any import


def main(scenarios: Mapping[str, Any]) -> None:
    """Run one scenario and write its result, if it has one, as JSON to standard output."""
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell's background jobs ignore SIGINT
    # As in pyproject.toml. Only `daemons.forks` checks that no thread is left at a fork.
    warnings.filterwarnings("ignore", ".*is multi-threaded, use of fork", DeprecationWarning)
    scenario, arguments = json.loads(sys.argv[1])
    result = scenarios[scenario](**arguments)
    if result is not None:
        print(json.dumps(result), flush=True)


@contextlib.contextmanager
def program(
    name: str,
    scenario: str,
    flags: Sequence[str] = (),
    environment: Mapping[str, str] | None = None,
    server_variables: Mapping[str, str] | None = None,
    **arguments: Any,
) -> Iterator[subprocess.Popen[str]]:
    """Start a program. At the end of the block it is killed with all processes that it forked.

    Args:
        name, scenario: the module and its function.
        flags: for the interpreter.
        environment: variables to add.
        server_variables: variables to add that only a start reads, and that many programs share.
        arguments: of the scenario.
    """
    from tests.support import forked  # not at the top: each program imports this module

    call = json.dumps([scenario, arguments])
    with forked.Popen(
        [sys.executable, *flags, "-m", f"tests.support.programs.{name}", call],
        new_interpreter=name in _IN_NEW_INTERPRETER or bool(_GREENLETS.search(name + call)),
        server_variables=server_variables,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env={**os.environ, **(server_variables or {}), **(environment or {})},
        start_new_session=True,  # in its own process group
    ) as process:
        try:
            yield process
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def expect(process: subprocess.Popen[str], line: str) -> None:
    """Wait until the program writes this line."""
    assert process.stdout is not None
    if (found := process.stdout.readline()) != f"{line}\n":
        output, errors = process.communicate()
        raise failure(f"not {line!r}, but:\n{found}{output}{errors}", process.returncode, errors)


def send_line(process: subprocess.Popen[str]) -> None:
    """Send a line to a program that waits for one."""
    assert process.stdin is not None
    process.stdin.write("\n")
    process.stdin.flush()


def finish(process: subprocess.Popen[str], limit: float = 30, code: int = 0, may_lose: str = "") -> str:
    """Wait at most ``limit`` seconds (x SLACK) for the program to end. Check its exit code, and that it wrote
    nothing to standard error. The failure is a `TimingFailure` if the program only timed out.

    Args:
        may_lose: a regular expression for the names of the locks whose loss it may log there.

    Returns:
        What it wrote to standard output.
    """
    try:
        output, errors = process.communicate(timeout=limit * SLACK)
    except subprocess.TimeoutExpired as late:
        late.add_note(f"its standard error:\n{(late.stderr or b'').decode(errors='replace')}")
        raise
    if may_lose:
        errors = re.sub(rf"(?m)^LockLost: lock '(?:{may_lose})' (?:was|is) lost.*\n", "", errors)
    if (process.returncode, errors) != (code, ""):
        raise failure(f"it ended with {process.returncode}:\n{output}{errors}", process.returncode, errors)
    return output
