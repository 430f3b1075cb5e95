"""Find the code blocks of the documentation, and run each of them in its own process.

The addresses in a block are replaced by those of three test servers: ``redis://localhost:6379`` and
``redis://a`` by the first, ``redis://b`` by the second, ``redis://c`` by the third. A Sentinel or cluster
URL gets its own servers. ``await`` is allowed outside of functions. pytest runs a block that contains tests.
If ``# -> text`` follows an expression, the ``repr()`` of its value must be this text.
"""

import ast
import asyncio
import gc
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress
from importlib import import_module
from inspect import CO_COROUTINE
from pathlib import Path
from types import FunctionType
from typing import Any, NamedTuple

__all__ = ["ROOT", "Block", "Runner", "block_with", "blocks", "blocks_in"]

ROOT = Path(__file__).parents[2]
CODE_FENCE = re.compile(r"^```([^\n]*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
HOSTS = {"localhost:6379": 0, "a": 0, "b": 1, "c": 2}
REAL_PORT = 6379
BLOCK_TIMEOUT = 60  # seconds per block


class Block(NamedTuple):
    """A code block: its page, the line of its opening fence, the info string of that fence, and the code."""

    page: str
    line: int
    info: str
    code: str

    def __str__(self) -> str:
        return f"{self.page}:{self.line}"


def blocks(page: str) -> Iterator[Block]:
    """All code blocks of a page; its path is relative to the root of the repository."""
    return blocks_in(page, (ROOT / page).read_text())


def blocks_in(page: str, text: str) -> Iterator[Block]:
    """All code blocks in the text of a page."""
    for found in CODE_FENCE.finditer(text):
        yield Block(page, text.count("\n", 0, found.start()) + 1, found[1], found[2])


def block_with(page: str, text: str) -> str:
    """The code of the one block of a page that contains this text."""
    [code] = [block.code for block in blocks(page) if text in block.code]
    return code


class Expectations(ast.NodeTransformer):
    """Add a check to each expression that is followed by ``# -> text``."""

    def __init__(self, lines: Sequence[str]) -> None:
        self._lines = lines

    def visit_Expr(self, node: ast.Expr) -> ast.Expr:
        _, arrow, text = self._lines[node.end_lineno - 1].partition("# -> ")
        if arrow:
            check = ast.Name("_expect", ast.Load())
            node.value = ast.copy_location(ast.Call(check, [node.value, ast.Constant(text)], []), node.value)
            ast.fix_missing_locations(node)
        return node


def _expect(value: object, text: str) -> None:
    assert repr(value) == text, f"{value!r} is not {text}"


def _refuse_real_port(event: str, arguments: tuple[Any, ...]) -> None:
    if event == "socket.connect" and isinstance(arguments[1], tuple) and arguments[1][1] == REAL_PORT:
        raise RuntimeError(f"a block of the documentation connects to port {REAL_PORT} of this machine")


def _run(block: Block, urls: Sequence[str]) -> None:
    """Run the code in this process; a traceback shows the line numbers of the page."""
    # The native engine's sockets raise no audit event, so the code must not use the default address.
    assert not re.search(r"\b(Redis|Valkey|Node)\(", block.code), "a block names its servers by URLs"
    code = re.sub(r"redis://([\w.:-]+)", lambda address: urls[HOSTS[address[1]]], block.code)
    if re.search(r"^ *(async )?def test_", code, re.MULTILINE):
        _run_tests(code)
        return
    if "django.tasks" in code:  # `@task` reads the settings
        import_module("django.conf").settings.configure()
    with ExitStack() as stack:
        if re.search(r"(sentinel|cluster)://", code):
            # Imported late, because a block may have to apply gevent's patches first.
            from tests.support.docs_deployments import with_real_hosts

            code = with_real_hosts(code, stack)
        _run_program(block, code)


def _run_program(block: Block, code: str) -> None:
    tree = ast.parse("\n" * block.line + code, block.page)
    tree = Expectations(("\n" * block.line + code).splitlines()).visit(tree)
    command = compile(tree, ROOT / block.page, "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
    main = FunctionType(command, {"__name__": "__main__", "_expect": _expect})
    if command.co_flags & CO_COROUTINE:
        asyncio.run(main())
    else:
        main()


def _run_tests(code: str) -> None:
    import pytest

    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "test_block.py")
        path.write_text(code)
        options = ["-q", "-p", "no:cacheprovider", "-p", "no:asyncio", "-c", os.devnull, "--rootdir", folder]
        status = pytest.main([*options, str(path)])
    sys.exit(status)


class Runner:
    """A process that imports redbolt and ``preload`` once and forks for each block; the imports are slower
    than most blocks.
    """

    def __init__(self, preload: Sequence[str] = ()) -> None:
        self._program = subprocess.Popen(
            [sys.executable, "-W", "error", "-m", "tests.support.docs"],
            cwd=ROOT,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        print("redis.asyncio redbolt.asyncio redbolt.local", *preload, file=self._program.stdin, flush=True)

    def run(self, block: Block, urls: Sequence[str]) -> tuple[int, str]:
        """Run a block.

        Returns:
            The exit code and the output.
        """
        print(json.dumps([*block, urls]), file=self._program.stdin, flush=True)
        code, output = json.loads(self._program.stdout.readline())
        return code, output

    def close(self) -> None:
        """End the process."""
        self._program.communicate()


def _main() -> None:
    sys.addaudithook(_refuse_real_port)
    if sys.argv[1:]:
        *block, urls = json.loads(sys.argv[1])
        return _run(Block(*block), urls)
    for module in sys.stdin.readline().split():
        with suppress(ModuleNotFoundError):  # a block that needs it reports this
            import_module(module)
    gc.freeze()  # otherwise each child's collections would copy all inherited objects
    for line in sys.stdin:
        *block, urls = json.loads(line)
        with tempfile.TemporaryFile("w+") as output:
            child = os.fork()
            if child == 0:
                signal.alarm(BLOCK_TIMEOUT)
                os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
                os.dup2(output.fileno(), 1)
                os.dup2(output.fileno(), 2)
                if "patch_all" in line:  # gevent must patch before any import, so start a new Python
                    os.execv(sys.executable, [*sys.orig_argv, line])
                return _run(Block(*block), urls)
            code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
            output.seek(0)
            print(json.dumps([code, output.read()]), flush=True)


if __name__ == "__main__":
    _main()
