"""Background processes that contend for the lock with the measured process in a contended row."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from bench.harness.environments import Unavailable
from bench.harness.interrupts import sigint_blocked
from bench.instructions.rows import ROWS, SOLD_KEY, Fixture, Row

ROOT = Path(__file__).parents[2]
CONTENDERS = 3
HOLD = 0.005
"""How many seconds a contender holds the lock, so that the others are waiting again when it releases."""


@contextmanager
def running_contenders(row: Row, url: str) -> Iterator[None]:
    """Run the row's contenders, if it has any. Each has held the lock once before the block begins."""
    command = [sys.executable, "-m", __spec__.name, row.name, url]
    with ExitStack() as stack:
        contenders = []
        for _ in range(CONTENDERS if row.contended else 0):
            with sigint_blocked():
                process = subprocess.Popen(command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
                contenders.append(stack.enter_context(process))
        for contender in contenders:
            contender.stdout.readline()

        yield

        if any(contender.poll() is not None for contender in contenders):
            raise Unavailable(f"a contender process for the row {row.name!r} exited unexpectedly")
        for contender in contenders:
            contender.stdin.write(b"\n")  # the request to stop


def hold_once(row: Row, fixture: Fixture) -> None:
    with row.contender_lock(fixture):
        sold = int(fixture.client.get(SOLD_KEY) or 0)
        time.sleep(HOLD)
        fixture.client.set(SOLD_KEY, sold + 1)


def wait_for_stop_request() -> None:
    """If stdin closes without a request, the parent was interrupted or killed. Exit at once in that case,
    because the parent may never release the lock.
    """
    if not os.read(sys.stdin.fileno(), 1):
        os._exit(1)


def main(name: str, url: str) -> None:
    """Acquire and release repeatedly until the parent asks this process to stop."""
    stdin_reader = threading.Thread(target=wait_for_stop_request, daemon=True)
    stdin_reader.start()

    row = ROWS[name]
    row.add_package()
    fixture = Fixture(url)
    hold_once(row, fixture)
    print("ready", flush=True)

    while stdin_reader.is_alive():
        hold_once(row, fixture)


if __name__ == "__main__":
    main(*sys.argv[1:])
