"""Background processes that contend for the lock with the measured process in a contended row."""

from __future__ import annotations

import select
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from bench.harness.environments import Unavailable
from bench.harness.interrupts import sigint_blocked
from bench.instructions.rows import ROWS, SOLD_KEY, Row, Shop

ROOT = Path(__file__).parents[2]
CONTENDERS = 3
HOLD = 0.005
"""How many seconds a contender holds the lock, so that the others are waiting again when it releases."""


@contextmanager
def contending(row: Row, url: str) -> Iterator[None]:
    """Run the row's contenders, if it has any. Each has held the lock once before the block begins."""
    command = [sys.executable, "-m", __spec__.name, row.name, url]
    with ExitStack() as stack:
        contenders = []
        try:
            for _ in range(CONTENDERS if row.contended else 0):
                with sigint_blocked():
                    process = subprocess.Popen(
                        command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE
                    )
                    contenders.append(stack.enter_context(process))
            for contender in contenders:
                contender.stdout.readline()

            yield
        except KeyboardInterrupt:
            for contender in contenders:
                contender.kill()  # it may be waiting for a lock that the interrupted call still holds
            raise

        if any(contender.poll() is not None for contender in contenders):
            raise Unavailable(f"a contender process for the row {row.name!r} exited unexpectedly")


def hold_once(row: Row, shop: Shop) -> None:
    with row.contender_lock(shop):
        sold = int(shop.client.get(SOLD_KEY) or 0)
        time.sleep(HOLD)
        shop.client.set(SOLD_KEY, sold + 1)


def main(name: str, url: str) -> None:
    """Acquire and release repeatedly until stdin is closed, which also happens when the parent dies."""
    row = ROWS[name]
    row.add_package()
    shop = Shop(url)
    hold_once(row, shop)
    print("ready", flush=True)

    while not select.select([sys.stdin], [], [], 0)[0]:
        hold_once(row, shop)


if __name__ == "__main__":
    main(*sys.argv[1:])
