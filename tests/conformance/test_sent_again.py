"""A request that is sent again carries all that the first one asked for.

That is its arguments, such as the length of the lease, and the commands that go along with it: the wait for
replicas, the fence and the reads of a transaction. Only locks on Redis send such requests.
"""

import uuid
from contextlib import closing, contextmanager

import pytest
import redis
from redis.crc import key_slot

import redbolt
import redbolt.asyncio
from redbolt import NodesUnavailable, OutcomeUnknown
from redbolt._local.clients import send_command
from redbolt._waiting.server_queue import keys_of_queue
from redbolt.local import LocalCluster
from tests.conformance.cases import CALLERS, rule
from tests.conformance.scene import LIMIT, Scene, inside
from tests.conformance.servers import RedisServers
from tests.conformance.ways import STATEMENT
from tests.support.async_in_thread import LoopThread
from tests.support.clients import eventually, raw
from tests.support.refusals import NOSCRIPT, READONLY, UNKNOWN_COMMAND, Refuser

pytestmark = pytest.mark.usefixtures("forced_engine")

REFUSALS = (READONLY, NOSCRIPT, UNKNOWN_COMMAND)
CONFIRMED = {"replicas": 1, "node_timeout": LIMIT}
OWN_SERVERS = "quorum"  # only the servers that a test can put a forwarder before offer it
# A release settles last, on a server without a native delete: it is sent as a script, then behind a trial of
# DELIFEQ and of DELEX, and then as the whole script that precedes its digest.
WARM_UPS = 4


def takes_replicas(lock_type):
    """A release that nobody waits for may still be under way when a rule arms the refuser."""
    return lock_type.name not in ("PlainSemaphore", "compat") and lock_type.confirms_release


def options_of(lock_type):
    """All options that add something to a request."""
    options = {name: value for name, value in CONFIRMED.items() if name not in lock_type.arguments}
    if "fence=True" in lock_type.features:
        options["fence"] = True
    return options


def arguments_of(command):
    """Without the name of the command, or the script."""
    return command[2:] if command[0].startswith(b"EVAL") else command[1:]


def is_copy(command, first):
    if first[0] == b"EVALSHA":
        return arguments_of(command) == arguments_of(first)
    # A script may take the place of a plain command: it has the key, the token and the length, if any.
    values = {word for word in arguments_of(first) if word not in (b"NX", b"PX", b"IFEQ")}
    return values <= set(arguments_of(command))


def assert_sent_again(refuser):
    """The refused command has come again, with the same commands behind it."""
    first, *along = refuser.refused
    later = refuser.later
    copies = [index for index, command in enumerate(later) if is_copy(command, first)]

    assert copies, (first, later)
    assert later[copies[0] + 1 :][: len(along)] == along


@contextmanager
def behind_refuser(case, valkey):
    """A scene whose locks ask for all that they can, on connections that are open and know the variants."""
    deployment, lock_type, callers = case
    with (
        Refuser(valkey) as refuser,
        closing(RedisServers([valkey], [refuser.url])) as servers,
        closing(Scene(lock_type, servers, deployment.offers, callers)) as scene,
    ):
        scene.use(**options_of(lock_type))
        for _ in range(WARM_UPS):
            visit = scene.enter(STATEMENT, kept=True)
            if "extend" in lock_type.features:
                visit.do(lambda lock: lock.extend(1))
            assert visit.leave() is None
        yield scene, refuser
    redbolt.close()


def refusals_of_attempts(lock_type):
    """A plain SET has no other form."""
    is_plain = lock_type.name in ("Lock", "RedLock", "MultiLock", "mixed MultiLock", "transaction")
    return (READONLY,) if is_plain else REFUSALS


@rule(OWN_SERVERS, takes_replicas)
def test_an_attempt_is_sent_again_in_full(case, valkey):
    for error in refusals_of_attempts(case[1]):
        with behind_refuser(case, valkey) as (scene, refuser):
            refuser.refuse(error)

            visit = scene.enter(STATEMENT, kept=True)

            assert refuser.refused[-1][0] == b"WAIT"
            assert_sent_again(refuser)
            assert visit.leave() is None


@rule(OWN_SERVERS, takes_replicas)
def test_the_copy_of_an_attempt_needs_its_own_confirmation(case, valkey):
    for error in refusals_of_attempts(case[1]):
        with behind_refuser(case, valkey) as (scene, refuser):
            refuser.refuse(error, confirming_later=0)
            scene.use(**options_of(scene.type), blocking_timeout=0)

            outcome = scene.start(STATEMENT, kept=True).leave()

            assert isinstance(outcome, NodesUnavailable)
            assert "replica" in str(outcome)


@rule(OWN_SERVERS, takes_replicas, features=("extend",))
def test_the_copy_of_an_extension_needs_its_own_confirmation(case, valkey):
    for error in REFUSALS:
        with behind_refuser(case, valkey) as (scene, refuser):
            visit = scene.enter(STATEMENT, kept=True)
            refuser.refuse(error, confirming_later=0)

            with pytest.raises(NodesUnavailable):
                visit.do(lambda lock: lock.extend(77))

            assert_sent_again(refuser)
            assert visit.leave() is None


@rule(OWN_SERVERS, takes_replicas, features=("renewal",))
def test_a_renewal_is_sent_again_in_full(case, valkey, clock):
    with behind_refuser(case, valkey) as (scene, refuser):
        visit = scene.enter(STATEMENT, kept=True)
        refuser.refuse(READONLY)

        clock(11)
        eventually(lambda: any(is_copy(command, refuser.refused[0]) for command in refuser.later), LIMIT)

        assert visit.leave() is None


