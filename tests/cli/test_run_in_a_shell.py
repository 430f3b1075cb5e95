"""`redbolt run` where a shell has job control: pipelines, Ctrl-Z and Ctrl-C."""

from __future__ import annotations

import os
import pty
import select
import signal
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from redbolt.local import LocalNode
from tests.support.clients import SLACK, eventually, raw

pytestmark = pytest.mark.filterwarnings("ignore:.*multi-threaded.*:DeprecationWarning")
TIMEOUT = 20 * SLACK
RUN = f"{sys.executable} -m redbolt run"
PROMPT = "READY> "
CTRL_C, CTRL_Z = "\x03", "\x1a"


class Shell:
    """An interactive shell on a terminal of its own."""

    def __init__(self, settings: dict[str, str]) -> None:
        self._pid, self._terminal = pty.fork()
        if self._pid == 0:
            os.execvpe("sh", ["sh", "-i"], {**os.environ, "PS1": PROMPT, "ENV": "", **settings})
        self._output = ""
        self.read_until(PROMPT)

    def type(self, text: str) -> None:
        os.write(self._terminal, text.encode())

    def read_until(self, text: str) -> str:
        """Read until the terminal shows ``text``, and return the output since the last call."""
        deadline = time.monotonic() + TIMEOUT
        while text not in self._output:
            assert select.select([self._terminal], [], [], max(0.0, deadline - time.monotonic()))[0], (
                self._output
            )
            self._output += os.read(self._terminal, 4096).decode()
        shown, _, self._output = self._output.partition(text)
        return shown

    def run(self, line: str) -> str:
        """Run a command line to completion, and return its output."""
        self.type(f"{line}\n")
        return self.read_until(PROMPT)

    def close(self) -> None:
        os.close(self._terminal)  # this hangs up the terminal
        os.kill(self._pid, signal.SIGKILL)
        os.waitpid(self._pid, 0)


@pytest.fixture
def shell(valkey: LocalNode) -> Iterator[Shell]:
    shell = Shell({"REDBOLT_NODE": valkey.url})
    yield shell
    shell.close()


@pytest.mark.slow
def test_pager_later_in_the_pipeline_can_read_the_terminal(shell: Shell) -> None:
    """The pager would be stopped if the command owned the terminal."""
    shell.type(f"{RUN} job -- yes | (read line; echo next''?; read key < /dev/tty; echo $key pressed)\n")
    shell.read_until("next?")
    shell.type("space\n")
    shell.read_until("space pressed")
    shell.read_until(PROMPT)


@pytest.mark.slow
def test_pager_resumes_after_the_command_has_read_the_terminal(shell: Shell) -> None:
    """A process is stopped if it reads the terminal while it is in the background."""
    command = "echo pass''word?; read x < /dev/tty; echo text; sleep 1"
    shell.type(f"{RUN} job -- sh -c '{command}' | (read line; echo $line; read line; read key < /dev/tty; ")
    shell.type("echo $key pressed)\n")
    shell.read_until("password?")
    shell.type("secret\n")
    shell.read_until("secret")
    shell.type("space\n")
    shell.read_until("space pressed")
    shell.read_until(PROMPT)


@pytest.mark.slow
def test_job_control_works_with_nested_runs(shell: Shell) -> None:
    """The outer `redbolt run` acts as the shell of the inner one."""
    shell.type(f"{RUN} one -- {RUN} two -- sh -c 'echo be''gun; read x; echo got $x; read x'\n")
    shell.read_until("begun")
    shell.type(CTRL_Z)
    shell.read_until(PROMPT)
    shell.type("fg\n")
    shell.read_until("read x")
    shell.type("a line\n")
    shell.read_until("got a line")
    shell.type(CTRL_C)
    shell.read_until(PROMPT)
    assert "code 130" in shell.run("echo code $?")


@pytest.mark.heavy
def test_command_with_redirected_stdin_can_prompt_for_a_password(shell: Shell) -> None:
    """Reading /dev/tty must not stop the command forever while it holds the lock."""
    shell.type(f"echo data | {RUN} job -- sh -c 'cat; echo pass''word?; read x < /dev/tty; echo got $x'\n")
    shell.read_until("password?")
    shell.type("secret\n")
    shell.read_until("got secret")
    shell.read_until(PROMPT)


@pytest.mark.heavy
def test_ctrl_z_stops_the_command_until_fg(shell: Shell, valkey: LocalNode) -> None:
    """The shell accepts input while the command is stopped."""
    shell.type(f"{RUN} job -- sh -c 'echo be''gun; read x; echo got $x; exit 3'\n")
    shell.read_until("begun")
    shell.type(CTRL_Z)
    shell.read_until(PROMPT)
    shell.run("echo something else")
    shell.type("fg\n")
    shell.read_until("read x")
    shell.type("a line\n")
    shell.read_until("got a line")
    shell.read_until(PROMPT)
    assert "code 3" in shell.run("echo code $?")
    assert raw(valkey, "EXISTS", "job") == 0


@pytest.mark.slow
def test_stopped_command_does_not_resume_after_its_lock_expired(
    shell: Shell, valkey: LocalNode, tmp_path: Path
) -> None:
    """Ctrl-Z stops the renewal of the lock, so it must stop the command too, even in a pipeline."""
    steps = tmp_path / "steps"
    shell.type(
        f"{RUN} job --ttl 2s -- sh -c 'while echo >> {steps}; do echo be''gun; sleep 0.05; done' | cat\n"
    )
    shell.read_until("begun")
    shell.type(CTRL_Z)
    shell.read_until(PROMPT)
    eventually(lambda: raw(valkey, "EXISTS", "job") == 0, TIMEOUT)
    size_when_stopped = steps.stat().st_size
    shell.type("fg\n")
    shell.read_until("is lost, and the command is ended")
    shell.read_until(PROMPT)
    assert steps.stat().st_size == size_when_stopped


@pytest.mark.parametrize("pipe", ["", " | cat"])
@pytest.mark.heavy
def test_ctrl_c_ends_the_script(shell: Shell, pipe: str) -> None:
    """The calling script must not continue with its next line."""
    shell.type(f'sh -c \'{RUN} job -- sh -c "read x; echo be"gun"; read x"{pipe}; echo went on\'\n\n')
    shell.read_until("begun")
    shell.type(CTRL_C)
    assert "went on" not in shell.read_until(PROMPT)
