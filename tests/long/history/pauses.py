"""Processes that lock only now and then, while their servers and their idle connections fail.

The servers keep their data, so no two claims may overlap.
"""

from __future__ import annotations

import itertools
import tempfile
import time
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

from redbolt.local import LocalNodes
from tests.long.history.books import ENGINES
from tests.long.history.claims import overlaps
from tests.long.history.found import Found
from tests.long.history.pausing_worker import KINDS
from tests.long.history.trouble import Trouble
from tests.long.history.workers import outcome_of, start_worker
from tests.support.proxy import FaultProxy

__all__ = ["play_pauses"]

STRETCH = 10  # how many times as long as in the other histories a fault lasts
LEAST = {
    **{f"acquired with {kind}": 10 for kind in KINDS},
    "refused": 10,
    "released": 20,
    "long pauses between locks": 5,
    "long pauses in a lock": 2,
}
LEAST_OF_EACH_FAULT = 2


class _RareTrouble(Trouble):
    """Faults that are rare enough for a connection to survive a pause, and long enough to meet a call."""

    def _longest_gap(self) -> float:
        return 6.0

    def _do(self, what: str, at: int, seconds: float) -> None:
        super()._do(what, at, seconds * STRETCH)

    def _restart(self, at: int, seconds: float) -> None:
        self._nodes[at].kill()
        time.sleep(seconds)
        self._nodes[at].start(empty=False)


def play_pauses(seconds: float) -> Found:
    """Record and check one history."""
    with ExitStack() as stack:
        healed = Path(stack.enter_context(tempfile.TemporaryDirectory()), "healed")
        nodes = stack.enter_context(LocalNodes(3, aof=True))
        near, far = ([stack.enter_context(FaultProxy(node)) for node in nodes] for _ in range(2))
        workers = []
        ways = itertools.product(KINDS, ENGINES, ("threads", "tasks"), (near, far))
        for number, (kind, engine_kind, api, proxies) in enumerate(ways):
            used = proxies if kind == "RedLock" else [proxies[KINDS.index(kind)]]
            settings = {
                "number": number, "seconds": seconds, "kind": kind, "engine_kind": engine_kind, "api": api,
                "urls": [proxy.url for proxy in used], "healed": str(healed),
            }  # fmt: skip
            workers.append(start_worker(stack, settings, "pausing_worker"))

        trouble = _RareTrouble(list(nodes), list(zip(near, far, strict=True)), workers)
        stack.callback(trouble.end)
        time.sleep(seconds)
        trouble.end()
        for proxy in (*near, *far):
            proxy.reset_connections()
        healed.touch()

        seen, wrong = Counter(trouble.seen), list[str]()
        claimed = outcome_of(workers, seen, wrong)
    wrong += [f"{one} and {other} overlap" for one, other in overlaps(claimed)]
    least = LEAST | dict.fromkeys(trouble.faults, LEAST_OF_EACH_FAULT)
    return Found("locks of pausing processes", wrong, seen, least)
