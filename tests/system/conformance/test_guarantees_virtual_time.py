"""Guarantees about durations and turns, in the simulation, where each delay is exact on any machine."""

import asyncio
import functools
import itertools
from contextlib import contextmanager

import pytest

import redbolt.asyncio
from redbolt import Node, NodesUnavailable, ReleaseUnconfirmed
from tests.system.simulation.commands import Commands
from tests.system.simulation.overtaking import CALLERS_PER_TURN, simulate_overtaking
from tests.system.simulation.scenario import Simulation
from tests.system.simulation.turns import Turns
from tests.system.simulation.world import Server

NODE_TIMEOUT = 0.4
TOLERANCE = 0.005  # for round trips and event loop iterations


class SimulatedServers(Simulation):
    """Five independent servers, and a coroutine function that uses them."""

    def __init__(self):
        super().__init__(seed=0, events=0)
        self.script = None
        self.servers = [Server(self.world, 20_000 + number, 1.0, True) for number in range(5)]

    async def run(self):
        await self.script()
        await redbolt.asyncio.close()

    def lock(self, servers, name="name", **options):
        nodes = [Node("127.0.0.1", server.port) for server in servers]
        options = {"engine": "pure", "node_timeout": NODE_TIMEOUT, **options}
        if len(nodes) == 1:
            return redbolt.asyncio.Lock(nodes[0], name, 60, **options)
        return redbolt.asyncio.RedLock(nodes, name, 60, **options)

    @contextmanager
    def assert_duration(self, shortest, longest=None):
        """Check that the block takes this many seconds, or any time between two limits."""
        started_ns = self.world.now
        yield
        seconds = (self.world.now - started_ns) / 1e9
        assert shortest - TOLERANCE <= seconds <= (longest or shortest) + TOLERANCE


@pytest.fixture
def scenario():
    return SimulatedServers()


def simulated(test):
    """Run an async test in the virtual time of its `scenario`."""

    @functools.wraps(test)
    def run(scenario, **parameters):
        scenario.script = functools.partial(test, scenario=scenario, **parameters)
        scenario.result(seed=0, mutant=None)

    return run


def pause(servers):
    for server in servers:
        server.pause()


@pytest.mark.parametrize(("count", "stopped"), [(1, 1), (5, 3), (5, 5)])
@pytest.mark.parametrize("wait", [0, 0.1, 3])
@simulated
@pytest.mark.heavy
async def test_acquire_without_a_quorum_fails_within_blocking_timeout_plus_node_timeout(
    count, stopped, wait, scenario
):
    lock = scenario.lock(scenario.servers[:count])
    pause(scenario.servers[:stopped])

    with (
        scenario.assert_duration(max(wait, NODE_TIMEOUT), wait + NODE_TIMEOUT),
        pytest.raises(NodesUnavailable),
    ):
        await lock.acquire(blocking=wait > 0, blocking_timeout=wait or None)


@simulated
async def test_multi_lock_release_takes_at_most_one_node_timeout_per_member(scenario):
    servers = scenario.servers[:3]
    lock = redbolt.asyncio.MultiLock(*[scenario.lock([server]) for server in servers])
    assert await lock.acquire()
    pause(servers)

    with scenario.assert_duration(NODE_TIMEOUT, 3 * NODE_TIMEOUT), pytest.raises(ReleaseUnconfirmed):
        await lock.release()


@simulated
async def test_a_commit_without_an_answer_is_given_up_after_ten_seconds(scenario):
    server = scenario.servers[0]

    with (
        scenario.assert_duration(10, 10 + NODE_TIMEOUT),
        pytest.raises(ReleaseUnconfirmed, match="was written is not known"),
    ):
        async with scenario.lock([server]).transaction("key") as tx:
            tx["key"] = "value"
            server.pause()


@simulated
async def test_a_silent_server_delays_one_call_and_is_left_out_until_it_answers(scenario):
    lock = scenario.lock(scenario.servers[:3], quorum=3)
    silent = scenario.servers[0]
    silent.pause()
    with scenario.assert_duration(NODE_TIMEOUT), pytest.raises(NodesUnavailable, match="no answer within"):
        await lock.acquire(blocking=False)

    for _ in range(10):
        with scenario.assert_duration(0), pytest.raises(NodesUnavailable):
            await lock.acquire(blocking=False)

    executed = []
    silent.on_command = lambda peer, arguments: executed.append(arguments[0])
    silent.resume()
    await asyncio.sleep(TOLERANCE)
    assert executed.count(b"SET") == 1
    assert await lock.acquire(blocking=False)
    await lock.release()


