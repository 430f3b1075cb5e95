"""Generated programs of lock holders, checked against the manual. `make holder-programs` runs many more."""

import logging
import os
import time
import traceback
from collections import Counter
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from unittest.mock import patch

import pytest
from hypothesis import HealthCheck, Phase, seed, settings
from hypothesis.stateful import run_state_machine_as_test

from tests.support.actors import Actor
from tests.support.async_in_thread import LoopThread
from tests.support.machine_stalls import StallMonitor
from tests.support.owners import TaskOwner, ThreadOwner
from tests.system.conformance.lock_types import BY_NAME
from tests.system.conformance.servers import DEPLOYMENTS

from . import backends
from .machine import Holder, Jobs
from .model import Options

PROGRAMS = int(os.environ.get("HOLDER_PROGRAMS", "120"))
SEED = int(os.environ.get("HOLDER_SEED", "0"))
FAILURE_LOG = Path(__file__).parents[3] / "build" / "holder-failures.log"
BATCH = 500  # Hypothesis keeps all draws of a run, and a garbage collection of more would end short leases
NAMES = "ReentrantLock Lock RedLock ReentrantRedLock FairLock FencedLock write read MultiLock"
TYPES = [*map(BY_NAME.get, NAMES.split()), replace(BY_NAME["Semaphore"], arguments={"permits": 1})]

each_machine = pytest.mark.parametrize("machine", [Holder, Jobs], ids=["alone", "shared"])
pytestmark = [
    pytest.mark.timeout(300 + PROGRAMS),
    # Hypothesis looks for the owner of its own generator with gc.get_referrers, which skips frozen objects.
    pytest.mark.filterwarnings("ignore:It looks like `register_random`"),
]


@dataclass
class Setting:
    """What all programs of a test share. ``actors`` has three threads and three tasks."""

    backend: object
    types: dict
    clock: object
    actors: dict
    warnings: list
    stalls: StallMonitor
    counts: Counter = field(default_factory=Counter)


@contextmanager
def recorded_warnings():
    """Keep redbolt's warnings in a list, and out of pytest's report: many programs lose their lock."""
    logger, handler, lines = logging.getLogger("redbolt"), logging.Handler(logging.WARNING), []
    handler.emit = lambda record: lines.append(record.getMessage())
    with patch.object(logger, "handlers", [handler]), patch.object(logger, "propagate", False):
        yield lines


@contextmanager
def logged_failure():
    """Append a failure to `FAILURE_LOG`, since it may not happen again."""
    try:
        yield
    except Exception, pytest.fail.Exception:
        FAILURE_LOG.parent.mkdir(exist_ok=True)
        with FAILURE_LOG.open("a", encoding="utf-8") as log:
            case = os.environ["PYTEST_CURRENT_TEST"]
            print(f"{time.ctime()}: HOLDER_SEED={SEED} HOLDER_PROGRAMS={PROGRAMS} {case}", file=log)
            traceback.print_exc(file=log)
        raise


def types_on(server_fixture):
    [deployment] = [each for each in DEPLOYMENTS if each.fixture == server_fixture]
    offered = [each for each in TYPES if each.needs in deployment.capabilities]
    return {each.name: replace(each, features=deployment.features(each)) for each in offered}


@contextmanager
def setting_for(backend, server_fixture, clock):
    with closing(backend), closing(LoopThread()) as loop, recorded_warnings() as lines, ExitStack() as stack:
        actors = {
            "threads": [Actor(stack.enter_context(ThreadOwner())) for _ in range(3)],
            "tasks": [Actor(stack.enter_context(TaskOwner(loop))) for _ in range(3)],
        }
        stack.callback((stalls := StallMonitor()).stop)
        yield Setting(backend, types_on(server_fixture), clock, actors, lines, stalls)


