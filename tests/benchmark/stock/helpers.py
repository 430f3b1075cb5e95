"""Shared by the tests of the stock benchmark."""

from __future__ import annotations

import sys
from typing import Any

from bench.stock.run import Account, Entry

LOCK, NO_LOCK = Entry("a lock", "none"), Entry("no lock", "none", locked=False)

# A program that follows the protocol but does not change the stock. Its argument contains its sales.
SELLER = """
import json, sys
job = json.loads(sys.stdin.readline())
print(json.dumps({"ready": True}), flush=True)
start_ns = int(sys.stdin.readline())
sales = [[start_ns + ns for ns in times] for times in json.loads(sys.argv[1])]
waits = [[1] * len(times) for times in sales]
print(json.dumps({"sales": sales, "waits": waits, "gave_up": 3, "unreleased": 2}))
"""


def account(*sales: list[int], taken: int | None = None, work: int | None = None, **more: Any) -> Account:
    """The result of one process that started at 1000. By default the stock decreased by all sales."""
    sold = sum(map(len, sales))
    taken = sold if taken is None else taken
    work = taken if work is None else work
    return Account([*sales], [len(sales)], [7] * sold, taken, work, 1000, **more)


def program(code: str, *args: str) -> tuple[str, ...]:
    return (sys.executable, "-c", code, *args)
