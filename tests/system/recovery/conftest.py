"""Runs the selected cases concurrently. The options exist only if this folder is on pytest's command line."""

import sys
from concurrent.futures import ThreadPoolExecutor, wait

import pytest

from tests.system.recovery import cases
from tests.system.recovery.case_run import CaseRun


def pytest_addoption(parser):
    parser.addoption("--cases", action="append", metavar="PATTERN", help="run these cases of the whole table")
    parser.addoption("--python", help="the interpreter of the two processes, which may have another redbolt")
    parser.addoption("--at-once", type=int, metavar="N", help="how many cases run at the same time")


def pytest_ignore_collect(collection_path, config):
    """Skip the full matrix in the CI checks, where each process would spend seconds choosing its cases."""
    is_in_gate = (config.option.quick or config.option.gate) and not config.option.long
    return True if is_in_gate and collection_path.name == "test_recovery_matrix.py" else None


def pytest_generate_tests(metafunc):
    if metafunc.definition.get_closest_marker("recovery"):
        patterns = metafunc.config.getoption("cases", None)
        metafunc.parametrize("case", cases.matching(patterns) if patterns else cases.pairwise(), ids=str)


@pytest.fixture(scope="module")
def run_case(request, tmp_path_factory):
    """A function that returns the finished run of a case. A second call reruns the case alone.

    The test's module says how much slack its cases get, and how many run at once.
    """
    module, config = request.module, request.config
    python = config.getoption("python", None) or sys.executable

    def start(case):
        return threads.submit(
            CaseRun(case, python, tmp_path_factory.mktemp("trial"), module.SLACK_SECONDS).run
        )

    def run_case(case):
        if case not in started:
            wait(started.values())
            started[case] = start(case)
        return started.pop(case).result()

    selected = [item for item in request.session.items if item.path == request.path]
    if hasattr(config, "workerinput") and config.option.dist != "loadfile":
        selected = []  # other workers run some of the cases
    threads = ThreadPoolExecutor(config.getoption("at_once", None) or module.PARALLEL_CASES)
    started = {item.callspec.params["case"]: start(item.callspec.params["case"]) for item in selected}
    yield run_case
    threads.shutdown(cancel_futures=True)


@pytest.fixture(scope="session")
def _engines_loaded():
    """Disable the engine warm-up: in this folder, redbolt runs only in other processes."""


@pytest.fixture
def _isolate_test():
    """Disable the leak check: the cases run concurrently, so each would count the others' threads."""
