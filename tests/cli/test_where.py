"""The line that says where a command has looked is for people: cron mails whatever a job writes."""

import os
import subprocess
import sys

import pytest

from redbolt.local import LocalNodes
from tests.support.command_line import invoke

COMMANDS = ["who", "ls", "unlock", "reset", "stock show", "stock reservations"]


@pytest.mark.parametrize("command", COMMANDS)
def test_a_command_that_finds_nothing_writes_no_error(valkey, command):
    done = invoke(valkey.url, *command.split(), "name")
    assert done.exit_code in (0, 1)
    assert done.stderr == ""


@pytest.mark.slow
def test_a_command_that_fails_says_where_it_looked():
    with LocalNodes() as nodes:
        nodes[0].kill()
        for command in COMMANDS:
            done = invoke(nodes[0].url, *command.split(), "name")
            assert done.exit_code == 69, command
            assert "looked on 127.0.0.1" in done.stderr, command


@pytest.mark.slow
def test_a_person_at_a_terminal_is_told_where_it_looked(valkey):
    screen, terminal = os.openpty()
    try:
        command = [sys.executable, "-m", "redbolt", "ls", "name", "--node", valkey.url]
        subprocess.run(command, stderr=terminal, check=True, timeout=60)
        os.write(terminal, b"the end")  # so that the read cannot block
        assert b"looked on" in os.read(screen, 1000)
    finally:
        os.close(screen)
        os.close(terminal)
