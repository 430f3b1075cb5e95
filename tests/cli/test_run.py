"""`redbolt run`: a command that runs only while it holds a lock."""

from __future__ import annotations

import os
import pty
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

import redbolt
from redbolt.local import LocalNode, LocalNodes
from tests.support.clients import SLACK, eventually, raw
from tests.support.processes import is_running
from tests.support.timing_checks import timing_check

TIMEOUT = 20 * SLACK


@pytest.fixture
def node(valkey: LocalNode, monkeypatch: pytest.MonkeyPatch) -> LocalNode:
    monkeypatch.setenv("REDBOLT_NODE", valkey.url)
    return valkey


def redbolt_run(*arguments: str, **options: Any) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "redbolt", "run", *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, **options)


@contextmanager
def start_run(*arguments: str, **options: Any) -> Iterator[subprocess.Popen[str]]:
    """Start `redbolt run`, and yield the process once its command has printed "begun"."""
    command = [sys.executable, "-m", "redbolt", "run", *arguments]
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, **options
    ) as run:
        try:
            assert run.stdout is not None
            with timing_check():
                assert run.stdout.readline() == "begun\n", run.stderr and run.stderr.read()
            yield run
        finally:
            run.kill()


@pytest.mark.slow
def test_the_command_runs_with_the_lock(node: LocalNode) -> None:
    script = "cat; echo $REDBOLT_LOCK $REDBOLT_FENCE >&2; exit 7"
    result = redbolt_run("backup", "--", "sh", "-c", script, input="through")
    assert (result.returncode, result.stdout) == (7, "through")
    name, fence = result.stderr.split()
    assert name == "backup"
    assert int(fence) > 10**12
    assert raw(node, "EXISTS", "backup") == 0
    seen = redbolt_run("backup", "--ttl", "5s", "--", sys.executable, "-m", "redbolt", "who", "backup")
    assert seen.returncode == 0
    assert " left" in seen.stdout


@pytest.mark.slow
def test_options_after_the_command_are_passed_to_the_command(node: LocalNode) -> None:
    """For example, `redbolt run` must not parse the `-n` of `tail -n 3` as its own server option."""
    command_options = "--ttl soon --no-such -n -- x"
    for before in ([], ["--"], ["--ttl", "5s"], ["--no-wait", "--ttl=5s", "--"]):
        result = redbolt_run("job", *before, "echo", *command_options.split())
        assert (result.returncode, result.stdout) == (0, f"{command_options}\n"), result.stderr


@pytest.mark.slow
def test_run_exits_with_75_and_names_the_holder_if_the_lock_is_held(node: LocalNode) -> None:
    with redbolt.Lock(node.url, "backup", 60):
        for options in (["--no-wait"], ["--wait", "50ms"], ["--wait", "0"]):
            result = redbolt_run("backup", *options, "--", "echo", "no")
            assert (result.returncode, result.stdout) == (75, "")
            assert f"'backup' is taken: process {os.getpid()} on " in result.stderr
            assert "looked on 127.0.0.1" in result.stderr


@pytest.mark.slow
def test_every_option_allows_one_successful_run_per_period(node: LocalNode) -> None:
    for expected in ("made\n", "", ""):
        result = redbolt_run("report", "--every", "24h", "--", "echo", "made")
        assert (result.returncode, result.stdout) == (0, expected)
    assert redbolt_run("other", "--every", "24h", "--", "false").returncode == 1
    assert redbolt_run("other", "--every", "24h", "--", "echo", "again").stdout == "again\n"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("schedule", "command", "owner"),
    [
        (("--every", "1h"), ("ZADD", "report", "1", "call"), "rate limiter"),
        (("--cron", "* * * * *"), ("SET", "report", "3"), "semaphore"),
    ],
    ids=["every", "cron"],
)
def test_job_refuses_the_name_of_a_limiter_or_semaphore(
    node: LocalNode, schedule: tuple[str, ...], command: tuple[str, ...], owner: str
) -> None:
    raw(node, *command)
    result = redbolt_run("report", *schedule, "--", "echo", "made")
    assert (result.returncode, result.stdout) == (69, "")
    assert owner in result.stderr


