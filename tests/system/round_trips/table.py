"""The table of ``docs/round-trips.md``: the number of round trips, by call."""

import re

from tests.support.docs import ROOT

_PAGE = (ROOT / "docs/round-trips.md").read_text(encoding="utf-8")
DOCUMENTED_ROUND_TRIPS = {
    call: int(number) for call, number in re.findall(r"^\| (.+) \| (\d+) \|$", _PAGE, re.MULTILINE)
}

FIRST_LOCK_ROW = "the first `with` of a process or a forked child, on Redis with a password"

# These rows are counted in tests/locks/sql and tests/locks/zookeeper.
SQL_ROW = "`with` on a lock on PostgreSQL or MySQL"
ZOOKEEPER_ROW = "`with` on a lock on ZooKeeper"
