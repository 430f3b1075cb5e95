"""The servers on which earlier releases run beside the current code."""

from tests.sql.conftest import database  # noqa: F401
from tests.support.databases import mariadb, postgresql  # noqa: F401
from tests.zookeeper.conftest import zookeepers  # noqa: F401
