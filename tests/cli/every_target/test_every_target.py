"""Each command on each kind of target: it has its effect, or it is refused with a clear error."""

import json
import os
import re
import signal
import socket
from collections.abc import Callable
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from subprocess import PIPE
from typing import NamedTuple

import click
import pytest
from redis.exceptions import LockNotOwnedError

import redbolt
import redbolt.sql
import redbolt.zookeeper
from redbolt._cli.commands import cli
from tests.cli.every_target.targets import (
    DATABASES,
    LEASE,
    LOCK_TYPES,
    ONE_PRIMARY,
    REDIS,
    SESSIONS,
    TARGETS,
    TIMEOUT,
)
from tests.conftest import ENGINE_KINDS
from tests.support.all_nodes import wait_for_writes
from tests.support.clients import SLACK, eventually, raw

PORT = r"(?<=127\.0\.0\.1:)\d+"

# ---- who, ls and unlock ----


@contextmanager
def holding(target, lock):
    with lock:
        wait_for_quorum_writes(target)
        yield


def wait_for_quorum_writes(target):
    if target.kind == "several":
        wait_for_writes(target.primaries)


def assert_describes_holder(target, row, lock_type):
    assert row["kind"] == (lock_type.redis_kind if target.kind in REDIS else lock_type.session_kind)
    is_guess = target.kind in lock_type.unlabelled_on
    assert row["guess"] == is_guess
    assert row["pid"] == (None if is_guess else os.getpid())
    assert not row["needs_force"]
    if target.kind != "zookeeper":  # its locks have no lease
        assert 0 < row["left"] <= LEASE


def who_shows_the_holder(lock_type, target, name):
    free = [None] * len(target.urls)
    assert [row["kind"] for row in target.rows("who", name, exit_code=1)] == free

    with holding(target, lock_type.make(target, name)):
        for suffix in lock_type.suffixes:
            rows = target.rows("who", name + suffix)
            assert [row["name"] for row in rows] == [name + suffix] * len(target.urls)
            for row in rows:
                assert_describes_holder(target, row, lock_type)
        holder = "a guess" if target.kind in lock_type.unlabelled_on else f"process {os.getpid()} on "
        assert holder in target.invoke("who", name).stdout

    eventually(lambda: [row["kind"] for row in target.rows("who", name, exit_code=1)] == free)


def ls_lists_the_lock(lock_type, target, name):
    pattern = f"*{name}*"  # also matches the lock's other keys, such as its fence
    with target.lock(name.upper()), holding(target, lock_type.make(target, name)):
        rows = target.rows("ls", pattern)
        assert name in target.invoke("ls").stdout

    names = [name + suffix for suffix in lock_type.suffixes]
    assert sorted(row["name"] for row in rows) == sorted(names * len(target.urls))
    for row in rows:
        assert_describes_holder(target, row, lock_type)
    eventually(lambda: target.rows("ls", pattern) == [])


def unlock_frees_the_lock(lock_type, target, name):
    lock = lock_type.make(target, name)
    contender = (lock_type.make_contender or lock_type.make)(target, name)
    with target.lock(f"{name}:other"):  # the end of the block raises if this lock is gone too
        assert lock.acquire()
        wait_for_quorum_writes(target)
        assert contender.locked()
        for suffix in lock_type.suffixes:
            rows = target.rows("unlock", name + suffix, "--yes")
            assert [row["released"] for row in rows] == [True] * len(target.urls)

    assert not contender.locked()
    with pytest.raises(LockNotOwnedError):
        lock.release()
    assert target.invoke("unlock", name, "--yes").exit_code == 1
    assert lock.acquire(blocking=False)
    lock.release()


# ---- semaphores and latches on Redis, which are counters ----


@contextmanager
def semaphore_in_use(target, name):
    with target.application.semaphore(name, 3, LEASE):
        yield


@contextmanager
def plain_semaphore_in_use(target, name):
    semaphore = target.application.plain_semaphore(name)
    semaphore.set_permits(3)
    assert semaphore.acquire()
    yield


@contextmanager
def latch_in_use(target, name):
    assert target.application.count_down_latch(name).set_count(2)
    yield


# Each leaves a count of 2.
COUNTERS = {
    "Semaphore": semaphore_in_use,
    "PlainSemaphore": plain_semaphore_in_use,
    "CountDownLatch": latch_in_use,
}


def who_shows_the_count(in_use, target, name):
    with in_use(target, name):
        [row] = target.rows("who", name)
    assert (row["token"], row["pid"], row["guess"]) == ("2", None, True)


