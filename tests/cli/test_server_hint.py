"""The "looked on" hint is printed only on a terminal or after an error, because cron mails all output."""

import os
import subprocess
import sys

import pytest

from redbolt.local import LocalNodes
from tests.support.command_line import invoke

COMMANDS = ["who", "ls", "unlock", "reset", "stock show", "stock reservations"]


@pytest.mark.parametrize("command", COMMANDS)
def test_a_command_that_finds_nothing_writes_no_error(valkey, command):
    result = invoke(valkey.url, *command.split(), "name")
    assert result.exit_code in (0, 1)
    assert result.stderr == ""


@pytest.mark.slow
def test_failed_command_prints_the_server_address():
    with LocalNodes() as nodes:
        nodes[0].kill()
        for command in COMMANDS:
            result = invoke(nodes[0].url, *command.split(), "name")
            assert result.exit_code == 69, command
            assert "looked on 127.0.0.1" in result.stderr, command


@pytest.mark.slow
def test_empty_result_prints_the_server_address_on_a_terminal(valkey):
    screen, terminal = os.openpty()
    try:
        command = [sys.executable, "-m", "redbolt", "ls", "name", "--node", valkey.url]
        subprocess.run(command, stderr=terminal, check=True, timeout=60)
        os.write(terminal, b"the end")  # so that the read cannot block
        assert b"looked on" in os.read(screen, 1000)
    finally:
        os.close(screen)
        os.close(terminal)
