"""A sentinel replaces a primary that hangs, with a connection in each state."""

from tests.system.old_primary.deployments import Sentinel
from tests.system.old_primary.table import each_cell

IN_CI = {
    ("lookup", "threads", "Lock", "long"),
    ("connect", "tasks", "Lock", "long"),
    ("handshake", "tasks", "install", "none"),
    ("handshake", "tasks", "Stock", "long"),
    ("idle", "threads", "install", "none"),
    ("acquire", "threads", "ReentrantLock", "long"),
    ("acquire_times_out", "threads", "install", "long"),
    ("acquire_times_out", "tasks", "Lock", "long"),
    ("draining", "tasks", "transaction", "long"),
    ("release", "threads", "install", "none"),
    ("commit", "threads", "transaction", "long"),
    ("hand_off", "tasks", "ReentrantLock", "long"),
    ("quit_queue", "threads", "Lock", "long"),
    ("quit_times_out", "tasks", "install", "long"),
    ("renewal_handshake", "threads", "Lock", "long"),
    ("between_renewals", "tasks", "Lock", "long"),
    ("renewal", "tasks", "ReentrantLock", "long"),
    ("overlapping_renewals", "threads", "Lock", "long"),
}


@each_cell(IN_CI)
def test_new_calls_and_renewals_leave_the_old_primary_after_sentinel_failover(check_failover):
    check_failover(Sentinel)
