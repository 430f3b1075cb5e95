"""Run the lock tests and main jobs of other libraries after `install()`, and with redbolt's lock classes.

    python -m tests.long.peer_suites [--only LIBRARY] [arguments for pytest]

A library with its own test suite comes from its sdist, pinned by its hash. Its other dependencies are
installed into an environment below ``build/peer_suites``. Each suite runs on a throwaway server, once for
each engine and class. The run fails if a test fails that is not a known difference, if the number of tests
differs from that of the suite, or if a lock was not one of redbolt's.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import product
from pathlib import Path

import redbolt
from redbolt.local import LocalNode, LocalNodes
from tests.long.peer_suites.fetch import BUILD, HERE, fetch, interpreter
from tests.long.peer_suites.suites import DROP_IN, INSTALL, STRICT, SUITES, Suite

ENGINES = ("native", "pure")
CONCURRENCY = 3
"""The number of suites that run in parallel. They spend most of their time waiting."""
RUN_TIMEOUT = 150
"""Seconds that one run may take."""


def run(python: Path, suite: Suite, class_: str, engine: str, arguments: Sequence[str]) -> list[str]:
    """Run a suite with the locks of one module on one engine. Returns the problems."""
    with tempfile.TemporaryDirectory(dir=BUILD) as folder, LocalNodes(1) as (node,):
        report_file, counts_file = Path(folder) / "report.json", Path(folder) / "counts"
        counts_file.touch()
        environment = {
            **os.environ,
            **{name: _fill_placeholders(value, node) for name, value in suite.environment.items()},
            "PYTHONPATH": os.pathsep.join(
                [
                    *([str(suite.sdist.folder)] if suite.sdist else []),
                    str(HERE / "inside"),
                    str(Path(redbolt.__file__).parents[1]),
                ]
            ),
            "REDBOLT_ENGINE": engine,
            "REDBOLT_PEER_CLASS": class_,
            "REDBOLT_PEER_CLIENTS": suite.clients,
            "REDBOLT_PEER_COUNTS": str(counts_file),
            "REDBOLT_PEER_LIBRARY": suite.library,
            "REDBOLT_PEER_REPORT": str(report_file),
            "REDBOLT_PEER_URL": node.url,
            "REDBOLT_PEER_UNIX_URL": node.unix_url,
        }
        root = suite.sdist.folder if suite.sdist else Path(folder)
        command = [
            *(str(python), "-m", "pytest", "--rootdir", str(root), "-c", str(HERE / "pytest.ini")),
            *("-p", "redbolt_peers", "-p", "no:cacheprovider", "-q", "--tb=short", "-k", suite.select),
            *(_fill_placeholders(option, node) for option in suite.options),
            *arguments,
            suite.tests,
        ]
        try:
            result = subprocess.run(
                command,
                cwd=root,
                env=environment,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                timeout=RUN_TIMEOUT,
                check=False,
            )
            code, output = result.returncode, result.stdout
        except subprocess.TimeoutExpired as timeout:
            code, output = None, timeout.stdout or b""
        counts = Counter(counts_file.read_text().split())
        report = json.loads(report_file.read_text()) if report_file.exists() else None
    problems = _check_run(suite, class_, engine, code, report, counts)
    if problems:
        print(output.decode(errors="replace"), flush=True)
    return problems


def _name_of(suite: Suite) -> str:
    if suite.sdist is None:
        return f"{suite.library}, {Path(suite.tests).name}"
    clients = "" if suite.clients == "default" else f", {suite.clients} connections"
    return f"{suite.library} {suite.sdist.version}, {suite.tests}{clients}"


def _fill_placeholders(text: str, node: LocalNode) -> str:
    return text.replace("{url}", node.url).replace("{port}", str(node.port))


def _check_run(
    suite: Suite, class_: str, engine: str, code: int | None, report: dict | None, counts: Counter[str]
) -> list[str]:
    """Print the result of a run. Returns the problems."""
    exit_message = (
        f"pytest ended with {code}" if code is not None else f"pytest did not end in {RUN_TIMEOUT} s"
    )
    if report is None:
        return [f"{exit_message} before any test"]
    expected_failures = suite.expected_failures if class_ == STRICT else {}
    expected = Counter(passed=suite.cases - len(expected_failures), failed=len(expected_failures))
    outcomes: Counter[str] = Counter(report["outcomes"])
    known = ", as the manual says" if expected_failures and outcomes == expected else ""
    summary = ", ".join(f"{count} {outcome}" for outcome, count in sorted(outcomes.items())) or "nothing"
    print(
        f"{_name_of(suite)}, {class_}, {report['engine']} engine: {summary} of"
        f" {suite.cases}{known}; {counts['ours']} locks of ours, {counts['theirs']} of theirs",
        flush=True,
    )
    problems = []
    if code != (1 if expected_failures else 0):
        problems.append(exit_message)
    if outcomes != expected:
        problems.append(f"{summary}, where {expected['passed']} of {suite.cases} cases have to pass")
    for test, error in report["errors"].items():
        if test not in expected_failures or expected_failures[test] not in error:
            problems.append(f"{test}: {error}")
    if suite.sdist and not Path(report["path"]).is_relative_to(suite.sdist.folder):
        problems.append(f"the library was {report['path']}")
    if report["engine"] != engine:
        problems.append(f"the engine was {report['engine']}")
    if class_ == INSTALL and suite.clients == "pooled":
        has_expected_counts = counts["ours"] and not counts["theirs"]
    elif class_ == INSTALL:
        # redis-py still sends the commands for pipelines, single-connection clients and mocks.
        has_expected_counts = bool(counts["ours"]) == (suite.clients != "single" and not suite.pipelined)
    else:
        has_expected_counts = counts["ours"] and counts["theirs"] == (
            counts["ours"] if suite.pipelined and class_ == DROP_IN else 0
        )
    if not has_expected_counts:
        problems.append(f"{counts['ours']} locks were ours, {counts['theirs']} theirs")
    return problems


def main(arguments: Sequence[str]) -> int:
    """Run all suites. Returns 0 if there are no problems."""
    parser = argparse.ArgumentParser(prog="python -m tests.long.peer_suites", description=__doc__)
    parser.add_argument(
        "--only", choices=sorted({suite.library for suite in SUITES}), help="just this library"
    )
    parser.add_argument("--way", choices=(INSTALL, DROP_IN, STRICT), help="just this way of switching")
    options, rest = parser.parse_known_args(arguments)
    suites = [suite for suite in SUITES if options.only in (None, suite.library)]
    python = interpreter()
    fetch({suite.sdist for suite in suites if suite.sdist}, python)
    runs = [(suite, class_, engine) for suite in suites for class_, engine in product(suite.classes, ENGINES)]
    runs = [each for each in runs if options.way in (None, each[1])]
    with ThreadPoolExecutor(CONCURRENCY) as threads:
        results = list(threads.map(lambda one: run(python, one[0], one[1], one[2], rest), runs))
    failed = False
    for (suite, class_, engine), problems in zip(runs, results, strict=True):
        for problem in problems:
            failed = True
            print(
                f"FAILED {_name_of(suite)}, {class_}, {engine}: {problem}",
                file=sys.stderr,
            )
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
