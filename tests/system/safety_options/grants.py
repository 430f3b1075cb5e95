"""The paths on which a lock object gains a lease."""

from __future__ import annotations

import pickle
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace

import pytest

import redbolt
from tests.support.clients import eventually, raw
from tests.support.queue_front import QueueFront
from tests.system.safety_options.options import LEASE, NAME, PATIENCE, require
from tests.system.safety_options.path import ALL, KINDS, OF_A_QUORUM, row, rows
from tests.system.safety_options.scene import FOREVER


def first_attempt(scene, kind, copy=lambda lock: lock):
    lock = copy(scene.lock(kind))
    scene.begin_fault()
    scene.take(lock)


def pickled(lock):
    return pickle.loads(pickle.dumps(lock))


def start_waiting(scene, lock):
    """Let a new caller wait for the lock. Return a function that checks its outcome."""
    waiter = scene.actors.new()
    acquired = waiter.start(lambda: lock.acquire(blocking_timeout=FOREVER))
    scene.callback(lambda: acquired.done() or scene.option.time.advance(FOREVER))

    def finish():
        with scene.impatience():
            if not acquired.result(3 * PATIENCE):
                return
        try:
            scene.check(lease=waiter.do(lambda: lock.lease))
        finally:
            with suppress(redbolt.LockError):
                waiter.do(lock.release)

    return finish


def rival(scene, is_remote=False):
    """A holder without the option. A remote one shares no connection or local queue with the caller."""
    urls = [f"{node.url}?client_name=remote" for node in scene.option.nodes]
    servers = (urls if len(urls) > 1 else urls[0]) if is_remote else None
    return scene.lock(plain=True, api=redbolt, servers=servers, thread_local=False)


def wait_for_queue(lock, size=1):
    eventually(lambda: len(lock._wait_queue.waiters) >= size, PATIENCE, "the caller waits")


def behind_a_rival(scene, is_remote, **options):
    holder, lock = rival(scene, is_remote), scene.lock(**options)
    assert holder.acquire()
    finish = start_waiting(scene, lock)
    wait_for_queue(lock)
    if is_remote and not options and _shares_queues(scene):
        eventually(lambda: _has_ticket(scene), PATIENCE, "the caller has joined the queue on the server")
    scene.begin_fault()
    with suppress(redbolt.LockError):
        holder.release()
    finish()


def _shares_queues(scene):
    """During its grace period, a lock waits apart from the locks without one."""
    return "restart_grace" not in scene.options


def _has_ticket(scene):
    return any(raw(node, "KEYS", "*queue*") for node in scene.option.nodes)


def behind_a_commit(scene):
    lock = scene.lock()
    with suppress(redbolt.LockError), rival(scene).transaction() as transaction:
        transaction["data"] = 1
        finish = start_waiting(scene, lock)
        wait_for_queue(lock)
        scene.begin_fault()
    finish()


def in_a_hot_queue(scene):
    """The caller is next in the queue of a busy lock, where a thread may pipeline its acquire."""
    patch = scene.enter_context(pytest.MonkeyPatch.context())
    patch.setattr("redbolt._locks.redis.waiting.queue.HOT_NS", 60 * 10**9)
    front = scene.enter_context(QueueFront(scene.option.primary.url, scene.option.key))
    earlier, caller = scene.lock(plain=True), scene.actors.new()
    for _ in range(2):
        front.fill_queue(invites=False)
        acquired = caller.start(lambda: earlier.acquire(blocking_timeout=PATIENCE))
        front.await_waiter()
        front.release("holder")
        front.release("successor")
        assert acquired.result(PATIENCE)
        caller.do(earlier.release)
        eventually(lambda: not front.client.exists(front.tickets), PATIENCE)

    front.fill_queue()
    finish = start_waiting(scene, scene.lock())
    may_pipeline = _shares_queues(scene) and front.await_waiter()
    front.release("holder")
    if may_pipeline:
        eventually(front.pop_count, PATIENCE, "the acquire is pipelined")
    scene.begin_fault()
    front.release("successor")
    finish()


def resume(scene):
    token = redbolt.Locker(scene.servers, node_timeout=PATIENCE).acquire(scene.option.key, LEASE * 0.6)
    lock = scene.lock()
    scene.begin_fault()
    with scene.block(lock.resume(token)):
        scene.check(lock)


def downgrade(scene):
    write, read = scene.hold(scene.lock("write", plain=True)), scene.lock("read")
    scene.begin_fault()
    with scene.block(read):
        scene.do(write.release)
        scene.check(read)


def multi_lock(scene, **first):
    lock = scene.lock()
    several = scene.api.MultiLock(scene.lock(name="a", **first), lock, blocking_timeout=0)
    scene.begin_fault()
    with scene.block(several):
        scene.check(lock)


def multi_lock_on_two_servers(scene):
    lock, elsewhere = scene.lock(), scene.api.Lock(scene.spare_url, "a", **scene.plain)
    scene.begin_fault()
    with scene.block(scene.api.MultiLock(lock, elsewhere, blocking_timeout=0)):
        scene.check(lock)


def transaction(scene, kind):
    lock = scene.lock(kind)
    scene.begin_fault()
    with scene.block(lock.transaction("data")):
        scene.check(lock)


