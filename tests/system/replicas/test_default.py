"""By default, a yes waits for the online replicas, and a dead replica delays a process only once."""

from contextlib import ExitStack
from functools import partial
from types import SimpleNamespace

import pytest
import redis
import redis.asyncio

import redbolt
from redbolt._base.clock import now_ns
from redbolt.compat import install, redis_py
from tests.support.clients import eventually, raw
from tests.system.replicas.calls import LEASE, as_callback, module_of, write_in_transaction

CART = {"apple": 1}
LOCK_TYPES = ("Lock", "ReentrantLock", "FencedLock", "FairLock", "Semaphore", "read", "write")

# Each row of the table is a function. It makes its call inside ``waits()`` or ``does_not_wait()``.


def lock_of(scene, lock_type, timeout=LEASE, **options):
    if lock_type in ("read", "write"):
        pair = module_of(scene.actors).ReadWriteLock(scene.primary.url, "name", timeout, node_timeout=20)
        return Through(scene.actors, getattr(pair, lock_type))
    if lock_type == "Semaphore":
        options["permits"] = 2
    return scene.new(lock_type, "name", timeout=timeout, **options)


class Through:
    """Runs an object's methods in the actor of the calling thread."""

    def __init__(self, actors, target):
        self._actors = actors
        self._target = target

    def __getattr__(self, name):
        return lambda *arguments: self._actors.do(partial(getattr(self._target, name), *arguments))


def acquire(lock_type, scene, **options):
    lock = lock_of(scene, lock_type, **options)
    for _ in range(2):  # the second call knows the replicas, and may take a fast path
        with scene.waits():
            assert lock.acquire()
        lock.release()


def extend(lock_type, scene):
    lock = lock_of(scene, lock_type)
    assert lock.acquire()
    with scene.waits():
        assert lock.extend(10)
    with scene.waits():
        assert lock.reacquire()
    lock.release()


def renewal(lock_type, scene):
    with lock_of(scene, lock_type, renew=True) as lock, scene.waits():
        scene.clock(LEASE / 2)
        eventually(lambda: lock.left() > LEASE / 2)


def nested_call(scene):
    with lock_of(scene, "ReentrantLock") as lock:
        with scene.waits():
            assert lock.acquire()
        with scene.waits():
            lock.release()


def hand_off(lock_type, scene):
    lock = lock_of(scene, lock_type)
    assert lock.acquire()
    lease = lock.lease

    def acquire_and_release():
        with lock:
            return True

    waiting = scene.background.submit(acquire_and_release)
    eventually(lambda: lock._wait_queue.waiters)
    with scene.waits():
        lock.release()
        assert waiting.result(10)
    assert lease._is_handed_off


def locker(scene):
    keys = scene.new("Locker")
    with scene.waits():
        token = keys.acquire("name", LEASE)
    with scene.waits():
        assert keys.extend("name", token, LEASE)
    with scene.does_not_wait():
        assert keys.release("name", token)


def multi_lock(scene):
    module = module_of(scene.actors)
    locks = [module.Lock(scene.primary.url, name, LEASE, node_timeout=20) for name in "ab"]
    both = Through(scene.actors, module.MultiLock(*locks))
    with scene.waits():
        assert both.acquire()
    assert not any(argv[0] == b"SET" for argv in scene.primary.proxy.commands), "it was not atomic"
    both.release()


def transaction(scene):
    lock = module_of(scene.actors).Lock(scene.primary.url, "name", LEASE, node_timeout=20)
    with ExitStack() as stack:
        write_in_transaction(scene.actors, lock, lambda: stack.enter_context(scene.waits()))
    assert raw(scene.replica.server, "GET", "counter") == b"1"


def stock_call(method, arguments, options, scene):
    stock = scene.new("Stock")
    stock.set({"apple": 10})
    stock.take(CART, id="sold", customer="ann", limit=5)
    stock.reserve(CART, id="reserved")
    with scene.waits():
        getattr(stock, method)(*arguments, **options)


def job(decorator, options, scene):
    """The job's lock and its record each wait."""
    with ExitStack() as stack:

        def work():
            stack.close()
            stack.enter_context(scene.waits())
            return "result"

        decorate = getattr(redbolt, decorator)(scene.primary.url, "job", node_timeout=20, **options)
        stack.enter_context(scene.waits())
        assert scene.actors.do(decorate(as_callback(scene.actors, work))) == "result"


def leader(scene):
    with scene.waits(), scene.new("leader", "name") as candidate:
        assert candidate.wait(10)


def plain_semaphore(scene):
    semaphore = scene.new("PlainSemaphore", "name")
    for call in partial(semaphore.set_permits, 2), semaphore.acquire, semaphore.release:
        with scene.waits():
            call()


def latch(scene):
    counter = scene.new("CountDownLatch", "name")
    for call in partial(counter.set_count, 2), counter.count_down:
        with scene.waits():
            call()


def read_counters(scene):
    with scene.does_not_wait():
        assert scene.new("PlainSemaphore", "plain").available() == 0
        assert scene.new("CountDownLatch", "latch").count() == 0
        assert lock_of(scene, "Semaphore").available() == 2


def set_permits(scene):
    with scene.waits():
        lock_of(scene, "Semaphore").set_permits(3)


def opted_out_lock(scene):
    with scene.does_not_wait(), lock_of(scene, "Lock", replicas=0) as lock:
        assert lock.extend(10)


def opted_out_locker(scene):
    with scene.does_not_wait():
        assert scene.new("Locker", replicas=0).acquire("name", LEASE)


