"""A retried request carries everything that the original request did.

This includes its arguments, such as the lease length, and its pipelined commands: the wait for replicas, the
fence and a transaction's reads. Only locks on Redis retry requests in this way.
"""

import uuid
from contextlib import closing, contextmanager

import pytest
import redis
from redis.crc import key_slot

import redbolt
import redbolt.asyncio
from redbolt import NodesUnavailable, OutcomeUnknown
from redbolt._locks.redis.waiting.server_queue import keys_of_queue
from redbolt._tools.local.clients import send_command
from redbolt.local import LocalCluster
from tests.support.async_in_thread import LoopThread
from tests.support.clients import eventually, raw
from tests.support.refusing_proxy import NOSCRIPT, READONLY, UNKNOWN_COMMAND, RefusingProxy
from tests.system.conformance.cases import CALLERS, rule
from tests.system.conformance.entry_styles import WITH_STATEMENT
from tests.system.conformance.scenario import TIMEOUT, Scenario, wait_for_entry
from tests.system.conformance.servers import RedisServers

pytestmark = pytest.mark.usefixtures("forced_engine")

REFUSALS = (READONLY, NOSCRIPT, UNKNOWN_COMMAND)
REPLICA_OPTIONS = {"replicas": 1, "node_timeout": TIMEOUT}
DIRECT_REDIS = "quorum"  # only servers that a test can put a proxy in front of have this capability
# Warm-up runs until every command has settled on its variant. A release needs the most: on a server without a
# native compare-and-delete, it is sent as a script, then behind probes of DELIFEQ and DELEX, then as the full
# script, and only then by digest.
WARM_UPS = 4


def supports_replicas(lock_type):
    """Exclude unconfirmed releases, which may still be in flight when a test sets up the refusal."""
    return lock_type.name not in ("PlainSemaphore", "compat") and lock_type.confirms_release


def options_of(lock_type):
    """Return all options that add an argument or a pipelined command to this type's requests."""
    options = {name: value for name, value in REPLICA_OPTIONS.items() if name not in lock_type.arguments}
    if "fence=True" in lock_type.features:
        options["fence"] = True
    return options


def arguments_of(command):
    """Return a command's arguments, without its name or its script."""
    return command[2:] if command[0].startswith(b"EVAL") else command[1:]


def is_retry_of(command, first):
    if first[0] == b"EVALSHA":
        return arguments_of(command) == arguments_of(first)
    # The retry of a plain command may be a script with the same key, token and TTL.
    values = {argument for argument in arguments_of(first) if argument not in (b"NX", b"PX", b"IFEQ")}
    return values <= set(arguments_of(command))


def assert_retried(proxy):
    """Check that the refused command was retried, followed by the same pipelined commands."""
    first, *pipelined = proxy.refused
    later = proxy.later
    retries = [index for index, command in enumerate(later) if is_retry_of(command, first)]

    assert retries, (first, later)
    assert later[retries[0] + 1 :][: len(pipelined)] == pipelined


@contextmanager
def behind_refusing_proxy(case, valkey):
    """Yield a scenario that uses all options, and its proxy. The connections are warmed up, so they have
    chosen their command variants.
    """
    deployment, lock_type, callers = case
    with (
        RefusingProxy(valkey) as proxy,
        closing(RedisServers([valkey], [proxy.url])) as servers,
        closing(Scenario(lock_type, servers, deployment.capabilities, callers)) as scenario,
    ):
        scenario.use(**options_of(lock_type))
        for _ in range(WARM_UPS):
            hold = scenario.enter(WITH_STATEMENT, reuse_lock=True)
            if "extend" in lock_type.features:
                hold.do(lambda lock: lock.extend(1))
            assert hold.leave() is None
        yield scenario, proxy
    redbolt.close()


def refusals_of_attempts(lock_type):
    """Return the errors that trigger a retry of this type's acquire. A plain SET has no fallback variant."""
    is_plain = lock_type.name in ("Lock", "RedLock", "MultiLock", "mixed MultiLock", "transaction")
    return (READONLY,) if is_plain else REFUSALS


@rule(DIRECT_REDIS, supports_replicas)
@pytest.mark.heavy
def test_attempt_is_retried_with_all_arguments_and_pipelined_commands(case, valkey):
    for error in refusals_of_attempts(case[1]):
        with behind_refusing_proxy(case, valkey) as (scenario, proxy):
            proxy.refuse(error)

            hold = scenario.enter(WITH_STATEMENT, reuse_lock=True)

            assert proxy.refused[-1][0] == b"WAIT"
            assert_retried(proxy)
            assert hold.leave() is None


