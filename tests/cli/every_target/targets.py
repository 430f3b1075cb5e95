"""The kinds of target that the command line accepts, and the lock types that each of them has."""

import json
import sys
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

from click.testing import CliRunner

import redbolt
from redbolt._cli.commands import cli
from tests.support import forked
from tests.support.clients import LONG_NODE_TIMEOUT, SLACK

ONE_PRIMARY = ("one", "sentinel", "cluster")  # each key is on one Redis server
REDIS = (*ONE_PRIMARY, "several")
DATABASES = ("postgresql", "mariadb")
SESSIONS = ("zookeeper", *DATABASES)
TARGETS = (*REDIS, *SESSIONS)

TIMEOUT = 60 * SLACK
LEASE = 600


class Outcome(NamedTuple):
    """How a command has ended. ``output`` includes standard error."""

    exit_code: int
    stdout: str
    output: str


@dataclass
class Target:
    """Running servers, as the command line and an application see them.

    Attributes:
        kind: one of `TARGETS`.
        urls: the value of each ``--node``.
        primaries: the Redis servers that store keys.
        client: a redis-py client, if each key is on one Redis server.
    """

    kind: str
    urls: list[str]
    primaries: tuple = ()
    client: object = None

    @property
    def application(self):
        """The application's factory of locks."""
        if self.kind == "several":
            return redbolt.connect(self.urls, node_timeout=5 * LONG_NODE_TIMEOUT)
        return redbolt.connect(self.urls[0])

    def lock(self, name):
        """The type of lock that `redbolt run` takes."""
        make = self.application.red_lock if self.kind == "several" else self.application.lock
        return make(name, LEASE)

    def _with_nodes(self, command, arguments):
        return [*command.split(), *(f"--node={url}" for url in self.urls), *arguments]

    def start(self, command, *arguments, **options):
        """Start a command in its own process."""
        program = [sys.executable, "-m", "redbolt", *self._with_nodes(command, arguments)]
        return forked.Popen(program, text=True, start_new_session=True, **options)

    def invoke(self, command, *arguments, input=None):
        """Run a command to its end. Only `run` gets its own process, since it changes signal handlers."""
        arguments = self._with_nodes(command, arguments)
        if command != "run":
            result = CliRunner().invoke(cli, arguments, input=input, catch_exceptions=False)
            return Outcome(result.exit_code, result.stdout, result.output)

        program = [sys.executable, "-m", "redbolt", *arguments]
        done = forked.run(program, capture_output=True, text=True, start_new_session=True, timeout=TIMEOUT)
        return Outcome(done.returncode, done.stdout, done.stdout + done.stderr)

    def rows(self, command, *arguments, exit_code=0, input=None):
        """Run a command with ``--json``, check its exit code, and return what it has printed."""
        outcome = self.invoke(command, "--json", *arguments, input=input)
        assert outcome.exit_code == exit_code, outcome.output
        return [json.loads(line) for line in outcome.stdout.splitlines()]


class LockType(NamedTuple):
    """A type of lock that has a holder.

    Attributes:
        targets: the kinds of target that have it.
        make: creates the lock from a `Target` and a name.
        redis_kind, session_kind: its ``kind`` in the output on Redis, and on the other targets.
        suffixes: what it appends to the name, for each lock that it takes.
        unlabelled_on: the kinds of target on which its token does not name the holder.
        make_contender: creates a lock that it excludes, if it does not exclude its own type.
    """

    targets: tuple[str, ...]
    make: Callable
    redis_kind: str = "lock"
    session_kind: str = "lock"
    suffixes: tuple[str, ...] = ("",)
    unlabelled_on: tuple[str, ...] = ()
    make_contender: Callable | None = None


def _from_method(method):
    return lambda target, name: getattr(target.application, method)(name, LEASE)


def _read_lock(target, name):
    return target.application.read_write_lock(name, LEASE).read


def _write_lock(target, name):
    return target.application.read_write_lock(name, LEASE).write


# Each key begins with the name of the class.
LOCK_TYPES = {
    "Lock": LockType((*ONE_PRIMARY, *SESSIONS), _from_method("lock")),
    "RedLock": LockType(("several",), _from_method("red_lock")),
    "ReentrantLock": LockType((*ONE_PRIMARY, *SESSIONS), _from_method("reentrant_lock"), "reentrant"),
    "ReentrantRedLock": LockType(("several",), _from_method("reentrant_red_lock"), "reentrant"),
    "FairLock": LockType(ONE_PRIMARY, _from_method("fair_lock"), "reentrant"),
    "FencedLock": LockType(ONE_PRIMARY, _from_method("fenced_lock"), "reentrant"),
    "ReadWriteLock.read": LockType(
        (*ONE_PRIMARY, "zookeeper"), _read_lock, "read", "read", make_contender=_write_lock
    ),
    "ReadWriteLock.write": LockType((*ONE_PRIMARY, "zookeeper"), _write_lock, "write", "write"),
    "MultiLock": LockType(
        (*ONE_PRIMARY, *SESSIONS),
        lambda target, name: target.application.multi_lock(name, f"{name}:2", timeout=LEASE),
        suffixes=("", ":2"),
        unlabelled_on=("one", "sentinel"),  # in a cluster, the two names are in different slots
    ),
    "Semaphore": LockType(
        ("zookeeper",),
        lambda target, name: target.application.semaphore(name, 1, LEASE),
        session_kind="permit",
    ),
    "redis-py": LockType(
        ONE_PRIMARY, lambda target, name: target.client.lock(name, LEASE), unlabelled_on=ONE_PRIMARY
    ),
}