def ls_omits_the_counter(in_use, target, name):
    with in_use(target, name):
        assert target.rows("ls", f"*{name}*") == []


def unlock_deletes_the_counter_only_by_force(in_use, target, name):
    with in_use(target, name):
        refusal = target.invoke("unlock", name, "--yes")
        assert refusal.exit_code == 2
        assert "add --force" in refusal.output
        if in_use is semaphore_in_use:
            [row] = target.rows("unlock", name, "--yes", "--force", exit_code=1)
            assert "it is a semaphore" in row["error"]
        assert target.client.get(name) == b"2"

    assert "deleted the key" in target.invoke("unlock", name, "--yes", "--force").stdout
    assert not target.client.exists(name)


# ---- run and watch ----


@contextmanager
def started(target, command, *arguments):
    with target.start(command, *arguments, stdin=PIPE, stdout=PIPE, stderr=PIPE) as process:
        try:
            yield process
        finally:
            process.kill()


def run_holds_the_lock(target, name):
    lock = target.lock(name)
    with started(target, "run", name, "sh", "-c", "echo $REDBOLT_LOCK $REDBOLT_FENCE; cat; exit 7") as run:
        variables = run.stdout.readline().split()
        assert variables[:1] == [name], run.communicate(timeout=TIMEOUT)
        assert not lock.acquire(blocking=False)
        assert lock.holder().pid == run.pid
        assert run.communicate("input", TIMEOUT) == ("input", "")
    assert run.returncode == 7
    assert not lock.locked()
    assert int(target.invoke("run", name, "sh", "-c", "echo $REDBOLT_FENCE").stdout) > int(variables[1])


def run_is_refused_a_held_lock(target, name):
    with holding(target, target.lock(name)):
        outcome = target.invoke("run", name, "--no-wait", "echo", "started")
    assert (outcome.exit_code, outcome.stdout) == (75, "")
    assert f"process {os.getpid()} on " in outcome.output


def run_ends_the_command_after_unlock(target, name):
    with started(target, "run", name, f"--ttl={6 * SLACK}", "sh", "-c", "echo started; exec cat") as run:
        assert run.stdout.readline() == "started\n", run.communicate(timeout=TIMEOUT)
        outcome = target.invoke("unlock", name, "--yes")
        assert outcome.exit_code == 0, outcome.output
        assert run.wait(TIMEOUT) == 70
        assert run.stdout.read() == ""  # returns only when the command has ended too
        assert "is lost" in run.stderr.read()


def run_keeps_the_schedule(schedule, target, name):
    def run(script):
        return target.invoke("run", name, *schedule.split(), "sh", "-c", script)[:2]

    assert run("echo failed; exit 3") == (3, "failed\n")
    assert run("echo done") == (0, "done\n")
    assert run("echo again") == (0, "")


def watch_prints_each_change(target, name):
    holders = {}

    def read_until_each_server_shows(pid):
        while list(holders.values()) != [pid] * len(target.urls):
            row = json.loads(watch.stdout.readline())
            assert row["error"] is None
            holders[row["node"]] = row["pid"]

    with started(target, "watch", name, "--json", "--interval=20ms") as watch:
        read_until_each_server_shows(None)
        with target.lock(name):
            read_until_each_server_shows(os.getpid())
        read_until_each_server_shows(None)
        watch.send_signal(signal.SIGINT)
        assert watch.wait(TIMEOUT) == 0


# ---- jobs and rate limiters ----


def finished_job(target, name):
    job = redbolt.once(target.application, name, cron="@yearly", tz="UTC")(lambda: True)
    assert job()
    eventually(lambda: all(row["next_run"] for row in target.rows("who", name, exit_code=1)))
    return job


def who_shows_the_last_run(target, name):
    finished_job(target, name)
    for row in target.rows("who", name, exit_code=1):
        assert row["last_run"] < row["next_run"]
        assert row["next_run"].endswith("-01-01T00:00:00Z")


def reset_lets_the_job_run_again(target, name):
    assert target.invoke("reset", name).exit_code == 1
    job = finished_job(target, name)
    assert not job()
    assert [row["reset"] for row in target.rows("reset", name)] == [True] * len(target.urls)
    assert job()