@rule(DIRECT_REDIS, supports_replicas)
@pytest.mark.heavy
def test_retried_attempt_needs_its_own_replica_acknowledgement(case, valkey):
    for error in refusals_of_attempts(case[1]):
        with behind_refusing_proxy(case, valkey) as (scenario, proxy):
            proxy.refuse(error, confirming_later=0)
            scenario.use(**options_of(scenario.type), blocking_timeout=0)

            outcome = scenario.start(WITH_STATEMENT, reuse_lock=True).leave()

            assert isinstance(outcome, NodesUnavailable)
            assert "replica" in str(outcome)


@rule(DIRECT_REDIS, supports_replicas, features=("extend",))
def test_retried_extension_needs_its_own_replica_acknowledgement(case, valkey):
    for error in REFUSALS:
        with behind_refusing_proxy(case, valkey) as (scenario, proxy):
            hold = scenario.enter(WITH_STATEMENT, reuse_lock=True)
            proxy.refuse(error, confirming_later=0)

            with pytest.raises(NodesUnavailable):
                hold.do(lambda lock: lock.extend(77))

            assert_retried(proxy)
            assert hold.leave() is None


@rule(DIRECT_REDIS, supports_replicas, features=("renewal",))
def test_renewal_is_retried_with_all_arguments(case, valkey, clock):
    with behind_refusing_proxy(case, valkey) as (scenario, proxy):
        hold = scenario.enter(WITH_STATEMENT, reuse_lock=True)
        proxy.refuse(READONLY)

        clock(11)
        eventually(lambda: any(is_retry_of(command, proxy.refused[0]) for command in proxy.later), TIMEOUT)

        assert hold.leave() is None


@rule(DIRECT_REDIS, supports_replicas)
@pytest.mark.heavy
def test_release_is_retried_with_all_arguments_and_pipelined_commands(case, valkey):
    for error in REFUSALS:
        with behind_refusing_proxy(case, valkey) as (scenario, proxy):
            hold = scenario.enter(WITH_STATEMENT, reuse_lock=True)
            proxy.refuse(error)

            assert hold.leave() is None

            assert_retried(proxy)
            assert scenario.is_free()


@rule(DIRECT_REDIS, lambda lock_type: lock_type.name in ("Lock", "ReentrantLock"))
def test_retried_release_still_removes_its_queue_entry(case, valkey):
    for error in REFUSALS:
        with behind_refusing_proxy(case, valkey) as (scenario, proxy):
            with getattr(redbolt, scenario.type.name)(valkey.url, scenario.name):
                hold = scenario.start(WITH_STATEMENT, reuse_lock=True)
                eventually(lambda: raw(valkey, "EXISTS", *keys_of_queue(scenario.name.encode())), TIMEOUT)
            assert wait_for_entry([hold])
            proxy.refuse(error)

            assert hold.leave() is None

            assert b"leave" in proxy.refused[-1]
            assert_retried(proxy)


@contextmanager
def api_for(callers):
    """Yield the module for these callers, and a function that gives the result of one of their calls."""
    if callers == "threads":
        yield redbolt, lambda result: result
    else:
        with closing(LoopThread()) as loop:
            yield redbolt.asyncio, lambda call: loop.do(awaited(call))
    redbolt.close()


async def awaited(call):
    return await call


def write(lock, value):
    """Commit a value in a transaction. For an asyncio lock, return a coroutine that does so."""

    async def in_task():
        async with lock.transaction("data") as tx:
            tx["data"] = value()

    if isinstance(lock, redbolt.asyncio.Lock):
        return in_task()
    with lock.transaction("data") as tx:
        tx["data"] = value()
    return None


each_refusal = pytest.mark.parametrize("error", REFUSALS, ids=["readonly", "noscript", "unknown"])
each_caller = pytest.mark.parametrize("callers", CALLERS)


@each_refusal
@each_caller
def test_retried_commit_needs_its_own_replica_acknowledgement(valkey, callers, error):
    with RefusingProxy(valkey) as proxy, api_for(callers) as (api, result):
        lock = api.Lock(proxy.url, "order", **REPLICA_OPTIONS)
        result(write(lock, lambda: 1))

        def refused_value():
            proxy.refuse(error, confirming_later=0)
            return 2

        with pytest.raises(redbolt.LockError, match="replica"):
            result(write(lock, refused_value))

        assert_retried(proxy)