def opted_out_stock(scene):
    stock = scene.new("Stock", replicas=0)
    with scene.does_not_wait():
        stock.set({"apple": 10})
        stock.take(CART)


def quorum(scene):
    urls = [scene.primary.url, scene.valkeys[0].url, scene.valkeys[1].url]
    with scene.does_not_wait(), scene.new("RedLock", "name", LEASE, url=urls, quorum=3) as lock:
        assert lock.extend(10)


def rate_limiter(scene):
    with scene.does_not_wait():
        assert scene.new("RateLimiter", "name", "10/s").acquire()


def redis_py_lock(is_installed, scene):
    is_async = scene.actors.api == "tasks"
    lock_class = redis_py.AsyncLock if is_async else redis_py.Lock
    client = (redis.asyncio if is_async else redis).Redis.from_url(scene.primary.url)
    with ExitStack() as stack, scene.does_not_wait():
        stack.callback(scene.actors.do, client.aclose if is_async else client.close)
        if is_installed:
            stack.callback(install())
            lock_class = None
        lock = Through(scene.actors, client.lock("name", LEASE, lock_class=lock_class))
        assert lock.acquire()
        assert lock.extend(10)
        lock.release()


def plain_release(lock_type, scene):
    lock = lock_of(scene, lock_type)
    assert lock.acquire()
    with scene.does_not_wait():
        lock.release()


STOCK_CALLS = {
    "set": (({"apple": 3},), {}),
    "add": ((CART,), {}),
    "adjust": (({"apple": -1},), {}),
    "take": ((CART,), {"id": "new"}),
    "reserve": ((CART,), {"id": "new"}),
    "confirm": (("reserved",), {}),
    "extend": (("reserved", "1h"), {}),
    "change": (("reserved", {"apple": 2}), {}),
    "release": (("reserved",), {}),
    "cancel": (("sold",), {}),
    "refund": (("sold", CART), {}),
    "reset_limits": ((), {}),
}
ROWS = {
    **{f"acquire-{each}": partial(acquire, each) for each in LOCK_TYPES},
    **{f"extend-{each}": partial(extend, each) for each in LOCK_TYPES},
    **{f"renewal-{each}": partial(renewal, each) for each in ("Lock", "ReentrantLock", "Semaphore")},
    **{f"hand_off-{each}": partial(hand_off, each) for each in ("Lock", "ReentrantLock")},
    **{f"stock-{method}": partial(stock_call, method, *call) for method, call in STOCK_CALLS.items()},
    "fence": partial(acquire, "Lock", fence=True),
    "once": partial(job, "once", {"every": "1h"}),
    "idempotent": partial(job, "idempotent", {}),
    **{row.__name__: row for row in (nested_call, locker, multi_lock, transaction, leader)},
    **{row.__name__: row for row in (plain_semaphore, latch, set_permits)},
    # These do not wait.
    **{
        row.__name__: row for row in (opted_out_lock, opted_out_locker, opted_out_stock, quorum, rate_limiter)
    },
    **{f"plain_release-{each}": partial(plain_release, each) for each in ("Lock", "ReentrantLock")},
    "read_counters": read_counters,
    "install": partial(redis_py_lock, True),
    "compat": partial(redis_py_lock, False),
}


@pytest.mark.parametrize("row", ROWS)
@pytest.mark.usefixtures("untimed_turns")
def test_yes_waits_until_the_replica_has_the_write(
    row, primary, replica, actors, new, clock, background, valkeys
):
    def does_not_wait():
        replica.hold()
        return primary.expect_no_wait()

    ROWS[row](
        SimpleNamespace(
            primary=primary,
            replica=replica,
            actors=actors,
            new=new,
            clock=clock,
            background=background,
            valkeys=valkeys,
            waits=partial(primary.expect_wait, replica),
            does_not_wait=does_not_wait,
        )
    )


@pytest.mark.parametrize("fault", ["kill", "hold"])
def test_call_goes_on_after_a_replica_dies(primary, replica, new, clock, fault):
    survivor = primary.add_replica()
    stock = new("Stock")
    started_ns = now_ns()  # the watcher may miss the replica before the call does
    stock.set({"apple": 10})
    getattr(replica, fault)()
    primary.speed_up(clock)
    primary.proxy.packets.clear()

    stock.take(CART)
    assert now_ns() - started_ns >= 2e9
    assert primary.proxy.waits[0] == 2
    assert stock.available("apple") == 9

    if fault == "kill":  # a hung replica is counted again, until it has been silent for three seconds
        with primary.expect_wait(survivor):
            stock.take(CART)
        assert set(primary.proxy.waits) == {1}


@pytest.mark.parametrize(("seconds", "survives"), [(2, False), (5, True)])
def test_short_lease_is_lost_and_long_lease_survives_when_a_replica_dies(
    primary, replica, new, clock, seconds, survives
):
    lock = new("Lock", "name", seconds, renew=True)
    assert lock.acquire()
    primary.ask("PEXPIRE", "name", 60_000)  # only redbolt's clock may end this lease
    lease = lock.lease
    first_end_ns = lease._expiry_ns
    replica.kill()
    primary.speed_up(clock)

    clock(max(0, lease.left() - seconds * 0.6))  # the renewal is due
    eventually(lambda: not lease.held or lease._expiry_ns > first_end_ns, 10)
    assert primary.is_stalled()
    if survives:
        clock(max(0, first_end_ns - now_ns()) / 1e9)
        assert lock.left() > 0
        lock.release()
    else:
        with pytest.raises(redbolt.LockLost):
            lock.release()