def result_is_shown_and_forgotten(target, name):
    pay = redbolt.idempotent(target.urls[0], name)(iter(["first", "second"]).__next__)
    assert pay() == "first"
    [row] = target.rows("who", name, exit_code=1)
    assert row["result"]["state"] == "stored"
    assert row["result"]["age"] + row["result"]["left"] == pytest.approx(86_400, abs=600)
    assert target.invoke("reset", name, input="n\n").exit_code == 1
    assert pay() == "first"
    assert target.invoke("reset", name, input="y\n").exit_code == 0
    assert pay() == "second"


def name_with_stray_braces_has_no_result(target, name):
    for number in range(10):  # so that some names are on another server than their record's key
        assert target.rows("who", f"{name}{{}}{number}", exit_code=1)[0]["result"] is None


def exhausted_limiter(target, name):
    limiter = target.application.rate_limiter(name, "1/h", quotas={"tokens": "5/h"})
    assert limiter.acquire(uses={"tokens": 5})
    return limiter


def who_shows_the_bookings(target, name):
    exhausted_limiter(target, name)
    [row] = target.rows("who", name, exit_code=1)
    assert row["limiter"]["used"] == 1
    assert row["quotas"]["tokens"]["used"] == 5


def ls_omits_the_limiter(target, name):
    exhausted_limiter(target, name)
    assert target.rows("ls", f"*{name}*") == []


def unlock_keeps_the_limiter(target, name):
    limiter = exhausted_limiter(target, name)
    assert "`redbolt reset` clears it" in target.invoke("unlock", name, "--yes", "--force").stdout
    assert not limiter.peek()


def reset_clears_the_limiter(target, name):
    limiter = exhausted_limiter(target, name)
    assert not limiter.peek()
    assert [row["reset"] for row in target.rows("reset", name)] == [True]
    assert limiter.acquire(blocking=False, uses={"tokens": 5})


# ---- stock ----


def stock_with_an_order(target, name):
    """Return a stock of ten chairs, of which three are reserved, and its prefix."""
    prefix = f"{{{name}}}:" if target.kind == "cluster" else f"{name}:"
    stock = target.application.stock(prefix)
    stock.set({"chair": 10})
    stock.reserve({"chair": 3}, id="order-17", customer="ann")
    return stock, prefix


def stock_show_prints_the_counts(target, name):
    _, prefix = stock_with_an_order(target, name)
    assert target.rows("stock show", "chair", "lamp", "--prefix", prefix) == [
        {"article": "chair", "available": 7, "reserved": 3},
        {"article": "lamp", "available": 0, "reserved": 0},
    ]


def stock_ls_lists_the_items(target, name):
    stock, prefix = stock_with_an_order(target, name)
    stock.set({"lamp": 0})
    assert target.rows("stock ls", "--prefix", prefix) == [
        {"article": "chair", "available": 7, "reserved": 3},
        {"article": "lamp", "available": 0, "reserved": 0},
    ]


def stock_set_loads_a_file(target, name):
    stock, prefix = stock_with_an_order(target, name)
    assert target.rows("stock set", "--from=-", "--yes", "--prefix", prefix, input="chair,8\nlamp,2\n") == [
        {"article": "chair", "count": 8, "available": 5, "new": False},
        {"article": "lamp", "count": 2, "available": 2, "new": True},
    ]
    assert stock.counts(["chair", "lamp"]) == {"chair": (5, 3), "lamp": (2, 0)}


def stock_pause_stops_the_sales(target, name):
    stock, prefix = stock_with_an_order(target, name)
    assert target.rows("stock pause", "--yes", "--prefix", prefix) == [{"was_stopped": False}]
    with pytest.raises(redbolt.SalesStopped, match="paused"):
        stock.take({"chair": 1})

    assert [row["stop"] for row in target.rows("stock ls", "--prefix", prefix)] == ["paused"]
    [report] = target.rows("doctor")
    stops = [stop for node in report["nodes"] for stop in node["stock"]["stops"] if name in stop["prefix"]]
    assert [(stop["prefix"], stop["kind"]) for stop in stops] == [(prefix, "paused")]
    assert target.rows("stock resume", "--yes", "--prefix", prefix) == [{"was_stopped": True}]


def stock_resume_allows_sales_again(target, name):
    stock, prefix = stock_with_an_order(target, name)
    for primary in target.primaries:  # as if the server had lost this process's latest checks
        for key in raw(primary, "KEYS", f"*{name}*:checks:*"):
            target.client.delete(key)
    stock.add({"chair": 1})
    with pytest.raises(redbolt.SetupError, match="has lost changes"):
        stock.change("order-17", {"chair": 4})

    for was_stopped in True, False:
        assert target.rows("stock resume", "--yes", "--prefix", prefix) == [{"was_stopped": was_stopped}]
    assert stock.take({"chair": 1}) == {"chair": 7}


