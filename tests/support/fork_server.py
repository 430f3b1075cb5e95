"""Starts Python programs by forking a process that has already imported their modules.

Each program gets a process of its own, with the caller's environment, and ends as any Python program does.
The caller keeps no descriptor or thread for a server, so a server can outlive a test that checks for leaks.
"""

import atexit
import builtins
import fcntl
import gc
import io
import os
import runpy
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
from contextlib import contextmanager, suppress
from importlib import import_module
from multiprocessing.connection import Connection
from pathlib import Path
from types import ModuleType

__all__ = ["ForkServer", "ForkedProcess"]

TIMEOUT = 60  # seconds
MAX_DESCRIPTORS = 64  # that a program inherits


class ForkServer:
    """A server that runs until the calling process ends. It skips modules that are not installed."""

    def __init__(self, address):
        self._address = address

    @classmethod
    def launch(cls, modules, cwd, environment):
        """Start a server in a new interpreter."""
        folder = Path(tempfile.mkdtemp())
        owner = os.getpid()
        with _listen(folder / "root") as listener:
            command = [sys.executable, "-m", __name__, str(owner), "", *modules]
            process = subprocess.Popen(
                command,
                cwd=cwd,
                env=environment,
                stdin=listener,
                stdout=subprocess.DEVNULL,
                start_new_session=True,
            )

        @atexit.register
        def stop():
            if os.getpid() == owner:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                process.wait()
                shutil.rmtree(folder, ignore_errors=True)

        return cls(folder / "root")

    def extend(self, name, path, modules, environment):
        """Fork another server, which puts ``path`` first on its search path and imports more modules."""
        address = self._address.with_name(name)
        with _listen(address) as listener:
            arguments = ["-m", __name__, str(os.getpid()), str(path), *modules]
            self.start(arguments, environment, stdin=listener.fileno()).detach()
        return ForkServer(address)

    def start(self, arguments, environment, stdin=None, stdout=None):
        """Run ``-c program ...`` or ``-m module ...``, with these descriptors as its standard streams."""
        with Path(os.devnull).open("r+b") as null:
            streams = [null.fileno() if each is None else each for each in (stdin, stdout)]
            descriptors = dict(enumerate([*streams, 2]))
            return self.fork(arguments, environment, descriptors, line_buffered=True)

    def fork(self, arguments, environment, descriptors, cwd=None, new_session=False, line_buffered=False):
        """Run a program with the interpreter's ``arguments``.

        Args:
            descriptors: maps each of the program's descriptors to one of the caller's.
            cwd: the program's folder. Without it, the program keeps the server's folder and search path.
        """
        with socket.socket(socket.AF_UNIX) as client:
            client.connect(str(self._address))
            socket.send_fds(client, [b"."], list(descriptors.values()))
            connection = Connection(client.detach())
        connection.send(
            (list(map(str, arguments)), dict(environment), list(descriptors), cwd, new_session, line_buffered)
        )
        return ForkedProcess(connection)


class ForkedProcess:
    """A running program. The end of a ``with`` block kills it, unless it has ended."""

    def __init__(self, connection):
        self._connection = connection
        self._exit_code = None
        self.pid = self._receive()

    def __enter__(self):
        return self

    def __exit__(self, *error):
        self.kill()

    def wait(self):
        """Wait for the program to end, and return its exit code."""
        if self._exit_code is None:
            self._exit_code = self._receive()
            self._connection.close()
        return self._exit_code

    def has_ended(self, timeout=0):
        """Wait at most ``timeout`` seconds for the program to end; None is no limit."""
        return self._exit_code is not None or self._connection.poll(timeout)

    def kill(self):
        if not self.has_ended():
            with suppress(ProcessLookupError):
                os.kill(self.pid, signal.SIGKILL)
        self.wait()

    def detach(self):
        """Leave the program running."""
        self._connection.close()

    def _receive(self):
        if not self._connection.poll(TIMEOUT):
            raise TimeoutError("the forked program has not started, or does not end")
        return self._connection.recv()


@contextmanager
def _listen(address):
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(address))
        listener.listen()
        yield listener


def _accept_and_fork(owner):
    """Serve until the owner has ended. Return only in a child, with the socket of its client."""
    with socket.socket(fileno=os.dup(0)) as listener:
        listener.settimeout(1)
        while True:
            with suppress(ChildProcessError):
                while os.waitpid(-1, os.WNOHANG)[0]:
                    pass
            try:
                client, _ = listener.accept()
            except TimeoutError:
                try:
                    os.kill(owner, 0)
                except ProcessLookupError:
                    shutil.rmtree(Path(listener.getsockname()).parent, ignore_errors=True)
                    sys.exit()
                continue

            if os.fork() == 0:
                return client
            client.close()


def _fork_program(client):
    """Fork again, and report the child's exit code. Return only in the child, with its arguments."""
    received = socket.recv_fds(client, 1, MAX_DESCRIPTORS)[1]
    os.dup2(2, 0)  # closes the listener

    with Connection(client.detach()) as connection:
        arguments, environment, numbers, cwd, new_session, line_buffered = connection.recv()
        if pid := os.fork():
            for descriptor in (0, 1, 2, *received):
                os.close(descriptor)
            with suppress(OSError):  # the client has detached
                connection.send(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
            os._exit(0)

        if new_session:
            os.setsid()
        connection.send(os.getpid())

    _renumber(received, numbers)
    os.environ.clear()
    os.environ.update(environment)
    _reopen_streams(line_buffered)
    if cwd is not None:
        os.chdir(cwd)
        first = arguments[0]
        sys.path[0] = {"-c": "", "-m": str(Path.cwd())}.get(first, str(Path(first).resolve().parent))
    return arguments


def _renumber(descriptors, numbers):
    """Give each descriptor its number, which another of them may have at first."""
    copies = [fcntl.fcntl(each, fcntl.F_DUPFD, max(numbers) + 1) for each in descriptors]
    for each in descriptors:
        os.close(each)
    for copy, number in zip(copies, numbers, strict=True):
        os.dup2(copy, number)
        os.close(copy)


def _reopen_streams(line_buffered):
    """Replace the inherited objects, which remember properties of the server's streams."""
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        old = getattr(sys, name)
        buffering = 0 if number and old.write_through else -1
        binary = os.fdopen(number, "wb" if number else "rb", buffering, closefd=False)
        new = io.TextIOWrapper(
            binary, old.encoding, old.errors, "\n", line_buffered or name == "stderr", old.write_through
        )
        setattr(sys, name, new)
        setattr(sys, f"__{name}__", new)


def _run(first, *arguments):
    """Run a program in a new ``__main__``, whose globals live until the interpreter shuts down."""
    sys.orig_argv = [sys.executable, first, *arguments]
    main = sys.modules["__main__"] = ModuleType("__main__")
    main.__builtins__ = builtins
    if first == "-m":
        sys.argv = [first, *arguments[1:]]
        runpy._run_module_as_main(arguments[0])
    elif first == "-c":
        sys.argv = [first, *arguments[1:]]
        exec(compile(arguments[0], "<string>", "exec"), vars(main))
    else:
        sys.argv = [first, *arguments]
        main.__file__ = str(Path(first).absolute())
        exec(compile(Path(first).read_bytes(), main.__file__, "exec"), vars(main))


def _main(owner, path, *modules):
    if path:
        sys.path.insert(0, path)
    for module in modules:
        with suppress(ModuleNotFoundError):
            import_module(module)
    gc.freeze()  # otherwise each child's collections would copy all inherited objects
    _run(*_fork_program(_accept_and_fork(int(owner))))


if __name__ == "__main__":
    _main(*sys.argv[1:])
