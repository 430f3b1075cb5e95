"""The sales of `tests.long.history.books` on a hot lock with default settings, under the faults of `outages`.

Some processes have one caller, as those of gunicorn, and some have threads and tasks. They wait in the queue
on the server. No fault lasts nearly as long as the default lease, so no two blocks may overlap.
"""

from __future__ import annotations

import os
import random
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

from redbolt import Lock, LockError
from redbolt.local import LocalNode
from tests.long.history.books import ENGINES, Books, Way
from tests.long.history.claims import Claim, overlaps
from tests.long.history.clerk import LOCK, Clerk, Sale, main
from tests.long.history.found import Found
from tests.long.history.outages import Outages, slowly_loading_node, wait_if_wanted
from tests.long.history.worker import now_ns
from tests.support.clients import eventually
from tests.support.proxy import FaultProxy

__all__ = ["play_hot_lock"]

BLOCKS = "blocks"  # a file with the start, the end and the name of each block
LEAST = {
    "written": 100,
    "written by threads of a mixed process": 10,
    "written by tasks of a mixed process": 10,
    "cancelled": 5,
    "cancelled-late": 2,
    "messages to waiters": 20,
    "attempts ahead": 20,
    "paused in a block": 4,
    "paused in a plain block": 1,
    "paused in an update": 1,
    "LOADING after a release": 1,
    "commits answered by the proxy": 4,
    "other commands answered by the proxy": 4,
}
LEAST_OF_EACH_FAULT = 2


class _Books(Books):
    title, module = "transactions on a hot lock", "hot_lock"
    ways = tuple(Way(kind, *callers) for kind in ENGINES for callers in ((1, 0), (0, 1), (2, 3)))
    least = LEAST
    _trouble: Outages

    def _start_node(self, stack: ExitStack) -> LocalNode:
        return slowly_loading_node(stack)

    def _start_trouble(self, near: FaultProxy, far: FaultProxy) -> Outages:
        return Outages(self._folder, [self._node], [(near, far)], self._clerks, self._start)

    def end(self) -> Found:
        """Go on until each fault has occurred, and also check the blocks."""
        trouble = self._trouble
        eventually(lambda: min(trouble.seen[one] for one in trouble.faults) >= LEAST_OF_EACH_FAULT, 600)
        found = super().end()
        lines = map(str.split, (self._folder / BLOCKS).read_text().splitlines())
        blocks = [Claim(LOCK, int(start), int(end), name) for start, end, name in lines]
        found.seen["blocks"] = len(blocks)
        found.wrong += trouble.wrong + [f"{one} and {other} overlap" for one, other in overlaps(blocks)]
        return found


class _Clerk(Clerk):
    forms = (("update", 2), ("block", 2), ("plain block", 1))

    def __init__(self, settings: dict[str, Any]) -> None:
        super().__init__(settings)
        self.blocks = os.open(self.folder / BLOCKS, os.O_WRONLY | os.O_CREAT | os.O_APPEND)

    def locks(self, kind: Callable[..., Any]) -> Iterator[Any]:
        while True:
            yield kind(self.settings["url"], LOCK, engine=self.settings["engine_kind"])

    @contextmanager
    def inside(self, name: str) -> Iterator[None]:
        """Log the time of code that runs under the lock."""
        start = now_ns()
        try:
            yield
        finally:
            os.write(self.blocks, f"{start} {now_ns()} {name}\n".encode())

    def update(self, sale: Sale, tx: Any) -> int:
        with self.inside(sale.name):
            wait_if_wanted(self.folder, sale.form)
            return sale(tx)

    @contextmanager
    def block(self, sale: Sale, lock: Any, held: Any) -> Iterator[None]:
        sale.seconds = min(sale.seconds, 0.001)  # the long pauses come from outside
        with self.inside(sale.name):
            wait_if_wanted(self.folder, sale.form)
            yield
            if sale.form == "block":
                sale(held)

    def give_up_waiting(self) -> None:
        """Join the queue now and then, and quit it if a block takes long."""
        # Another setting gives it an engine, and a place in the queue, of its own.
        url = f"{self.settings['url']}?client_name=impatient"
        impatient = Lock(url, LOCK, engine=self.settings["engine_kind"], blocking_timeout=0.05)
        while self.goes_on():
            with suppress(LockError), impatient, self.inside(f"{self.name}.impatient"):
                pass
            time.sleep(random.uniform(0, 0.8))

    def jobs(self) -> list[Callable[[], object]]:
        return [*super().jobs(), self.give_up_waiting]


def play_hot_lock(seconds: float, mistake: str | None) -> Found:
    """Record and check one history. It lasts longer than ``seconds`` if some fault has not occurred yet."""
    with _Books(seconds, mistake) as books:
        return books.end()


if __name__ == "__main__":
    main(_Clerk)