def stock_reservations_lists_open_orders(target, name):
    stock, prefix = stock_with_an_order(target, name)
    stock.take({"chair": 1}, id="order-18")
    [row] = target.rows("stock reservations", "chair", "--prefix", prefix)
    assert (row["id"], row["cart"]) == ("order-17", {"chair": 3})


def stock_order_prints_the_order(target, name):
    _, prefix = stock_with_an_order(target, name)
    [row] = target.rows("stock order", "order-17", "--prefix", prefix)
    assert (row["state"], row["cart"], row["customer"]) == ("reserved", {"chair": 3}, "ann")
    [row] = target.rows("stock order", "order-18", "--prefix", prefix, exit_code=1)
    assert row["state"] == "unknown"


def stock_change_is_made_once(command, quantity, target, name):
    """``quantity`` is the argument that leaves eight chairs on hand."""
    stock, prefix = stock_with_an_order(target, name)
    arguments = ["chair", quantity, "--yes", "--id=recount", f"--prefix={prefix}", f"--log={prefix}log"]
    arguments.append(f"--lock={prefix}lock:{{article}}")
    with target.lock(f"{prefix}lock:chair"):
        target.rows(command, *arguments, "--wait=0", exit_code=75)
    assert stock.counts(["chair"]) == {"chair": (7, 3)}

    for _ in range(2):
        [row] = target.rows(command, *arguments)
        assert row["available"] == 5
    assert stock.counts(["chair"]) == {"chair": (5, 3)}
    assert target.client.xlen(f"{prefix}log") == 1


# ---- doctor ----


def doctor_examines_each_server(target, name):
    [report] = target.rows("doctor")
    ports = [str(primary.port) for primary in target.primaries] or re.findall(PORT, target.urls[0])
    assert sorted(re.search(PORT, node["node"])[0] for node in report["nodes"]) == sorted(ports)
    for node in report["nodes"]:
        assert node["version"]
        assert node["problems"] == []
        hints = [hint.partition(",")[0] for hint in node["hints"]]
        assert hints == (["no replica is online"] if target.kind == "cluster" else [])  # it has none
        assert len(node.get("sentinels", ())) == (1 if target.kind == "sentinel" else 0)
        assert ("stock" in node) == (target.kind in ONE_PRIMARY)
    eventually(lambda: target.rows("ls", "redbolt:doctor:*") == [])


# ---- errors ----

# Valid arguments for each command. NAME stands for the test's name.
ARGUMENTS = {
    "run": "NAME --no-wait echo started",
    "who": "NAME",
    "ls": "NAME",
    "watch": "NAME",
    "unlock": "NAME --yes",
    "reset": "NAME",
    "stock ls": "--prefix={NAME}:",
    "stock show": "chair --prefix={NAME}:",
    "stock reservations": "chair --prefix={NAME}:",
    "stock order": "order-17 --prefix={NAME}:",
    "stock set": "chair 8 --yes --prefix={NAME}:",
    "stock adjust": "chair 2 --yes --prefix={NAME}:",
    "stock pause": "--yes --prefix={NAME}:",
    "stock resume": "--yes --prefix={NAME}:",
    "doctor": "",
    "demo": "",
}


def assert_fails(command, exit_code, message, target, name, *, before=(), after=()):
    outcome = target.invoke(command, *before, *ARGUMENTS[command].replace("NAME", name).split(), *after)
    assert outcome.exit_code == exit_code, outcome.output
    assert re.search(message, outcome.output), outcome.output
    assert "secret" not in outcome.output  # the password of the databases
    assert "started" not in outcome.stdout


def fails_without_servers(command, target, name):
    with ExitStack() as stack:

        def closed_port(_):
            reserved = stack.enter_context(socket.socket())
            reserved.bind(("127.0.0.1", 0))
            return str(reserved.getsockname()[1])

        urls = [re.sub(PORT, closed_port, url) for url in target.urls]
        exit_code = 1 if command == "doctor" else 69
        assert_fails(command, exit_code, re.search(PORT, urls[0])[0], replace(target, urls=urls), name)


def fails_on_one_server_of_the_cluster(command, message, target, name):
    assert_fails(command, 69, message, replace(target, urls=[target.primaries[0].url]), name)


def run_refuses_a_quorum(message, target, name):
    assert_fails("run", 2, message, replace(target, urls=target.urls * 3), name)


# ---- the table ----