def commit(scene):
    with scene.block(scene.lock(blocking_timeout=PATIENCE).transaction()) as transaction:
        scene.begin_fault()
        transaction["data"] = 1
    scene.written()


def update_behind_an_update(scene):
    """Updates that wait together can share one acquire, but the first of them lacks the option."""
    holder, lock = rival(scene), scene.lock(blocking_timeout=FOREVER)
    first = scene.lock(plain=True, blocking_timeout=FOREVER)
    assert holder.acquire()
    scene.actors.new().start(lambda: first.update(lambda tx: tx.set("other", 1), "data"))
    scene.callback(scene.option.time.advance, FOREVER)
    wait_for_queue(first)
    with ThreadPoolExecutor(1) as pool:
        updated = pool.submit(scene.do, lambda: lock.update(lambda tx: tx.set("data", 1), "data"))
        is_in_same_queue = _shares_queues(scene) and "replicas" not in scene.options
        wait_for_queue(lock, 2 if is_in_same_queue else 1)
        scene.begin_fault()
        with suppress(redbolt.LockError):
            holder.release()
        with scene.impatience():
            updated.result(3 * PATIENCE)
    scene.check()


def hold_until_commit(scene):
    if scene.is_task:
        from sqlalchemy.ext.asyncio import AsyncSession as Session

        from redbolt.asyncio.sqlalchemy import hold_until_commit
    else:
        from sqlalchemy.orm import Session

        from redbolt.sqlalchemy import hold_until_commit

    lock, session = scene.lock(), Session()
    scene.begin_fault()
    try:
        scene.check(lease=scene.do(lambda: hold_until_commit(lock, session)))
    finally:
        scene.do(session.close)


def from_a_factory(scene, method, arguments=()):
    lock = getattr(scene.api.connect(scene.servers, **scene.options), method)(NAME, *arguments)
    lock = lock.write if method == "read_write_lock" else lock
    scene.begin_fault()
    with scene.block(lock):
        scene.check(lock.locks[0] if method == "multi_lock" else lock)


def factory_as_the_server(scene):
    factory = scene.api.connect(scene.servers, **scene.options)
    kind = scene.api.Lock if scene.servers == scene.url else scene.api.RedLock
    lock = kind(factory, NAME, scene.options.get("timeout"), blocking_timeout=0)
    scene.begin_fault()
    scene.take(lock)


def in_the_url(scene):
    name, value = next(iter(scene.option.arguments.items()))
    lock = scene.api.Lock(f"{scene.url}?{name}={value}", NAME, timeout=LEASE, blocking_timeout=0)
    scene.begin_fault()
    scene.take(lock)


def lease_beyond_the_grace(scene, kind):
    """A grace period of a second is soon over, but cannot protect a longer lease."""
    if kind == "Locker":
        locker = scene.api.Locker(scene.url, restart_grace=1, node_timeout=PATIENCE)

        def is_granted():
            with suppress(redbolt.NodesUnavailable):
                return scene.do(lambda: locker.acquire(NAME, LEASE))

        eventually(is_granted, PATIENCE, "the grace period is over")
    else:
        node = replace(redbolt.Node.from_url(scene.url), restart_grace=1)
        scene.hold(scene.lock(plain=True, servers=node))
    require(scene.option.kept() <= 1, "the lease is longer than the grace period")


FACTORY_METHODS = {
    "lock": (),
    "red_lock": (),
    "reentrant_lock": (),
    "fair_lock": (),
    "fenced_lock": (),
    "read_write_lock": (),
    "semaphore": (1,),
    "multi_lock": ("other",),
}

PATHS = [
    *rows("first attempt", first_attempt, KINDS),
    *rows("pickled", first_attempt, ("Lock", "ReentrantLock", "Semaphore"), ALL - {"on_lost"}, copy=pickled),
    row("retry by polling", behind_a_rival, is_remote=True, waiting="polling"),
    row("reservation", behind_a_rival, is_remote=True),
    row("hand-off", behind_a_rival, is_remote=False),
    row("hand-off by a commit", behind_a_commit, ALL - OF_A_QUORUM),
    row("hot queue", in_a_hot_queue, ALL - OF_A_QUORUM),
    row("resume", resume, ALL - {"restart_grace"}),  # as for an extension, the server still has the key
    row("downgrade", downgrade),
    row("MultiLock", multi_lock),
    row("MultiLock, first lock without it", multi_lock, plain=True),
    row("MultiLock on two servers", multi_lock_on_two_servers),
    *rows("transaction", transaction, ("Lock", "ReentrantLock")),
    row("commit", commit, {"replicas"}),
    row("update behind one without it", update_behind_an_update, {"replicas", "restart_grace", "late"}),
    row("hold_until_commit", hold_until_commit),
    *(
        row(f"connect().{method}", from_a_factory, method=method, arguments=arguments)
        for method, arguments in FACTORY_METHODS.items()
    ),
    row("connect() as the server", factory_as_the_server, ALL - {"late"}),
    *rows("lease beyond the grace", lease_beyond_the_grace, ("Node", "Locker"), {"restart_grace"}),
    row("in the URL", in_the_url, ALL - {"late", "on_lost"}),
]