@pytest.mark.slow
def test_nested_job_does_not_inherit_the_fence_of_the_outer_run(node: LocalNode) -> None:
    inner = [sys.executable, "-m", "redbolt", "run", "report", "--every", "24h", "--"]
    result = redbolt_run("backup", "--", *inner, "sh", "-c", "echo $REDBOLT_LOCK $REDBOLT_FENCE")
    assert result.stdout == "report\n"


@pytest.mark.slow
def test_run_forwards_signals_and_returns_the_commands_exit_code(node: LocalNode) -> None:
    with start_run(
        "job", "--", "sh", "-c", "sleep 60 & trap 'kill $!; echo caught; exit 3' TERM; echo begun; wait"
    ) as run:
        run.terminate()
        assert run.wait(TIMEOUT) == 3
        assert run.stdout.read() == "caught\n"  # type: ignore[union-attr]
    with start_run("job", "--", "sh", "-c", "echo begun; exec sleep 60") as run:
        run.send_signal(signal.SIGUSR1)
        assert run.wait(TIMEOUT) == 128 + signal.SIGUSR1
    assert raw(node, "EXISTS", "job") == 0


@pytest.mark.slow
def test_a_lost_lock_ends_the_command(node: LocalNode, tmp_path: Path) -> None:
    """The command's children are killed too, even if they ignore SIGTERM."""
    script = f"trap '' TERM; sleep 60 & echo $! > {tmp_path}/pid; echo begun; wait; wait"
    with start_run("job", "--ttl", "1s", "--", "sh", "-c", script) as run:
        raw(node, "SET", "job", "somebody else", "PX", 60_000)
        assert run.wait(TIMEOUT) == 70
        assert "is lost, and the command is ended" in run.stderr.read()  # type: ignore[union-attr]
    eventually(lambda: not is_running(int((tmp_path / "pid").read_text())))
    assert raw(node, "GET", "job") == b"somebody else"


@pytest.mark.timing
@pytest.mark.slow
def test_command_is_killed_before_lease_expiry_if_the_server_stalls(monkeypatch: pytest.MonkeyPatch) -> None:
    with LocalNodes(1) as nodes:
        monkeypatch.setenv("REDBOLT_NODE", nodes[0].url)
        ttl = 2 * SLACK
        with start_run(
            "job", "--ttl", f"{ttl}s", "--", "sh", "-c", "trap '' TERM; echo begun; sleep 60"
        ) as run:
            nodes[0].pause()
            began = time.monotonic()
            assert run.wait(TIMEOUT) == 70
            nodes[0].resume()
            with timing_check():
                assert time.monotonic() - began < ttl + 1.5 * SLACK  # allow time for the release attempt


@pytest.mark.slow
def test_the_end_of_max_hold_is_not_reported_as_a_loss(node: LocalNode) -> None:
    result = redbolt_run("job", "--max-hold", "500ms", "--", "sleep", "60")
    assert result.returncode == 70
    assert "--max-hold has elapsed" in result.stderr
    assert "raise --max-hold" in result.stderr
    assert "lost" not in result.stderr


@pytest.mark.slow
@pytest.mark.parametrize("ttl", ["4s", "30s"])
def test_max_hold_gives_the_command_its_full_time(node: LocalNode, ttl: str) -> None:
    began = time.monotonic()
    result = redbolt_run("job", "--ttl", ttl, "--max-hold", "4s", "--", "sleep", "60")
    assert time.monotonic() - began >= 4
    assert (result.returncode, raw(node, "EXISTS", "job")) == (70, 0)


