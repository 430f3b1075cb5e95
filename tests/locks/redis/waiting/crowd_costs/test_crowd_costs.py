"""What an acquire costs the server, with few processes and with many."""

import inspect
import json
import os
import signal
import subprocess
import sys
import typing
from contextlib import suppress
from pathlib import Path

import pytest

import redbolt
import redbolt.asyncio
import redbolt.compat
from redbolt._locks.redis.keywords import WaitingMethod
from redbolt.compat import redis_py
from tests.conftest import ENGINE_KINDS
from tests.locks.redis.waiting.crowd_costs import fleet
from tests.locks.redis.waiting.crowd_costs.fleet import FEW, MANY, Cost
from tests.locks.redis.waiting.crowd_costs.table import ROWS
from tests.support import forked
from tests.support.clients import raw

ROOT = Path(__file__).parents[5]
RACE_REQUESTS = 2  # an attempt, and a query that watches the key again

# CI runs these cases, and the nightly tests run all others.
IN_CI = {
    ("install", "threads", "native"),
    ("install", "threads", "pure"),
    ("compat", "tasks", "native"),
    ("install-no-channels", "threads", "native"),
    ("Lock-no-channels", "threads", "native"),
    ("FairLock", "threads", "native"),
    ("FairLock", "tasks", "pure"),
}
GATE = pytest.mark.gate(whole=True)
CASES = [
    pytest.param(name, api, engine, marks=GATE if (name, api, engine) in IN_CI else ())
    for name, row in ROWS.items()
    for api in row.apis
    for engine in ENGINE_KINDS
    if api != "greenlets" or engine == "pure"  # the native engine refuses greenlets
]

# The public classes and functions that need no row.
NEVER_WAIT = {
    *("Admission", "Count", "EngineChoice", "Field", "Grant", "Holder", "Lease", "Member", "Node", "Order"),
    *("Differences", "Transaction", "close", "engine", "observe", "stats"),
    "Lost",  # waits for the loss of a lease, without requests
    "connect",  # creates locks of the other types
}


def run_fleet(name, api, urls):
    """Return the costs with few processes and with many."""
    patching = ["-m", "gevent.monkey", "--module"] if api == "greenlets" else ["-m"]
    command = [sys.executable, *patching, fleet.__name__, name, api, *urls]
    options = {"cwd": ROOT, "stdout": subprocess.PIPE, "start_new_session": True}
    with forked.Popen(command, new_interpreter=api == "greenlets", **options) as program:
        try:
            output, _ = program.communicate()
        finally:
            with suppress(ProcessLookupError):
                os.killpg(program.pid, signal.SIGKILL)
    assert program.returncode == 0
    return [Cost(*json.loads(line)) for line in output.splitlines()]


def allowed_for_each_process(row, seconds):
    """Return the requests that one more process may add to an acquire, if the fleet makes one in ``seconds``.

    The allowance grows with that time, so a slow machine cannot fail the test.
    """
    return row.bound.per_acquire + row.bound.per_second * row.callers * seconds


@pytest.mark.slow
@pytest.mark.every_combination
@pytest.mark.usefixtures("forced_engine")
@pytest.mark.parametrize(("name", "api", "engine_kind"), CASES, indirect=["engine_kind"])
def test_cost_of_an_acquire_grows_with_the_crowd_only_within_its_bound(valkeys, name, api):
    row = ROWS[name]
    urls = [node.url for node in valkeys][: row.servers]
    if not row.has_channels:
        raw(valkeys[0], "ACL", "SETUSER", "shop", "on", ">secret", "~*", "+@all", "resetchannels")
        urls = [urls[0].replace("//", "//shop:secret@")]

    few, many = run_fleet(name, api, urls)

    limit = few.requests + (MANY - FEW) * allowed_for_each_process(row, many.seconds)
    limit += RACE_REQUESTS * many.racers
    assert many.requests <= limit, row.bound.reason
    assert max(few.connections, many.connections) <= row.bound.connections


def public_objects(module):
    objects = {name: getattr(module, name) for name in module.__all__}
    return {
        name: value
        for name, value in objects.items()
        if not (inspect.isclass(value) and issubclass(value, BaseException))
    }


def waiting_methods(lock_class):
    """Return the names of the public methods that take a limit for a wait."""
    return {
        name
        for name, method in inspect.getmembers(lock_class, inspect.isfunction)
        if not name.startswith("_")
        and (name == "wait" or "blocking_timeout" in inspect.signature(method).parameters)
    }


def test_every_lock_type_and_way_of_waiting_has_a_row():
    objects = [
        *public_objects(redbolt).items(),
        *public_objects(redbolt.asyncio).items(),
        *public_objects(redbolt.compat).items(),
        *((f"redis_py.{name}", value) for name, value in public_objects(redis_py).items()),
    ]
    needed = set(typing.get_args(WaitingMethod.__value__))
    for name, value in objects:
        if name not in NEVER_WAIT:
            needed.add(name)
            needed.update(waiting_methods(value))

    covered = {name for row in ROWS.values() for name in row.covers.split()}
    assert covered == needed


def test_ci_sample_names_existing_cases():
    assert all(api in ROWS[name].apis for name, api, _ in IN_CI)
