"""A primary whose clients start a watcher, and programs that use it."""

import subprocess
import sys
import threading
from contextlib import contextmanager
from textwrap import dedent

import pytest

from tests.support.clients import client_list, eventually
from tests.support.programs import expect, finish, send_line
from tests.support.replicas import watchers_sleep

REPLICA = "replica"
NO_INFO = "no INFO"
only_with_info = pytest.mark.parametrize("reason", [REPLICA])
only_without_info = pytest.mark.parametrize("reason", [NO_INFO])
only_threads = pytest.mark.parametrize("api", ["threads"])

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


class Watched:
    """A `Primary` with a replica, or whose users lack INFO.

    Attributes:
        url: the address for the user "app".
    """

    def __init__(self, primary, reason, clock):
        self._primary = primary
        self._clock = clock
        if reason == REPLICA:
            primary.add_replica()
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

    def pause_in_query(self):
        """Pause the server just before it gets a request of the watcher."""
        is_paused = threading.Event()

        def pause_once(argv):
            if not is_paused.is_set():
                self._primary.server.pause()
                is_paused.set()

        eventually(watchers_sleep)
        self._primary.proxy.on_watcher_command = pause_once
        self._clock(1)
        eventually(is_paused.is_set, what="the watcher asks")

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
                eventually(lambda: self._primary.proxy.watcher_commands, what="the watcher asks")
                yield process
            finally:
                process.kill()

    def run(self, code, first="", url=None):
        """Run a `program` to its end. Check that it succeeds without a warning, and return its output."""
        with self.program(code, first, url) as process:
            send_line(process)
            return finish(process)
