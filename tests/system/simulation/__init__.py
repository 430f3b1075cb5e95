"""The library on simulated servers, in virtual time. The modules `mutual_exclusion`, `late_undos`,
`late_writes`, `transactions`, `hot_lock`, `turns`, `overtaking`, `blocked_loop`, `recovery` and `restores`
each describe a scenario and its invariants.

    python -m tests.system.simulation --seeds 1500 --events 2000

Everything above the sockets is the real code: the pure engine, its watchdog, and the locks of
`redbolt.asyncio` with their operations. Below them are a simulated network, servers and an event loop that
share one clock. The clock stands still while code runs. So a run depends only on its seed, an hour passes
at once, and every delay is exact.
"""

from .blocked_loop import simulate_blocked_loop
from .hot_lock import simulate_hot_lock
from .late_undos import simulate_late_undos
from .late_writes import simulate_late_writes
from .mutants import MUTANTS
from .mutual_exclusion import simulate_exclusion
from .overtaking import simulate_overtaking
from .recovery import simulate_recovery
from .restores import simulate_restores
from .scenario import Outcome
from .transactions import simulate_transactions
from .turns import simulate_turns
from .world import Violation

__all__ = [
    "MUTANTS",
    "Outcome",
    "Violation",
    "simulate_blocked_loop",
    "simulate_exclusion",
    "simulate_hot_lock",
    "simulate_late_undos",
    "simulate_late_writes",
    "simulate_overtaking",
    "simulate_recovery",
    "simulate_restores",
    "simulate_transactions",
    "simulate_turns",
]
