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
LIMIT = 20 * SLACK
RUN = f"{sys.executable} -m redbolt run"
PROMPT = "READY> "
CTRL_C, CTRL_Z = "\x03", "\x1a"


class Shell:
    """An interactive shell on a terminal of its own."""

    def __init__(self, settings: dict[str, str]) -> None:
        self._pid, self._terminal = pty.fork()
        if self._pid == 0:
            os.execvpe("sh", ["sh", "-i"], {**os.environ, "PS1": PROMPT, "ENV": "", **settings})
        self._seen = ""
        self.until(PROMPT)

    def type(self, text: str) -> None:
        os.write(self._terminal, text.encode())

    def until(self, text: str) -> str:
        """Read until the terminal shows a text, and return what it has shown since the last call."""
        deadline = time.monotonic() + LIMIT
        while text not in self._seen:
            assert select.select([self._terminal], [], [], max(0.0, deadline - time.monotonic()))[0], (
                self._seen
            )
            self._seen += os.read(self._terminal, 4096).decode()
        shown, _, self._seen = self._seen.partition(text)
        return shown

    def run(self, line: str) -> str:
        """Run a line to its end, and return what it has shown."""
        self.type(f"{line}\n")
        return self.until(PROMPT)

    def close(self) -> None:
        os.close(self._terminal)  # hangs up
        os.kill(self._pid, signal.SIGKILL)
        os.waitpid(self._pid, 0)


@pytest.fixture
def shell(valkey: LocalNode) -> Iterator[Shell]:
    shell = Shell({"REDBOLT_NODE": valkey.url})
    yield shell
    shell.close()


@pytest.mark.slow
def test_a_pager_behind_the_command_can_read(shell: Shell) -> None:
    """It was stopped, because the command had the terminal."""
    shell.type(f"{RUN} job -- yes | (read line; echo next''?; read key < /dev/tty; echo $key pressed)\n")
    shell.until("next?")
    shell.type("space\n")
    shell.until("space pressed")
    shell.until(PROMPT)


@pytest.mark.slow
def test_a_pager_goes_on_when_the_command_has_read(shell: Shell) -> None:
    """Whoever reads without having the terminal is stopped."""
    command = "echo pass''word?; read x < /dev/tty; echo text; sleep 1"
    shell.type(f"{RUN} job -- sh -c '{command}' | (read line; echo $line; read line; read key < /dev/tty; ")
    shell.type("echo $key pressed)\n")
    shell.until("password?")
    shell.type("secret\n")
    shell.until("secret")
    shell.type("space\n")
    shell.until("space pressed")
    shell.until(PROMPT)


@pytest.mark.slow
def test_two_locks(shell: Shell) -> None:
    """Each `redbolt run` is the shell of the next one."""
    shell.type(f"{RUN} one -- {RUN} two -- sh -c 'echo be''gun; read x; echo got $x; read x'\n")
    shell.until("begun")
    shell.type(CTRL_Z)
    shell.until(PROMPT)
    shell.type("fg\n")
    shell.until("read x")
    shell.type("a line\n")
    shell.until("got a line")
    shell.type(CTRL_C)
    shell.until(PROMPT)
    assert "code 130" in shell.run("echo code $?")


def test_a_command_with_a_file_as_input_asks_for_a_password(shell: Shell) -> None:
    """It was stopped for ever, and kept the lock."""
    shell.type(f"echo data | {RUN} job -- sh -c 'cat; echo pass''word?; read x < /dev/tty; echo got $x'\n")
    shell.until("password?")
    shell.type("secret\n")
    shell.until("got secret")
    shell.until(PROMPT)


def test_ctrl_z_stops_the_command_until_fg(shell: Shell, valkey: LocalNode) -> None:
    """Nothing could be typed any more."""
    shell.type(f"{RUN} job -- sh -c 'echo be''gun; read x; echo got $x; exit 3'\n")
    shell.until("begun")
    shell.type(CTRL_Z)
    shell.until(PROMPT)
    shell.run("echo something else")
    shell.type("fg\n")
    shell.until("read x")
    shell.type("a line\n")
    shell.until("got a line")
    shell.until(PROMPT)
    assert "code 3" in shell.run("echo code $?")
    assert raw(valkey, "EXISTS", "job") == 0


@pytest.mark.slow
def test_a_stopped_command_does_not_go_on_without_its_lock(
    shell: Shell, valkey: LocalNode, tmp_path: Path
) -> None:
    """In a pipeline, Ctrl-Z stopped the renewal of the lock, but not the command."""
    steps = tmp_path / "steps"
    shell.type(
        f"{RUN} job --ttl 2s -- sh -c 'while echo >> {steps}; do echo be''gun; sleep 0.05; done' | cat\n"
    )
    shell.until("begun")
    shell.type(CTRL_Z)
    shell.until(PROMPT)
    eventually(lambda: raw(valkey, "EXISTS", "job") == 0, LIMIT)
    made = steps.stat().st_size
    shell.type("fg\n")
    shell.until("is lost, and the command is ended")
    shell.until(PROMPT)
    assert steps.stat().st_size == made


@pytest.mark.parametrize("pipe", ["", " | cat"])
def test_ctrl_c_ends_the_script(shell: Shell, pipe: str) -> None:
    """The script went on with its next line."""
    shell.type(f'sh -c \'{RUN} job -- sh -c "read x; echo be"gun"; read x"{pipe}; echo went on\'\n\n')
    shell.until("begun")
    shell.type(CTRL_C)
    assert "went on" not in shell.until(PROMPT)