@pytest.mark.slow
def test_cron_option_runs_once_per_scheduled_time(node: LocalNode) -> None:
    for output in ("made\n", ""):
        result = redbolt_run("report", "--cron", "@yearly", "--tz", "Asia/Shanghai", "echo", "made")
        assert (result.returncode, result.stdout) == (0, output)
    due_ms = int(raw(node, "GET", "redbolt_once:{report}").split()[1])
    assert time.gmtime(due_ms // 1000)[1:4] == (12, 31, 16)
    far = redbolt_run("other", "--cron", f"0 {(time.gmtime().tm_hour + 12) % 24} * * *", "--tz=UTC", "true")
    assert "job 'other' was called at" in far.stderr


@pytest.mark.slow
def test_lost_lock_kills_the_command_even_if_stderr_is_full(node: LocalNode, tmp_path: Path) -> None:
    """A blocked write of the error message must not let the command run on without its lock."""
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    with suppress(BlockingIOError):
        while True:
            os.write(writer, b"-" * 4096)
    os.set_blocking(writer, True)
    command = f"echo $$ > {tmp_path}/pid; echo begun; exec sleep 60"
    with subprocess.Popen(
        [sys.executable, "-m", "redbolt", "run", "job", "--ttl", "1s", "--", "sh", "-c", command],
        stdout=subprocess.PIPE, stderr=writer, text=True,
    ) as run:  # fmt: skip
        os.close(writer)
        assert run.stdout is not None
        assert run.stdout.readline() == "begun\n"
        raw(node, "SET", "job", "somebody else", "PX", 60_000)
        assert run.wait(TIMEOUT) == 70
        os.close(reader)
    assert not is_running(int((tmp_path / "pid").read_text()))


@pytest.mark.slow
def test_run_keeps_the_exit_code_if_the_server_is_down_at_release(monkeypatch: pytest.MonkeyPatch) -> None:
    """The lease is valid until the command ends, so the exit code must not report a lost lock."""
    with LocalNodes(1) as nodes:
        monkeypatch.setenv("REDBOLT_NODE", nodes[0].url)
        with start_run("job", "--", "sh", "-c", "echo begun; read x; exit 3", stdin=subprocess.PIPE) as run:
            nodes[0].kill()
            assert run.communicate("go on\n", TIMEOUT)[1].startswith("redbolt: ")
            assert run.returncode == 3


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*multi-threaded.*:DeprecationWarning")
def test_ignored_signals_stay_ignored(node: LocalNode) -> None:
    """`nohup redbolt run` keeps its command alive, and an ignored SIGCHLD does not hide the exit code."""

    def ignore() -> None:
        signal.signal(signal.SIGHUP, signal.SIG_IGN)
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)

    script = "echo begun; read x; echo $x; exit 3"
    with start_run("job", "--", "sh", "-c", script, stdin=subprocess.PIPE, preexec_fn=ignore) as run:
        run.send_signal(signal.SIGHUP)
        assert run.communicate("alive\n", TIMEOUT)[0] == "alive\n"
        assert run.returncode == 3


@pytest.mark.slow
def test_a_signal_just_after_the_acquire_leaves_no_lock(node: LocalNode) -> None:
    program = """
import os, signal, sys, redbolt
from redbolt._locks.backends import backend_of
from redbolt._cli.run import run

class Lock(redbolt.Lock):
    def acquire(self):
        super().acquire()
        os.kill(os.getpid(), signal.SIGTERM)

lock = Lock(sys.argv[1], "job", 30)
sys.exit(run(backend_of(sys.argv[1]), lock, ["true"], ttl=30, max_hold=60, skipped=75,
             refused=bool, succeeded=bool))
"""
    assert subprocess.run([sys.executable, "-c", program, node.url]).returncode == 128 + signal.SIGTERM
    assert raw(node, "EXISTS", "job") == 0


@pytest.mark.slow
def test_command_inherits_open_file_descriptors(node: LocalNode) -> None:
    """Process substitution needs this, as in `redbolt run job -- diff <(one) <(other)`."""
    reader, writer = os.pipe()
    with open(writer, "w") as file:
        file.write("text")
    assert redbolt_run("job", "--", "cat", f"/dev/fd/{reader}", pass_fds=[reader]).stdout == "text"
    os.close(reader)


@pytest.mark.slow
def test_killing_run_also_kills_the_command(node: LocalNode, tmp_path: Path) -> None:
    with start_run("job", "--", "sh", "-c", f"echo $$ > {tmp_path}/pid; echo begun; sleep 60") as run:
        run.kill()
        run.wait(TIMEOUT)
        eventually(lambda: not is_running(int((tmp_path / "pid").read_text())))


@pytest.mark.slow
def test_run_exits_with_126_or_127_if_the_command_cannot_start(node: LocalNode, tmp_path: Path) -> None:
    (tmp_path / "text").write_text("no program")
    assert redbolt_run("job", "--", "no-such-command").returncode == 127
    result = redbolt_run("job", "--", str(tmp_path / "text"))
    assert result.returncode == 126
    assert "cannot be executed" in result.stderr
    (tmp_path / "text").chmod(0o755)
    result = redbolt_run("job", "--", str(tmp_path / "text"))
    assert result.returncode == 126
    assert "has to begin with a line such as #!/bin/sh" in result.stderr
    assert redbolt_run("job", "--", str(tmp_path / "text" / "below")).returncode == 126
    assert raw(node, "EXISTS", "job") == 0