class Row(NamedTuple):
    """A check of one command, which takes a `Target` and a name, and the kinds of target that it runs on."""

    command: str
    subject: str
    targets: tuple[str, ...]
    check: Callable


STOCK_COMMANDS = [command for command in ARGUMENTS if command.startswith("stock ")]
LOCK_COMMANDS = ["run", "who", "ls", "watch", "unlock", "reset", "doctor"]

EFFECTS = [
    *(
        Row(command, type_name, lock_type.targets, partial(check, lock_type))
        for command, check in [
            ("who", who_shows_the_holder),
            ("ls", ls_lists_the_lock),
            ("unlock", unlock_frees_the_lock),
        ]
        for type_name, lock_type in LOCK_TYPES.items()
    ),
    *(
        Row(command, type_name, ONE_PRIMARY, partial(check, in_use))
        for command, check in [
            ("who", who_shows_the_count),
            ("ls", ls_omits_the_counter),
            ("unlock", unlock_deletes_the_counter_only_by_force),
        ]
        for type_name, in_use in COUNTERS.items()
    ),
    Row("who", "job", TARGETS, who_shows_the_last_run),
    Row("who", "RateLimiter", ONE_PRIMARY, who_shows_the_bookings),
    Row("ls", "RateLimiter", ONE_PRIMARY, ls_omits_the_limiter),
    Row("unlock", "RateLimiter", ONE_PRIMARY, unlock_keeps_the_limiter),
    Row("run", "free", TARGETS, run_holds_the_lock),
    Row("run", "held", TARGETS, run_is_refused_a_held_lock),
    Row("run", "lost", TARGETS, run_ends_the_command_after_unlock),
    Row("run", "every", TARGETS, partial(run_keeps_the_schedule, "--every=8760h")),
    Row("run", "cron", TARGETS, partial(run_keeps_the_schedule, "--cron=@yearly --tz=UTC")),
    Row("watch", "changes", TARGETS, watch_prints_each_change),
    Row("reset", "job", TARGETS, reset_lets_the_job_run_again),
    Row("reset", "RateLimiter", ONE_PRIMARY, reset_clears_the_limiter),
    Row("reset", "result", ONE_PRIMARY, result_is_shown_and_forgotten),
    Row("who", "stray-braces", ("cluster",), name_with_stray_braces_has_no_result),
    Row("stock ls", "items", ONE_PRIMARY, stock_ls_lists_the_items),
    Row("stock show", "counts", ONE_PRIMARY, stock_show_prints_the_counts),
    Row("stock reservations", "open", ONE_PRIMARY, stock_reservations_lists_open_orders),
    Row("stock order", "state", ONE_PRIMARY, stock_order_prints_the_order),
    Row("stock set", "once", ONE_PRIMARY, partial(stock_change_is_made_once, "stock set", "8")),
    Row("stock set", "file", ONE_PRIMARY, stock_set_loads_a_file),
    Row("stock adjust", "once", ONE_PRIMARY, partial(stock_change_is_made_once, "stock adjust", "-2")),
    Row("stock pause", "selling", ONE_PRIMARY, stock_pause_stops_the_sales),
    Row("stock resume", "stopped", ONE_PRIMARY, stock_resume_allows_sales_again),
    Row("doctor", "healthy", TARGETS, doctor_examines_each_server),
]

# The targets that a command does not have. `demo` starts its own servers, and test_cli.py checks its effect.
REFUSALS = [
    *(
        Row(command, "refused", ("several", *SESSIONS), partial(assert_fails, command, 2, "needs one --node"))
        for command in STOCK_COMMANDS
    ),
    Row("demo", "refused", TARGETS, partial(assert_fails, "demo", 2, "No such option.*--node")),
]

# Mistakes and faults on a target that the command has.
ERRORS = [
    *(
        Row(command, "outage", targets, partial(fails_without_servers, command))
        for commands, targets in [(LOCK_COMMANDS, TARGETS), (STOCK_COMMANDS, ONE_PRIMARY)]
        for command in commands
        if command != "watch"  # it keeps polling
    ),
    *(
        Row(
            command,
            "schema",
            (*REDIS, "zookeeper"),
            partial(assert_fails, command, 2, "PostgreSQL or MySQL", before=["--schema=locks"]),
        )
        for command in LOCK_COMMANDS
    ),
    *(
        Row(command, "no-tag", ("cluster",), partial(assert_fails, command, 2, "tag", after=["--prefix=a:"]))
        for command in STOCK_COMMANDS
    ),
    *(
        Row(
            command,
            "wrong-scheme",
            ("cluster",),
            partial(fails_on_one_server_of_the_cluster, command, message),
        )
        for commands, message in [
            (["who", "unlock", "reset"], "use a cluster:// URL"),
            (["run", *STOCK_COMMANDS], "the server setup does not allow it.*MOVED"),  # the library's error
        ]
        for command in commands
    ),
    Row("run", "quorum", SESSIONS, partial(run_refuses_a_quorum, "only Redis and Valkey accept several")),
    Row("run", "quorum", ("cluster",), partial(run_refuses_a_quorum, "cluster")),
]