@each_refusal
@each_caller
def test_retried_sale_needs_its_own_replica_acknowledgement(valkey, callers, error):
    with RefusingProxy(valkey) as proxy, api_for(callers) as (api, result):
        stock = api.Stock(proxy.url, **REPLICA_OPTIONS)
        result(stock.add({"chair": 10}))
        result(stock.take({"chair": 1}))
        result(stock.take({"chair": 1}))
        proxy.refuse(error, confirming_later=0)

        with pytest.raises(OutcomeUnknown, match="a failover can lose it"):
            result(stock.take({"chair": 3}))

        assert result(stock.available("chair")) == 5


@each_caller
def test_a_sale_is_confirmed_on_a_server_that_refuses_evalsha(valkey, callers):
    with RefusingProxy(valkey) as proxy, api_for(callers) as (api, result):
        stock = api.Stock(proxy.url, **REPLICA_OPTIONS)
        result(stock.add({"chair": 10}))
        result(stock.take({"chair": 1}))
        proxy.refuse("NOPERM User shop has no permissions to run the 'evalsha' command")

        assert result(stock.take({"chair": 3})) == {"chair": 6}

        assert proxy.later[-1][0] == b"WAIT"


@each_refusal
@each_caller
def test_rate_limiter_booking_is_retried_with_all_arguments(valkey, callers, error):
    with RefusingProxy(valkey) as proxy, api_for(callers) as (api, result):
        limiter = api.RateLimiter(proxy.url, "mail", "4/day", node_timeout=TIMEOUT)
        assert result(limiter.acquire(blocking=False))
        proxy.refuse(error)

        assert result(limiter.acquire(3, blocking=False))

        assert_retried(proxy)
        assert not result(limiter.acquire(blocking=False))


@pytest.fixture(scope="module")
def cluster():
    """A cluster without replicas, so that no write is ever acknowledged by a replica."""
    with LocalCluster(replicas=0, node_timeout=30) as local_cluster:
        yield local_cluster


def new_slot(cluster):
    """Return a new lock name, its slot, the server that owns the slot, and a different server."""
    name = f"order:{uuid.uuid4().hex}"
    slot = key_slot(name.encode())

    def owners():
        rows = [row for node in cluster for row in send_command(node, "CLUSTER", "SLOTS")]
        ports = {int(row[2][1]) for row in rows if row[0] <= slot <= row[1]}
        return [node for node in cluster if ports == {node.port}]

    [source] = eventually(owners, TIMEOUT)
    return name, slot, source, next(node for node in cluster if node is not source)


@pytest.mark.parametrize("redirection", ["MOVED", "ASK"])
@each_caller
def test_redirected_attempt_is_undone_without_a_replica_acknowledgement(cluster, callers, redirection):
    name, slot, source, target = new_slot(cluster)
    with api_for(callers) as (api, result):
        lock = api.Lock(cluster.url, name, 600, **REPLICA_OPTIONS, replica_timeout=0.01)
        assert not result(lock.locked())
        cluster.begin_move(slot, source, target)
        if redirection == "MOVED":
            cluster.end_move(slot, source, target)

        with pytest.raises(NodesUnavailable, match="replica"):
            result(lock.acquire(blocking=False))

        eventually(lambda: send_command(target, "CLUSTER", "COUNTKEYSINSLOT", slot) == 0, TIMEOUT)
    if redirection == "ASK":
        cluster.end_move(slot, source, target)


def test_redirected_renewal_is_still_capped_by_max_hold(cluster, clock):
    name, slot, source, target = new_slot(cluster)
    with api_for("threads"), redbolt.Lock(cluster.url, name, max_hold=35):
        cluster.begin_move(slot, source, target)
        cluster.move_keys(slot, source, target)

        def ask(*command):
            with redis.Redis(target.host, target.port) as client:
                pipeline = client.pipeline(transaction=False)
                return pipeline.execute_command("ASKING").execute_command(*command).execute()[1]

        ask("PEXPIRE", name, 10_000)  # the server's clock does not jump
        clock(20)  # 15 s of max_hold remain
        eventually(lambda: 10_000 < ask("PTTL", name) < 16_000, TIMEOUT / 2)
        cluster.end_move(slot, source, target)