def run_programs(backend, server_fixture, clock, count, machine):
    count = count if machine is Holder else max(count // 10, min(count, 60))
    limits = settings(
        max_examples=min(count, BATCH),
        stateful_step_count=12,
        deadline=None,
        database=None,
        phases=[Phase.generate, Phase.shrink],
        report_multiple_bugs=False,
        suppress_health_check=list(HealthCheck),
    )
    print(f"seed {SEED}")
    with logged_failure(), setting_for(backend, server_fixture, clock) as setting:
        for first in range(0, count, BATCH):
            run_state_machine_as_test(seed(SEED + (first << 16))(lambda: machine(setting)), settings=limits)
        print(dict(setting.counts))
        assert setting.counts["ended by a stall"] < count / 5


@each_machine
@pytest.mark.parametrize("server_fixture", ["valkeys"])
def test_a_holder_on_valkey_behaves_as_the_manual_says(
    forced_engine, servers, server_fixture, clock, machine
):
    run_programs(backends.Redis(list(servers)[:3]), server_fixture, clock, PROGRAMS, machine)


@pytest.mark.optional
@pytest.mark.gate(whole=True)
@each_machine
@pytest.mark.parametrize("server_fixture", ["postgresql", "mariadb"])
def test_a_holder_on_a_database_behaves_as_the_manual_says(servers, server_fixture, clock, machine):
    run_programs(backends.Database(servers), server_fixture, clock, max(PROGRAMS // 40, 30), machine)


@pytest.mark.peers
@pytest.mark.gate
@each_machine
@pytest.mark.parametrize("server_fixture", ["zookeepers"])
def test_a_holder_on_zookeeper_behaves_as_the_manual_says(
    servers, server_fixture, clock, monkeypatch, machine
):
    # The backend sends the heartbeats, since a jump of the clock would time out one that is under way.
    monkeypatch.setattr("redbolt._locks.zookeeper.session.Session._send_heartbeat", lambda session: None)
    # During a request, such a jump would also pass for a silent server, and end the connection.
    monkeypatch.setattr("redbolt._locks.zookeeper.connection._MIN_FAILOVER_TIMEOUT_NS", 3600 * 10**9)
    run_programs(backends.ZooKeeper(servers, clock), server_fixture, clock, max(PROGRAMS // 80, 20), machine)


@pytest.mark.every_case
@pytest.mark.parametrize("server_fixture", ["valkeys"])
def test_a_fixed_program_with_a_nested_reacquire_passes(forced_engine, servers, server_fixture, clock):
    """A mutant hangs in that call and then raises, which must not pass for a stall of the machine."""
    with setting_for(backends.Redis(list(servers)[:3]), server_fixture, clock) as setting:
        holder = Holder(setting)
        holder.create_locks("ReentrantLock", "threads", (Options(),) * 3, retakes=False, depth=2)
        holder.reacquire(index=0, elsewhere=False)
        holder.teardown()
    assert setting.counts["programs"] == 1


@pytest.mark.parametrize("server_fixture", ["valkeys"])
def test_key_may_outlive_an_adopted_lease_after_a_nested_acquire(
    forced_engine, servers, server_fixture, clock
):
    """A nested acquire never lowers the TTL, so the key keeps the 30 seconds from before the adoption."""
    options = Options(timeout=3), Options(), Options(max_hold=2)
    with setting_for(backends.Redis(list(servers)[:3]), server_fixture, clock) as setting:
        holder = Holder(setting)
        holder.create_locks("ReentrantLock", "threads", options, retakes=True, depth=2)
        holder.hand_over(index=2)
        holder.acquire(index=0)
        holder.wait(index=0, seconds=11)
        holder.teardown()
    assert setting.counts["programs"] == 1
    assert not setting.counts["ended by a stall"]


@pytest.mark.parametrize("server_fixture", ["valkeys"])
def test_key_may_outlive_a_reacquired_lease_after_a_nested_acquire(
    forced_engine, servers, server_fixture, clock
):
    """The key keeps the 30 seconds of the other lock object's `reacquire`."""
    options = Options(timeout=3), Options(), Options()
    with setting_for(backends.Redis(list(servers)[:3]), server_fixture, clock) as setting:
        holder = Holder(setting)
        holder.create_locks("ReentrantLock", "threads", options, retakes=True, depth=0)
        holder.acquire(index=0)
        holder.reacquire(index=1, elsewhere=False)
        holder.acquire(index=0)
        holder.wait(index=0, seconds=4)
        holder.teardown()
    assert setting.counts["programs"] == 1


@pytest.mark.parametrize("server_fixture", ["valkeys"])
def test_second_member_of_a_multi_lock_may_notice_a_loss_first(forced_engine, servers, server_fixture, clock):
    options = (Options(timeout=1, renew=True),) * 3
    with setting_for(backends.Redis(list(servers)[:3]), server_fixture, clock) as setting:
        holder = Holder(setting)
        holder.create_locks("MultiLock", "threads", options, retakes=False, depth=1)
        holder.delete_key(index=0, servers=1)
        second = holder.program.locks[0].locks[1]
        assert not holder.program.actor.do(second.owned)
        holder.wait(index=0, seconds=0.05)
        holder.teardown()
    assert setting.counts["programs"] == 1
