"""Forks, exits, signals and monkey patches work in a process that has a watcher."""

import signal

import pytest

from tests.support.processes import needs_epoll
from tests.support.programs import finish, send_line
from tests.support.tls import Certificate, TlsProxy

pytestmark = pytest.mark.slow

PATCHES = {
    "gevent": "import gevent.monkey; gevent.monkey.patch_all({})",
    "eventlet": "import eventlet; eventlet.monkey_patch({})",
}
each_library = pytest.mark.parametrize("library", ["gevent", pytest.param("eventlet", marks=needs_epoll)])

# Both libraries complain of a late patch. eventlet also warns of itself, of forks, and in its imports.
QUIET = (
    "import logging, warnings; logging.getLogger().addHandler(logging.NullHandler());"
    " warnings.filterwarnings('ignore', '(?s).*([Ee]ventlet|Monkey|DSA)');"
    " logging.getLogger('redbolt').addHandler(logging.StreamHandler())"
)

FORK = """
    use()
    wait_for_watcher()
    if not (child := os.fork()):
        use()
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0
    use()
"""
USE_AND_EXIT = """
    use()
    wait_for_watcher()
"""
# It runs after redbolt's own handler, because it is registered before the import.
EXIT_HANDLER = "import atexit; atexit.register(lambda: print(use()))"


@pytest.fixture
def _default_engine(monkeypatch):
    """Let redbolt choose, since the native engine cannot be forced on greenlets."""
    monkeypatch.delenv("REDBOLT_ENGINE", raising=False)


def test_fork_does_not_warn_of_threads_and_both_processes_lock(watched, forced_engine):
    watched.run(FORK)


def test_exit_handler_can_lock_after_the_watcher_has_ended(watched, forced_engine):
    assert watched.run(USE_AND_EXIT, first=EXIT_HANDLER) == "None\n"


@pytest.mark.optional
def test_exit_is_clean_while_the_watcher_uses_tls(primary, watched, forced_engine, tmp_path):
    with TlsProxy(primary.proxy, Certificate(tmp_path)) as front:
        url = front.url.replace("//", "//app:secret@", 1)
        assert watched.run(USE_AND_EXIT, first=EXIT_HANDLER, url=url) == "None\n"


def test_blocked_signal_stays_pending_for_sigwait(watched, forced_engine):
    code = """
        import signal
        use()
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
        wait_for_watcher()
        signal.sigwait({signal.SIGTERM})
    """
    with watched.program(code) as process:
        process.send_signal(signal.SIGTERM)
        send_line(process)
        finish(process)


@pytest.mark.usefixtures("_default_engine")
def test_subinterpreter_that_has_locked_can_be_closed(watched):
    watched.run("""
        from concurrent import interpreters
        other = interpreters.create()
        other.exec(f"import redbolt\\nwith redbolt.Lock({URL!r}, 'name', 60, node_timeout=20): pass")
        other.close()
        use()
        wait_for_watcher()
    """)


@pytest.mark.usefixtures("_default_engine")
@pytest.mark.parametrize("options", ["", "thread=False"], ids=["all", "no threads"])
def test_gevent_wait_does_not_wait_for_the_watcher(watched, options):
    code = """
        gevent.spawn(use).get()
        wait_for_watcher()
        gevent.wait()
    """
    watched.run(code, first=PATCHES["gevent"].format(options))


@needs_epoll
@pytest.mark.usefixtures("_default_engine")
def test_fork_under_eventlet_does_not_warn_of_threads(watched):
    watched.run(FORK, first=f"{QUIET}; {PATCHES['eventlet'].format('')}")


@each_library
def test_locks_work_after_a_late_patch(watched, forced_engine, library):
    code = f"""
        use()
        wait_for_watcher()
        del os.environ["REDBOLT_ENGINE"]
        {PATCHES[library].format("")}
        use()
    """
    watched.run(code, first=QUIET)
