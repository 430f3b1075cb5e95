"""Test a redbolt that was installed from a wheel, in some minutes at most.

    python -m tests.installed native pure [arguments for pytest]

The arguments name the engines that the installation must have; the native engine must support TLS. Run this
in a folder that has `tests` and `pyproject.toml`, but not the sources.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import redbolt
from redbolt._base.interpreter import can_detect_finished_generators
from redbolt._redis.engine.choice import load

ENGINES = ("native", "pure")
TESTS = [
    "tests/locks/redis/types/plain",
    "tests/locks/redis/types/reentrant",
    "tests/locks/redis/types/redlock/test_manager.py",
    "tests/locks/redis/asyncio/locks",
    "tests/locks/redis/transaction/test_transaction_data.py",
]


def find_engine_problem(wanted: list[str]) -> str:
    """What is wrong with the engines of this installation; empty if nothing is."""
    if Path(redbolt.__file__).is_relative_to(Path.cwd() / "src"):
        return f"this is not an installed redbolt, but {redbolt.__file__}"
    choice = redbolt.engine()
    if choice.name != wanted[0]:
        return f"the engine is {choice}, not {wanted[0]}"
    if "native" in wanted and (cause := load("native").why_no_tls()):
        return f"the native engine has no TLS: {cause}"
    if "native" not in wanted and "reinstall redbolt" not in choice.reason:
        return f"it does not say how to get the native engine: {choice.reason}"
    return ""


def main() -> int:
    wanted = [name for name in sys.argv[1:] if name in ENGINES]
    pytest_arguments = [name for name in sys.argv[1:] if name not in ENGINES]
    if not wanted:
        sys.exit(__doc__)
    if problem := find_engine_problem(wanted):
        sys.exit(problem)
    if not can_detect_finished_generators():
        sys.exit("redbolt cannot tell when a generator has ended on this Python")
    os.environ["REDBOLT_TEST_ENGINES"] = " ".join(wanted)
    keyword_filter = "not uvloop" if "native" in wanted else "not uvloop and not two_engines"
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-m",
        "not slow",
        "-k",
        keyword_filter,
        "-q",
        *TESTS,
        *pytest_arguments,
    ]
    return subprocess.call(command)


if __name__ == "__main__":
    sys.exit(main())
