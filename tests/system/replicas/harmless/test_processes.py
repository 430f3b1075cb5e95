"""Forks, exits, signals and gevent work in a process that has a watcher."""

import signal

import pytest

from tests.support.programs import finish, send_line
from tests.support.tls import Certificate, TlsProxy
from tests.system.replicas.harmless.watched import only_with_info, only_without_info

pytestmark = pytest.mark.slow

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


@only_with_info
def test_exit_handler_can_lock_after_the_watcher_has_ended(watched, forced_engine):
    assert watched.run(USE_AND_EXIT, first=EXIT_HANDLER) == "None\n"


@pytest.mark.optional
@only_without_info
def test_exit_is_clean_while_the_watcher_uses_tls(primary, watched, forced_engine, tmp_path):
    with TlsProxy(primary.proxy, Certificate(tmp_path)) as front:
        url = front.url.replace("//", "//app:secret@", 1)
        assert watched.run(USE_AND_EXIT, first=EXIT_HANDLER, url=url) == "None\n"


@only_with_info
@pytest.mark.parametrize("engine_kind", ["native"], indirect=True)  # pure threads block no signal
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
@only_with_info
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
@only_with_info
def test_gevent_wait_does_not_wait_for_the_watcher(watched, options):
    code = """
        gevent.spawn(use).get()
        wait_for_watcher()
        gevent.wait()
    """
    watched.run(code, first=f"import gevent.monkey; gevent.monkey.patch_all({options})")
