"""A cluster replaces a primary that hangs, and the process finds out through a timeout."""

from tests.system.old_primary.deployments import ClusterAfterTimeout
from tests.system.old_primary.table import each_cell

IN_CI = {
    ("handshake", "tasks", "transaction", "long"),
    ("acquire", "threads", "install", "long"),
    ("renewal", "threads", "Lock", "long"),
}


# The call that times out would use up an idle or spare connection.
@each_cell(IN_CI, without={"lookup", "idle", "spare"})
def test_new_calls_and_renewals_leave_the_old_primary_after_a_timeout_in_a_cluster(check_failover):
    check_failover(ClusterAfterTimeout)
