"""Runs the last release in another process, and gives the test proxies for its objects.

with OldProcess() as old:
    stock = old.create("redbolt.Stock", url)
    stock.add({"chair": 2})

Arguments, results and errors travel as pickles, so arguments must not be redbolt's objects. The process makes
one call at a time, all in one thread.
"""

import pkgutil
import sys
from functools import partial
from multiprocessing.connection import Connection, Pipe
from pathlib import Path

from tests.support import old_release

__all__ = ["OldProcess"]

CALL_TIMEOUT = 60  # seconds


class OldProcess:
    """Runs the process for the duration of a ``with`` block."""

    def __enter__(self):
        source = old_release.source()
        self._connection, child_end = Pipe()
        with child_end:
            self._process = old_release.start("-m", __name__, source, stdin=child_end.fileno())
        return self

    def __exit__(self, *error):
        self.kill()
        self._connection.close()

    def kill(self):
        """End the process as a crash does: it releases nothing."""
        self._process.kill()

    def create(self, path, /, *arguments, **options):
        """Create an instance of the class with this dotted path in the process, and return a proxy for it."""
        return _Remote(self._ask, self._ask("create", path, *arguments, **options))

    def fetch(self, remote):
        """Return a copy of the object behind a proxy, which the process pickles."""
        return self._ask("fetch", remote._number)

    def _ask(self, operation, /, *arguments, **options):
        self._connection.send((operation, arguments, options))
        if not self._connection.poll(CALL_TIMEOUT):
            raise TimeoutError(
                f"the process of {old_release.VERSION} does not answer: {operation}{arguments}"
            )

        value, error = self._connection.recv()
        if error is not None:
            raise error
        return value


class _Remote:
    """A proxy for an object in the other process."""

    def __init__(self, ask, number):
        self._ask = ask
        self._number = number

    def __getattr__(self, name):
        if self._ask("is_method", self._number, name):
            return partial(self._ask, "call", self._number, name)
        return self._ask("read", self._number, name)


class _Objects:
    """The objects of the other process, by number. Each method is an operation that the test can ask for."""

    def __init__(self):
        self._objects = []

    def create(self, path, /, *arguments, **options):
        self._objects.append(pkgutil.resolve_name(path)(*arguments, **options))
        return len(self._objects) - 1

    def fetch(self, number):
        return self._objects[number]

    def read(self, number, name):
        return getattr(self._objects[number], name)

    def is_method(self, number, name):
        return callable(self.read(number, name))

    def call(self, number, name, /, *arguments, **options):
        return self.read(number, name)(*arguments, **options)


def _serve(connection):
    objects = _Objects()
    while True:
        try:
            operation, arguments, options = connection.recv()
        except EOFError:
            return

        try:
            reply = getattr(objects, operation)(*arguments, **options), None
        except Exception as error:
            reply = None, error
        connection.send(reply)


if __name__ == "__main__":
    import redbolt

    assert Path(redbolt.__file__).is_relative_to(sys.argv[1]), "another redbolt was imported"
    _serve(Connection(sys.stdin.fileno()))