# CI runs these cases, and the nightly tests run all others.
IN_CI = {
    "run-free-several-native",
    "run-cron-one-pure",
    "who-ReentrantLock-sentinel-pure",
    "who-wrong-scheme-cluster-native",
    "ls-Lock-mariadb-native",
    "ls-MultiLock-cluster-native",
    "watch-changes-sentinel-native",
    "unlock-Lock-cluster-native",
    "unlock-redis-py-cluster-pure",
    "unlock-FairLock-cluster-pure",
    "unlock-redis-py-sentinel-native",
    "unlock-ReentrantRedLock-several-pure",
    "unlock-ReadWriteLock.read-zookeeper-native",
    "unlock-Lock-postgresql-native",
    "unlock-ReentrantLock-mariadb-native",
    "reset-RateLimiter-cluster-native",
    "reset-result-cluster-pure",
    "reset-result-sentinel-native",
    "reset-job-zookeeper-native",
    "stock_ls-items-cluster-native",
    "stock_set-file-sentinel-pure",
    "stock_pause-selling-cluster-pure",
    "stock_resume-stopped-cluster-native",
    "stock_show-counts-sentinel-native",
    "stock_show-refused-several-native",
    "stock_reservations-open-cluster-pure",
    "stock_order-state-sentinel-pure",
    "stock_set-once-cluster-native",
    "stock_adjust-once-cluster-pure",
    "doctor-healthy-postgresql-native",
}


def case(row, kind, engine):
    case_id = f"{row.command.replace(' ', '_')}-{row.subject}-{kind}-{engine}"
    marks = [pytest.mark.gate(whole=True)] if case_id in IN_CI else []
    if kind in SESSIONS:
        marks.append(pytest.mark.optional if kind in DATABASES else pytest.mark.peers)
    return pytest.param(row.check, kind, engine, id=case_id, marks=marks)


CASES = [
    case(row, kind, engine)
    for row in [*EFFECTS, *REFUSALS, *ERRORS]
    for kind in row.targets
    for engine in (ENGINE_KINDS if kind in REDIS else ENGINE_KINDS[:1])  # only Redis has engines
]


@pytest.mark.slow
@pytest.mark.every_combination
@pytest.mark.usefixtures("forced_engine")
@pytest.mark.parametrize(("check", "kind", "engine_kind"), CASES, indirect=["engine_kind"])
def test_command_has_its_effect_or_a_clear_error(check, target, name):
    check(target, name)


def command_names(group):
    for name, command in group.commands.items():
        if isinstance(command, click.Group):
            yield from (f"{name} {subcommand}" for subcommand in command_names(command))
        else:
            yield name


def combinations(rows):
    return {(row.command, kind) for row in rows for kind in row.targets}


def test_each_command_has_a_row_for_each_target():
    wanted = {(command, kind) for command in command_names(cli) for kind in TARGETS}
    assert combinations(EFFECTS) == wanted - combinations(REFUSALS)


@pytest.mark.parametrize("command", ["who", "ls", "unlock"])
@pytest.mark.parametrize("kind_of_target", TARGETS)
def test_each_lock_class_has_a_row(command, kind_of_target):
    modules = {"zookeeper": redbolt.zookeeper} | dict.fromkeys(DATABASES, redbolt.sql)
    public_names = modules.get(kind_of_target, redbolt).__all__
    classes = {name for name in public_names if name.endswith(("Lock", "Semaphore", "Latch"))}
    wanted = {name for name in classes if name.endswith("RedLock") == (kind_of_target == "several")}

    rows = [row for row in EFFECTS if row.command == command and kind_of_target in row.targets]
    assert wanted <= {row.subject.partition(".")[0] for row in rows}


def test_sample_for_ci_names_existing_cases():
    existing = {case.id.rpartition("-")[0] for case in CASES}
    assert {case_id.rpartition("-")[0] for case_id in IN_CI} <= existing
