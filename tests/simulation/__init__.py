"""The library on simulated servers, in virtual time. The modules `play`, `late_undos`, `transactions`,
`hot_lock`, `turns`, `overtaking`, `blocked_loop`, `recovery` and `restores` say what is run and checked.

    python -m tests.simulation --seeds 1500 --events 2000

Everything above the sockets is the real code: the pure engine, its watchdog, and the locks of
`redbolt.asyncio` with their operations. Below them are a simulated network, servers and an event loop that
share one clock. The clock stands still while code runs. So a run depends only on its seed, an hour passes
at once, and every delay is exact.
"""

from .blocked_loop import play_blocked_loop
from .hot_lock import play_hot_lock
from .late_undos import play_late_undos
from .mutants import MUTANTS
from .overtaking import play_overtaking
from .play import play
from .recovery import play_recovery
from .restores import play_restores
from .scene import Outcome
from .transactions import play_transactions
from .turns import play_turns
from .world import Violation

__all__ = [
    "MUTANTS",
    "Outcome",
    "Violation",
    "play",
    "play_blocked_loop",
    "play_hot_lock",
    "play_late_undos",
    "play_overtaking",
    "play_recovery",
    "play_restores",
    "play_transactions",
    "play_turns",
]
