"""In steady state, each operation sends a limited number of bytes, and only the listed scripts as text."""

from fnmatch import fnmatchcase
from itertools import product

import pytest

from redbolt._redis.protocol.command_definition import source_of
from tests.conftest import ENGINE_KINDS
from tests.support import resp
from tests.support.actors import APIS
from tests.support.clients import Client, eventually

from .byte_limits import (
    LATE_UNDOS,
    LIMITS,
    PERIODIC_TEXTS,
    POLLS_PER_SECOND,
    TEXTS,
    TEXTS_OF_TASKS,
    UPKEEP_PER_SECOND,
)
from .byte_meter import LOADS, ByteMeter, digest_of
from .byte_operations import OPERATIONS, QUORUM_LOCKS
from .byte_traffic import measuring

MAX_CONNECTIONS = 5  # for each process; more could hide repeated texts, since each one loads its scripts

# CI runs these cases, and the nightly tests run all others.
IN_CI = {
    ("install", "threads", "native"),
    ("compat", "threads", "pure"),
    ("Lock", "tasks", "pure"),
    ("Semaphore", "tasks", "native"),
}
CASES = [
    pytest.param(*case, marks=pytest.mark.gate(whole=True) if case in IN_CI else ())
    for case in product(OPERATIONS, APIS, ENGINE_KINDS)
]


def allowed_texts(subject, name):
    return {
        script
        for script, text in TEXTS.items()
        if any(fnmatchcase(f"{subject} {name}", pattern) for pattern in text.operations)
    }


def faults_of(subject, name, api, traffic):
    operation = OPERATIONS[subject][name]
    allowed = allowed_texts(subject, name)
    if api == "tasks":
        allowed |= TEXTS_OF_TASKS.get(f"{subject} {name}", set())
    undos = {LATE_UNDOS[subject]} if subject in LATE_UNDOS else set()
    uncounted = undos | PERIODIC_TEXTS
    # The renewal's clock jump makes a server that answers after the quorum look silent.
    may_reconnect = subject in QUORUM_LOCKS and name == "renewal"
    per_second = POLLS_PER_SECOND if operation.waits else UPKEEP_PER_SECOND
    limit = LIMITS[subject][name] + per_second * operation.processes * traffic.seconds / traffic.operations

    for meter in traffic.meters:
        texts = meter.repeated_texts()
        for script in texts.keys() - allowed - uncounted:
            yield f"sends {script} as text, {texts[script]} times in {traffic.operations} operations"
        if not operation.waits:  # what a waiter sends depends on how far it gets
            for script in allowed - texts.keys():
                yield f"no longer sends {script} as text; update TEXTS, and lower the limit"
        if (sent := meter.steady_bytes(without_texts=uncounted) / traffic.operations) > limit:
            yield f"sends {sent:.0f} bytes, but may send {limit:.0f}"
        if meter.connections > MAX_CONNECTIONS * operation.processes and not may_reconnect:
            yield f"opens {meter.connections} connections"


@pytest.mark.slow
@pytest.mark.every_combination
@pytest.mark.usefixtures("forced_engine")
@pytest.mark.parametrize(("subject", "api", "engine_kind"), CASES, indirect=["engine_kind"])
def test_operations_send_limited_bytes_and_only_listed_texts(valkeys, subject, api, engine_kind):
    with measuring(valkeys, subject, api, engine_kind) as measure:
        faults = [
            f"{name}: {fault}"
            for name in OPERATIONS[subject]
            for fault in faults_of(subject, name, api, measure(name))
        ]
    assert not faults, "\n".join(faults)


def test_meter_counts_a_text_only_after_the_script_is_loaded(valkey):
    text = source_of("release")
    with ByteMeter(valkey) as meter:
        with Client(meter) as client:
            for _ in range(2):  # only the first answer to a digest restarts the count
                for _ in range(LOADS + 1):
                    client.ask("EVAL", text, 1, "name", "token")
                assert meter.repeated_texts() == {"release": 1}
                client.ask("EVALSHA", digest_of(text), 1, "name", "token")
        eventually(lambda: not meter.open_connections)

    assert meter.repeated_texts() == {"release": 1}
    first_repeat = resp.command("EVAL", text, 1, "name", "token")
    assert meter.steady_bytes() == meter.bytes_up - 2 * LOADS * len(text) - len(first_repeat)


def test_meter_leaves_out_the_texts_before_a_slow_server_answers_the_digest(valkey):
    text = source_of("release")
    with ByteMeter(valkey) as meter, Client(meter) as client:
        client.ask("EVAL", text, 1, "name", "token")
        meter.hold("up")
        client.socket.sendall(resp.command("EVALSHA", digest_of(text), 1, "name", "token"))
        client.socket.sendall(resp.command("EVAL", text, 1, "name", "token") * (LOADS + 1))
        eventually(lambda: meter.runs["release"] == LOADS + 3)
        meter.clear_faults()
        eventually(lambda: meter.replies == LOADS + 3)
    assert not meter.repeated_texts()


def test_tables_name_existing_operations():
    rows = {(subject, name) for subject, operations in OPERATIONS.items() for name in operations}
    assert {(subject, name) for subject, limits in LIMITS.items() for name in limits} == rows
    assert {subject for subject, _, _ in IN_CI} <= OPERATIONS.keys()
    for text in TEXTS.values():
        for pattern in text.operations:
            assert any(fnmatchcase(" ".join(row), pattern) for row in rows), pattern
