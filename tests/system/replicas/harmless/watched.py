"""A primary whose clients start a watcher, and programs that use it."""

import subprocess
import sys
import threading
from contextlib import contextmanager
from textwrap import dedent

import pytest

from tests.support.clients import client_list, eventually
from tests.support.programs import expect, finish, send_line
from tests.support.replicas import is_count, replication_info

REPLICA = "replica"
NO_INFO = "no INFO"
only_with_info = pytest.mark.parametrize("reason", [REPLICA])
only_without_info = pytest.mark.parametrize("reason", [NO_INFO])

_PRELUDE = """
import os, sys
import redbolt

URL = sys.argv[1]

def use(url=URL):
    with redbolt.Lock(url, "name", 60, node_timeout=20):
        pass

def wait_for_watcher():
    print("ready", flush=True)
    sys.stdin.readline()
"""


def use(lock):
    assert lock.acquire(blocking=False)
    lock.release()


def watcher_threads():
    return [thread for thread in threading.enumerate() if thread.name == "redbolt-replicas"]


def is_query(argv):
    """Whether this command begins a request of the watcher. Only its count has an offset as argument."""
    return argv == [b"WAIT", b"0", b"0"] or (is_count(argv) and len(argv) > 3 + int(argv[2]))


class Watched:
    """A `Primary` with a replica, or whose users lack INFO.

    Attributes:
        url: the address for the user "app".
    """

    def __init__(self, primary, reason, clock):
        self._primary = primary
        self._clock = clock
        self._replica = primary.add_replica() if reason == REPLICA else None
        self._rules = ["~*", "&*", "+@all", *(["-@dangerous"] if reason == NO_INFO else [])]
        self.url = self.add_user("app")

    def add_user(self, name):
        """Create a user, and return its URL."""
        self._primary.ask("ACL", "SETUSER", name, "on", ">secret", *self._rules)
        return self._primary.url.replace("//", f"//{name}:secret@")

    def change_password(self):
        """Refuse new logins. Open connections stay logged in, as after the expiry of a token."""
        self._primary.ask("ACL", "SETUSER", "app", "resetpass", ">another")

    def connections(self):
        """The connections of the users that were added."""
        return [each for each in client_list(self._primary.server) if each["user"].startswith("app")]

    def queries(self):
        """How many requests the watchers have sent."""
        return sum(map(is_query, self._primary.proxy.commands))

    def next_query(self):
        """Move the clock by a second, and wait until a watcher asks."""
        before = self.queries()
        self._clock(1)
        eventually(lambda: self.queries() > before, what="the watcher asks")

    def let_watcher_ask(self, times=4):
        """Repeat `next_query`. A replica confirms only once in a real second, so ask it each time."""
        for _ in range(times):
            if self._replica is not None:
                self._await_confirmation()
            self.next_query()

    def pause_in_query(self):
        """Pause the server just before it gets a request of the watcher."""
        proxy = self._primary.proxy
        is_paused = threading.Event()

        def pause_at(argv):
            if is_query(argv) and not is_paused.is_set():
                self._primary.server.pause()
                is_paused.set()

        proxy.on_command = pause_at
        proxy.on_wait = lambda: any(map(pause_at, proxy.packets[-1]))
        self._clock(1)
        eventually(is_paused.is_set, what="the watcher asks")

    def _await_confirmation(self):
        offset = replication_info(self._primary.server)["master_repl_offset"]

        def has_confirmed():
            self._primary.ask("WAIT", 2, 1)
            return self._replica.state()["offset"] >= offset

        eventually(has_confirmed, what="the replica confirms")

    @contextmanager
    def program(self, code, first="", url=None):
        """Start a Python, and yield it once it is in ``wait_for_watcher()`` and its watcher has asked.

        The line ``first`` runs before redbolt is imported.
        """
        self._primary.proxy.shortens_waits = False
        source = f"{first}\n{_PRELUDE}\n{dedent(code)}"
        argv = [sys.executable, "-W", "always:This process:DeprecationWarning", "-c", source, url or self.url]
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        with subprocess.Popen(argv, text=True, **pipes) as process:
            try:
                expect(process, "ready")
                eventually(self.queries, what="the watcher asks")
                yield process
            finally:
                process.kill()

    def run(self, code, first="", url=None):
        """Run a `program` to its end. Check that it succeeds without a warning, and return its output."""
        with self.program(code, first, url) as process:
            send_line(process)
            return finish(process)