@pytest.mark.parametrize(("node_timeout", "cost"), [(0.02, 0.01), (0.4, 0.1), (5, 0.25)])
@simulated
async def test_dropped_idle_connection_costs_a_quarter_of_the_node_timeout_once(node_timeout, cost, scenario):
    lock = scenario.lock(scenario.servers[:1], node_timeout=node_timeout)
    assert await lock.acquire(blocking=False)
    await lock.release()
    await asyncio.sleep(56)
    for connection in scenario.servers[0].connections:
        connection.stall()

    for seconds in (cost, 0):
        with scenario.assert_duration(seconds):
            assert await lock.acquire(blocking=False)
            await lock.release()


@pytest.mark.parametrize("grace", [None, 60])
@simulated
async def test_only_a_restart_grace_keeps_an_emptied_server_from_granting_twice(grace, scenario):
    """Two of three servers have the token. One of them restarts, and forms a quorum with the third."""
    servers = scenario.servers[:3]
    first = scenario.lock(servers, restart_grace=grace)
    second = scenario.lock(servers, restart_grace=grace, local_queue=False)
    assert await first.acquire()
    await asyncio.sleep(1)
    Commands(servers[0])(b"DEL", b"name")
    servers[1].crash(loses_data=True)
    servers[1].start()
    await asyncio.sleep(2)

    if grace is None:
        assert await second.acquire(blocking=False)
    else:
        with pytest.raises(NodesUnavailable, match="restart_grace"):
            await second.acquire(blocking=False)
    assert first.held
    assert second.held == (grace is None)


def play_turns_with(condition, runs):
    """Run the `Turns` simulation for the first ``runs`` seeds that meet the condition. A run raises if it
    exceeds a limit.
    """
    seeds = (seed for seed in itertools.count() if condition(Turns(seed, 0)))
    return [Turns(seed, 0).result(seed, mutant=None) for seed in itertools.islice(seeds, runs)]


@pytest.mark.gate
@pytest.mark.slow
@pytest.mark.parametrize("outsiders", [0, 1])
def test_each_waiter_gets_a_turn_within_the_limit(outsiders):
    def is_fault_free(run):
        return run.fault == run.no_fault and len(run.servers) == 1 and run.outsiders == outsiders

    for outcome in play_turns_with(is_fault_free, runs=2):
        assert outcome.seen["turns counted"] >= 60


@pytest.mark.parametrize("seed", range(12))
@pytest.mark.heavy
def test_later_arrivals_overtake_a_caller_only_within_the_bound_under_any_load(seed):
    assert simulate_overtaking(seed).grants >= 150


@pytest.mark.parametrize(
    ("seed", "event"), [(633, "grants during a backoff"), (733, "simultaneous calls reordered")]
)
@pytest.mark.heavy
def test_the_overtaking_bound_allows_for_backoffs_and_simultaneous_calls(seed, event):
    assert simulate_overtaking(seed).seen[event] > CALLERS_PER_TURN


@pytest.mark.gate
@pytest.mark.slow
@pytest.mark.parametrize(("lost", "runs"), [(1, 3), (30, 1)])
def test_dead_waiters_leave_the_lock_idle_only_for_a_bounded_time(lost, runs):
    def loses_waiters(run):
        return len(run.lost_clients) == lost and len(run.servers) == 1 and not run.outsiders

    for outcome in play_turns_with(loses_waiters, runs):
        assert outcome.grants >= 60


@pytest.mark.gate
@pytest.mark.slow
@pytest.mark.parametrize("fault", ["lose_messages", "silence", "fail_nodes"])
@pytest.mark.parametrize("queued", [True, False], ids=["in the queue", "outside the queue"])
def test_no_fault_leaves_a_free_lock_unused_for_over_two_seconds(fault, queued):
    def has_the_fault(run):
        return run.fault.__name__ == fault and run.outsiders == (0 if queued else len(run.live_clients))

    for outcome in play_turns_with(has_the_fault, runs=2):
        assert outcome.grants >= 30
