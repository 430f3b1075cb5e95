"""Process exit is not delayed and prints nothing, and the process's locks expire or are released."""

from __future__ import annotations

import contextlib
import re
import signal
import time
from collections.abc import Callable

import pytest

from redbolt.local import LocalNodes
from tests.support.clients import SLACK, assert_servers_empty, eventually, raw
from tests.support.programs import expect, program, send_line
from tests.support.proxy import FaultProxy
from tests.support.timing_checks import timing_check


def run_until_exit(
    urls: list[str], engine_kind: str, how: str, before_exit: Callable[[], None] = lambda: None
) -> tuple[int, str]:
    """Run a program that acquires a lock and ends. Returns its exit code and its standard error."""
    with program("exit_while_holding", "end", urls=urls, engine_kind=engine_kind, how=how) as process:
        expect(process, "held")
        before_exit()
        started = time.monotonic()
        send_line(process)
        output, errors = process.communicate(timeout=10 * SLACK)
        assert output == ""
        with timing_check():
            assert time.monotonic() - started < 3 * SLACK
        return process.returncode, errors


@pytest.mark.gate
@pytest.mark.parametrize(
    "how",
    [
        "normally",
        "by sys.exit",
        "by sys.exit in a thread",
        "by an exception",
        "after close",
        "while daemon threads wait",
        "while daemon threads take locks",
    ],
)
def test_a_program_can_exit_while_it_holds_a_lock(engine_kind: str, valkeys: LocalNodes, how: str) -> None:
    urls = [node.url for node in valkeys]
    code, errors = run_until_exit(urls, engine_kind, how)
    if how == "by an exception":
        assert code == 1
        assert errors.endswith("KeyError: 'the program itself'\n")
        assert errors.count("Traceback") == 1
    else:
        assert (code, errors) == (3 if how == "by sys.exit" else 0, "")
    # The key expires with its lease. A node that was slower than the quorum may not have it.
    assert sum(20_000 < raw(url, "PTTL", "name") <= 30_000 for url in urls) >= 3


@pytest.mark.parametrize("how", ["normally", "by sys.exit in a thread", "after an extend without an answer"])
def test_a_program_can_exit_while_nodes_are_unresponsive(
    engine_kind: str, valkeys: LocalNodes, how: str
) -> None:
    def pause() -> None:
        for node in valkeys:
            node.pause()

    assert run_until_exit([node.url for node in valkeys], engine_kind, how, pause) == (0, "")
    for node in valkeys:
        node.resume()


@pytest.mark.parametrize("how", ["by an atexit handler", "by an atexit handler older than the library"])
def test_an_atexit_handler_can_release_the_lock(engine_kind: str, valkeys: LocalNodes, how: str) -> None:
    urls = [node.url for node in valkeys]
    assert run_until_exit(urls, engine_kind, how) == (0, "")
    assert_servers_empty(urls)


@pytest.mark.gate
@pytest.mark.parametrize("where", ["", " on new connections"])
def test_a_pending_undo_reaches_the_nodes_when_the_program_exits(
    engine_kind: str, valkeys: LocalNodes, where: str
) -> None:
    """An undo is the background delete that the library sends after an interrupted or cancelled call."""
    urls = [node.url for node in valkeys]
    assert run_until_exit(urls, engine_kind, f"with a delete that nobody waits for{where}") == (0, "")
    assert_servers_empty(urls)


# ---- with renewed locks ----


HOLDING_STYLES = [
    "in a global",
    "by a thread",
    "in a cycle",
    "with on_lost",
    "while a thread waits for it",
    "while a thread waits for its loss",
]
EXIT_CODES = {
    "normally": 0,
    "by sys.exit": 3,
    "by an exception": 1,
    "by os._exit": 4,
    "by SIGTERM": -signal.SIGTERM,
}
FAULTS = ["killed", "paused", "half-open"]


@pytest.mark.slow
@pytest.mark.timing
@pytest.mark.parametrize(
    ("fault", "how"),
    [
        *[("none", how) for how in EXIT_CODES],
        *[(fault, how) for fault in FAULTS for how in ("normally", "by an exception")],
    ],
)
def test_a_process_with_renewed_locks_exits_promptly_and_stops_renewal(
    engine_kind: str, valkeys: LocalNodes, fault: str, how: str
) -> None:
    """The program holds one lock in each of the ways in `HOLDING_STYLES`."""
    with contextlib.ExitStack() as stack:
        urls = [node.url for node in valkeys]
        proxies: list[FaultProxy] = []
        if fault == "half-open":
            proxies = [stack.enter_context(FaultProxy(node)) for node in valkeys]
            urls = [proxy.url for proxy in proxies]
        process = stack.enter_context(
            program(
                "exit_while_renewing",
                "end",
                urls=urls,
                engine_kind=engine_kind,
                holdings=HOLDING_STYLES,
                how=how,
                busy=fault != "none",
            )
        )
        expect(process, "held")
        if fault != "half-open":
            for node in valkeys:
                {"none": lambda: None, "killed": node.kill, "paused": node.pause}[fault]()
        for proxy in proxies:
            proxy.blackhole()
        send_line(process)
        expect(process, "ending")
        started = time.monotonic()
        output, errors = process.communicate(timeout=10 * SLACK)
        elapsed = time.monotonic() - started
        assert output == ""
        with timing_check():
            assert "on_lost was called" not in errors  # on a stalled machine, a lease can really expire
        assert process.returncode == EXIT_CODES[how]
        # Ignore the warning that a waiter logs after two seconds of an outage.
        errors = re.sub(r"(?m)^still waiting for lock .*\n", "", errors)
        if how == "by an exception":
            assert errors.endswith("KeyError: 'the program itself'\n")
            assert errors.count("Traceback") == 1
            assert errors.startswith("Traceback (most recent call last):\n")
        else:
            assert errors == ""
        with timing_check():
            assert elapsed < (0.2 + 0.5) * SLACK
        if fault in ("none", "half-open"):
            ttls = [raw(node, "PTTL", name.replace(" ", "-")) for node in valkeys for name in HOLDING_STYLES]
            # Each key expires within one lease, since nothing renews it after the exit.
            assert all(ttl != -1 and ttl <= 1500 * SLACK for ttl in ttls), ttls
            with timing_check():
                assert min(ttls) > 0, ttls


@pytest.mark.timing
@pytest.mark.slow
@pytest.mark.parametrize("all_styles", [False, True], ids=["one lock", "in all ways"])
def test_an_exit_in_development_mode_reports_no_errors_or_unclosed_resources(
    engine_kind: str, valkeys: LocalNodes, all_styles: bool
) -> None:
    """Python's development mode reports unclosed resources, and errors during shutdown."""
    urls = [node.url for node in valkeys]
    with program(
        "exit_while_renewing",
        "end",
        ["-X", "dev", "-W", "error"],
        urls=urls,
        engine_kind=engine_kind,
        holdings=HOLDING_STYLES if all_styles else HOLDING_STYLES[:1],
        how="normally",
        busy=False,
    ) as process:
        expect(process, "held")
        send_line(process)
        expect(process, "ending")
        started = time.monotonic()
        output, errors = process.communicate(timeout=10 * SLACK)
        assert (output, errors, process.returncode) == ("", "", 0)
        with timing_check():
            assert time.monotonic() - started < (0.2 + 0.8) * SLACK  # development mode takes longer
    eventually(lambda: [raw(url, "DBSIZE") for url in urls] == [0] * 5, 2, "the lock has expired")