@pytest.mark.slow
def test_run_exits_with_69_if_the_server_is_unreachable(monkeypatch: pytest.MonkeyPatch) -> None:
    with LocalNodes(1) as nodes:
        url = nodes[0].url
    result = redbolt_run("job", "--node", url, "--no-wait", "--", "true")
    assert result.returncode == 69
    assert "refused" in result.stderr


@pytest.mark.slow
def test_run_on_several_servers_passes_a_fence_to_the_command(valkeys: LocalNodes) -> None:
    nodes = [part for node in valkeys for part in ("--node", node.url)]
    result = redbolt_run("job", *nodes, "--", "sh", "-c", "echo $REDBOLT_FENCE")
    assert result.returncode == 0, result.stderr
    assert int(result.stdout) > 0


@pytest.mark.slow
def test_invalid_arguments_are_usage_errors(node: LocalNode) -> None:
    for arguments, message in {
        ("job",): "Missing argument 'COMMAND...'",
        ("job", "--ttl", "soon", "--", "true"): "it must be a duration such as '24h'",
        ("job", "--wait", "1s", "--no-wait", "--", "true"): "are mutually exclusive",
        ("job", "--ttl", "1ms", "--", "true"): "--ttl of 0.001 seconds leaves no validity",
        ("job", "--cron", "daily", "--", "true"): "--cron must have five fields",
        ("job", "--tz", "UTC", "--", "true"): "--tz needs --cron",
        ("", "--", "true"): "it must not be empty",
        ("job", "--node", "http://localhost", "--", "true"): "it has to begin with redis://",
    }.items():
        result = redbolt_run(*arguments)
        assert result.returncode == 2, arguments
        assert message in result.stderr


@pytest.mark.heavy
def test_command_receives_terminal_input_and_ctrl_c(node: LocalNode) -> None:
    """The command reads from the terminal, and Ctrl-C reaches it."""
    pid, terminal = pty.fork()
    if pid == 0:
        script = (
            "trap 'echo interrupted; exit 4' INT; echo ready; read line; echo got $line;"
            " while :; do sleep 0.1; done"
        )
        os.execv(sys.executable, [sys.executable, "-m", "redbolt", "run", "job", "--", "sh", "-c", script])
    seen = b""

    def read_until(text: bytes) -> None:
        nonlocal seen
        deadline = time.monotonic() + TIMEOUT
        while text not in seen and time.monotonic() < deadline:
            try:
                seen += os.read(terminal, 1024)
            except OSError:  # the terminal was closed
                break
        assert text in seen, seen

    read_until(b"ready")
    os.write(terminal, b"a line\n")
    read_until(b"got a line")
    os.write(terminal, b"\x03")
    read_until(b"interrupted")
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 4
    os.close(terminal)
    eventually(lambda: raw(node, "EXISTS", "job") == 0)


@pytest.mark.slow
def test_a_restarted_job_waits_for_the_lease_of_the_killed_run(node: LocalNode) -> None:
    job = "backup", "--every", "24h", "--ttl", "3s"
    with start_run(*job, "--", "sh", "-c", "echo begun; exec sleep 60") as killed:
        killed.kill()
        killed.wait()

    for output in ("ran\n", ""):  # the second call finds the job done, and has nothing to wait for
        result = redbolt_run(*job, "--wait", "1h", "--", "echo", "ran")
        assert (result.returncode, result.stdout) == (0, output)


@pytest.mark.heavy
@pytest.mark.parametrize("schedule", [(), ("--every", "1h")], ids=["lock", "job"])
def test_holder_is_shown_as_the_program_without_its_arguments(node: LocalNode, schedule) -> None:
    with start_run("job", *schedule, "/bin/sh", "-c", "echo begun; cat", stdin=subprocess.PIPE) as run:
        [held] = redbolt.admin.who(node.url, "job")
        assert "(redbolt-run, sh)" in str(held)
        run.communicate(timeout=TIMEOUT)
