"""`Popen`, `run` and `check_output` as in `subprocess`, for Python programs that need no new interpreter.

A fork server has imported redis-py and the modules in ``preload``, which takes longer than most programs run.
It never imports redbolt or valkey-py. A command with interpreter flags, or with variables that only a start
reads, still gets a new interpreter.

The program is not a child of the caller. Use `subprocess` to test start-up, imports, monkey-patching,
sub-interpreters and terminals.
"""

import os
import subprocess
import sys
import threading
from pathlib import Path

from tests.support.fork_server import ForkServer

__all__ = ["DJANGO", "DRIVERS", "WEB", "Popen", "check_output", "run"]

DRIVERS = ("psycopg", "pymysql")
DJANGO = (*DRIVERS, "django.db.models", "django.core.management", "django.test")
WEB = (*DJANGO, "sqlalchemy.orm", "sqlalchemy.ext.asyncio", "fastapi", "httpx", "uvicorn")

_ROOT = Path(__file__).parents[2]
_MODULES = ("asyncio", "ssl", "redis", "redis.asyncio")
_READ_AT_START = ("PYTHON", "LD_", "DYLD_", "LANG", "LC_", "TZ", "MALLOC_", "GLIBC_", "OPENSSL_")  # prefixes
_ENVIRONMENT = dict(os.environ)  # before a test changes it
_servers = {}
_servers_lock = threading.Lock()


class Popen(subprocess.Popen):
    """A `subprocess.Popen` that forks the program from a server if it can.

    Args:
        preload: more modules for the server to import. Each value gets its own server.
        server_variables: variables to start the server with. Each value gets its own server.
        new_interpreter: whether to start one in any case.
    """

    _forked = None

    def __init__(self, args, *, preload=(), server_variables=None, new_interpreter=False, **options):
        self._preload, self._new_interpreter = preload, new_interpreter
        self._server_environment = {**_ENVIRONMENT, **(server_variables or {})}
        self._new_session = options.get("start_new_session", False)
        self._reap_lock = threading.Lock()
        unsupported = options.keys() & {"executable", "preexec_fn", "process_group", "shell", "user", "umask"}
        assert not unsupported, f"use subprocess for {unsupported}"
        super().__init__(args, **options)

    def _execute_child(self, *parameters):
        (python, *arguments), _, _, _, pass_fds, cwd, env = parameters[:7]
        environment = os.environ if env is None else env
        has_flags = str(arguments[0]).startswith("-") and arguments[0] not in ("-c", "-m")
        starts_alike = _start_variables(environment) == _start_variables(self._server_environment)
        if self._new_interpreter or python != sys.executable or has_flags or not starts_alike:
            super()._execute_child(*parameters)
            return

        pipes = parameters[10:16]
        stdin, _, _, stdout, _, stderr = pipes
        streams = {number: number if fd == -1 else fd for number, fd in enumerate((stdin, stdout, stderr))}
        self._forked = _server(self._preload, self._server_environment).fork(
            arguments,
            {name: os.fspath(value) for name, value in environment.items()},
            streams | {fd: fd for fd in pass_fds},
            str(Path(cwd or ".").absolute()),
            self._new_session,
        )
        self.pid, self._child_created = self._forked.pid, True
        self._close_pipe_fds(*pipes)

    def _internal_poll(self, *arguments, **options):
        if self._forked is None:
            return super()._internal_poll(*arguments, **options)
        return self._reap(0)

    def _wait(self, timeout):
        if self._forked is None:
            return super()._wait(timeout)
        if self._reap(timeout) is None:
            raise subprocess.TimeoutExpired(self.args, timeout)
        return self.returncode

    def _reap(self, timeout):
        if self._reap_lock.acquire(timeout=-1 if timeout is None else max(timeout, 0)):
            try:
                if self._forked.has_ended(timeout):
                    self.returncode = self._forked.wait()
            finally:
                self._reap_lock.release()
        return self.returncode


def run(args, *, input=None, capture_output=False, timeout=None, check=False, **options):
    """Run a program to its end, as `subprocess.run` does."""
    if input is not None:
        options["stdin"] = subprocess.PIPE
    if capture_output:
        options |= {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with Popen(args, **options) as process:
        try:
            output, errors = process.communicate(input, timeout)
        finally:
            process.kill()

    result = subprocess.CompletedProcess(args, process.returncode, output, errors)
    if check:
        result.check_returncode()
    return result


def check_output(args, **options):
    """Return the output of a program, as `subprocess.check_output` does."""
    return run(args, stdout=subprocess.PIPE, check=True, **options).stdout


def _start_variables(environment):
    return frozenset(item for item in environment.items() if item[0].startswith(_READ_AT_START))


def _server(preload, environment):
    key = preload, _start_variables(environment)
    with _servers_lock:
        if key not in _servers:
            _servers[key] = ForkServer.launch([*_MODULES, *preload], _ROOT, environment)
        return _servers[key]
