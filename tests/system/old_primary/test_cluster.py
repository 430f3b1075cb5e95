"""A cluster replaces a primary that hangs, with a connection in each state."""

from tests.system.old_primary.deployments import Cluster
from tests.system.old_primary.table import each_cell

IN_CI = {
    ("handshake", "tasks", "Lock", "long"),
    ("acquire_times_out", "threads", "Stock", "long"),
    ("overlapping_renewals", "tasks", "ReentrantLock", "long"),
}


@each_cell(IN_CI, without={"lookup"})
def test_new_calls_and_renewals_leave_the_old_primary_after_slot_map_refresh(check_failover):
    check_failover(Cluster)
