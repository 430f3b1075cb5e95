"""Starts Python programs by forking a process that has already imported their modules.

Each program gets a process of its own, with the caller's environment, and ends as any Python program does.
The caller keeps no descriptor or thread for a server, so a server can outlive a test that checks for leaks.
"""

import atexit
import gc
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
        with socket.socket(socket.AF_UNIX) as client, Path(os.devnull).open("r+b") as null:
            client.connect(str(self._address))
            streams = [null.fileno() if each is None else each for each in (stdin, stdout)]
            socket.send_fds(client, [b"."], [*streams, 2])
            connection = Connection(client.detach())
        connection.send((list(map(str, arguments)), environment))
        return ForkedProcess(connection)


class ForkedProcess:
    """A running program. The end of a ``with`` block kills it, unless it has ended."""

    def __init__(self, connection):
        self._connection = connection
        self._exit_code = None
        self._pid = self._receive()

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

    def kill(self):
        if self._exit_code is None and not self._connection.poll():
            with suppress(ProcessLookupError):
                os.kill(self._pid, signal.SIGKILL)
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
    """Fork again, and report the child's pid and exit code. Return only in the child, with its arguments."""
    for number, descriptor in enumerate(socket.recv_fds(client, 1, 3)[1]):
        os.dup2(descriptor, number)
        os.close(descriptor)

    with Connection(client.detach()) as connection:
        arguments, environment = connection.recv()
        if pid := os.fork():
            os.closerange(0, 3)
            with suppress(OSError):  # the client has detached
                connection.send(pid)
                connection.send(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
            os._exit(0)

    os.environ.clear()
    os.environ.update(environment)
    # The inherited objects remember properties of the server's streams, such as being seekable.
    sys.stdin = os.fdopen(0, closefd=False)
    sys.stdout = os.fdopen(1, "w", buffering=1, closefd=False)
    return arguments


def _run(option, program, *arguments):
    sys.argv = [option, *arguments]
    if option == "-m":
        runpy.run_module(program, run_name="__main__", alter_sys=True)
    else:
        assert option == "-c", option
        main = sys.modules["__main__"] = ModuleType("__main__")
        exec(compile(program, "<string>", "exec"), vars(main))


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
