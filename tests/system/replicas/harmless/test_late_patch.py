"""A process that has a watcher can still be patched by gevent or eventlet."""

import pytest

from tests.support.processes import needs_epoll

pytestmark = pytest.mark.slow

PATCHES = {
    "gevent": "import gevent.monkey; gevent.monkey.patch_all()",
    "eventlet": "import eventlet; eventlet.monkey_patch()",
}

# Both libraries complain of a late patch. eventlet also warns of itself, of forks, and in its imports.
QUIET = (
    "import logging, warnings; logging.getLogger().addHandler(logging.NullHandler());"
    " warnings.filterwarnings('ignore', '(?s).*([Ee]ventlet|Monkey|DSA)');"
    " logging.getLogger('redbolt').addHandler(logging.StreamHandler())"
)


@pytest.fixture(scope="module")
def _three_servers(each_kind_of_server):
    return each_kind_of_server


@pytest.mark.parametrize("library", ["gevent", pytest.param("eventlet", marks=needs_epoll)])
def test_locks_work_after_a_late_patch(watched, forced_engine, library):
    code = f"""
        use()
        wait_for_watcher()
        del os.environ["REDBOLT_ENGINE"]
        {PATCHES[library]}
        use()
    """
    watched.run(code, first=QUIET)