@rule(OWN_SERVERS, takes_replicas)
def test_a_release_is_sent_again_in_full(case, valkey):
    for error in REFUSALS:
        with behind_refuser(case, valkey) as (scene, refuser):
            visit = scene.enter(STATEMENT, kept=True)
            refuser.refuse(error)

            assert visit.leave() is None

            assert_sent_again(refuser)
            assert scene.is_free()


@rule(OWN_SERVERS, lambda lock_type: lock_type.name in ("Lock", "ReentrantLock"))
def test_the_copy_of_a_release_leaves_the_queue_on_the_server(case, valkey):
    for error in REFUSALS:
        with behind_refuser(case, valkey) as (scene, refuser):
            with getattr(redbolt, scene.type.name)(valkey.url, scene.name):
                visit = scene.start(STATEMENT, kept=True)
                eventually(lambda: raw(valkey, "EXISTS", *keys_of_queue(scene.name.encode())), LIMIT)
            assert inside([visit])
            refuser.refuse(error)

            assert visit.leave() is None

            assert b"leave" in refuser.refused[-1]
            assert_sent_again(refuser)


@contextmanager
def calling(callers):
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
    """Commit a value. For a lock of tasks, return the coroutine that does so."""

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
def test_the_copy_of_a_commit_needs_its_own_confirmation(valkey, callers, error):
    with Refuser(valkey) as refuser, calling(callers) as (api, result):
        lock = api.Lock(refuser.url, "order", **CONFIRMED)
        result(write(lock, lambda: 1))

        def refused_value():
            refuser.refuse(error, confirming_later=0)
            return 2

        with pytest.raises(redbolt.LockError, match="replica"):
            result(write(lock, refused_value))

        assert_sent_again(refuser)


@each_refusal
@each_caller
def test_the_copy_of_a_sale_needs_its_own_confirmation(valkey, callers, error):
    with Refuser(valkey) as refuser, calling(callers) as (api, result):
        stock = api.Stock(refuser.url, **CONFIRMED)
        result(stock.add({"chair": 10}))
        result(stock.take({"chair": 1}))
        result(stock.take({"chair": 1}))
        refuser.refuse(error, confirming_later=0)

        with pytest.raises(OutcomeUnknown, match="a failover can lose it"):
            result(stock.take({"chair": 3}))

        assert result(stock.available("chair")) == 5


@each_caller
def test_a_sale_is_confirmed_on_a_server_that_refuses_evalsha(valkey, callers):
    with Refuser(valkey) as refuser, calling(callers) as (api, result):
        stock = api.Stock(refuser.url, **CONFIRMED)
        result(stock.add({"chair": 10}))
        result(stock.take({"chair": 1}))
        refuser.refuse("NOPERM User shop has no permissions to run the 'evalsha' command")

        assert result(stock.take({"chair": 3})) == {"chair": 6}

        assert refuser.later[-1][0] == b"WAIT"


@each_refusal
@each_caller
def test_a_booking_is_sent_again_in_full(valkey, callers, error):
    with Refuser(valkey) as refuser, calling(callers) as (api, result):
        limiter = api.RateLimiter(refuser.url, "mail", "4/day", node_timeout=LIMIT)
        assert result(limiter.acquire(blocking=False))
        refuser.refuse(error)

        assert result(limiter.acquire(3, blocking=False))

        assert_sent_again(refuser)
        assert not result(limiter.acquire(blocking=False))


@pytest.fixture(scope="module")
def cluster():
    """Without replicas, so that no write is ever confirmed."""
    with LocalCluster(replicas=0, node_timeout=30) as made:
        yield made


def new_slot(cluster):
    """A new name, its slot, the server that has the slot, and another one."""
    name = f"order:{uuid.uuid4().hex}"
    slot = key_slot(name.encode())

    def owners():
        rows = [row for node in cluster for row in send_command(node, "CLUSTER", "SLOTS")]
        ports = {int(row[2][1]) for row in rows if row[0] <= slot <= row[1]}
        return [node for node in cluster if ports == {node.port}]

    [source] = eventually(owners, LIMIT)
    return name, slot, source, next(node for node in cluster if node is not source)


@pytest.mark.parametrize("redirection", ["MOVED", "ASK"])
@each_caller
def test_a_redirected_attempt_needs_a_confirmation_and_is_undone_without_one(cluster, callers, redirection):
    name, slot, source, target = new_slot(cluster)
    with calling(callers) as (api, result):
        lock = api.Lock(cluster.url, name, 600, **CONFIRMED, replica_timeout=0.01)
        assert not result(lock.locked())
        cluster.begin_move(slot, source, target)
        if redirection == "MOVED":
            cluster.end_move(slot, source, target)

        with pytest.raises(NodesUnavailable, match="replica"):
            result(lock.acquire(blocking=False))

        eventually(lambda: send_command(target, "CLUSTER", "COUNTKEYSINSLOT", slot) == 0, LIMIT)
    if redirection == "ASK":
        cluster.end_move(slot, source, target)


def test_a_renewal_that_follows_its_key_ends_with_max_hold(cluster, clock):
    name, slot, source, target = new_slot(cluster)
    with calling("threads"), redbolt.Lock(cluster.url, name, max_hold=35):
        cluster.begin_move(slot, source, target)
        cluster.move_keys(slot, source, target)

        def life_ms():
            with redis.Redis(target.host, target.port) as client:
                return client.pipeline(transaction=False).execute_command("ASKING").pttl(name).execute()[1]

        clock(20)  # 15 seconds are left, while the server's clock has hardly moved
        eventually(lambda: 0 < life_ms() < 16_000, LIMIT / 2)
        cluster.end_move(slot, source, target)
