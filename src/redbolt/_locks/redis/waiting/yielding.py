"""Keeps non-blocking acquires, and those with short timeouts, from starving other processes. Such acquires do
not join the server-side queue.

After a process has held a lock many times in a row, it yields: a blocking caller leaves the lock free
briefly, then joins the back of the queue. A non-blocking caller sleeps in the same way, then checks the queue
for other waiters. The sleep lasts half the average hold time, up to 110 ms. For a non-blocking caller, the
sleep is shortened to fit within the node timeout.
"""

from __future__ import annotations

from redbolt._base.clock import now_ns
from redbolt._base.tokens import new_token
from redbolt._locks.redis.waiting.queue import HOT_NS, Queue, WaitMethod
from redbolt._locks.redis.waiting.server_queue import keys_of_queue, no_queue_reason, wake_up_keys_of
from redbolt._redis.engine.drivers import LockSpec, Operation, Request, Sender, Sleep
from redbolt._redis.protocol.commands import QUEUE_LEAVE
from redbolt._redis.protocol.timeouts import max_timeout_ns, remaining_timeout_ns

__all__ = ["has_yielded", "yield_to_other_processes"]


def has_yielded(queue: Queue, now: int) -> bool:
    """Return whether this process recently began to let other processes go first, and they may still be
    waiting.
    """
    return queue.yields_until_ns != 0 and now < queue.yields_until_ns + HOT_NS and queue.is_hot(now)


def yield_to_other_processes(
    engine: Sender, queue: Queue, spec: LockSpec, waiting: str | None
) -> Operation[bool]:
    """Sleep until this process may compete for the lock again, then make the server-side queue notify its
    first waiter.

    This call and the following attempt may have to share one node timeout. The sleep therefore takes at most
    an eighth of the timeout. With several nodes, the sleep and the query together take at most half.

    Returns:
        Whether other processes are in the queue; False if the queue cannot be queried.
    """
    began_ns = now_ns()
    budget_ns = max_timeout_ns(spec.node_timeout_ns)
    if began_ns < queue.yields_until_ns:
        yield Sleep(min(queue.yields_until_ns, began_ns + budget_ns // 8))

    reserved_ns = budget_ns // 2 if len(engine.nodes) > 1 else 0
    # Deduct at most a quarter of the timeout for the sleep. Anything longer was caused by scheduler delay.
    slept_ns = min(now_ns() - began_ns, budget_ns // 4)
    timeout_ns = remaining_timeout_ns(spec.node_timeout_ns, slept_ns + reserved_ns)
    has_queue = (
        spec.has_queue and waiting in (None, WaitMethod.QUEUE) and not no_queue_reason(queue.engine, spec.key)
    )
    if has_queue and (yield from _has_queued_processes(engine, queue, spec.key, timeout_ns)):
        return True
    queue.clear_contention()
    return False


def _has_queued_processes(engine: Sender, queue: Queue, key: bytes, timeout_ns: int) -> Operation[bool]:
    """Check for other processes in the server-side queue by sending a leave command with an unused ticket. If
    the queue has waiters, the reply is counted in ``votes.deleted``.
    """
    unavailable = engine.unavailable()
    node = next((index for index in queue.order if not unavailable >> index & 1), None)
    if node is None:
        return False

    votes = engine.votes()
    arguments = new_token(b":::"), *keys_of_queue(key), *wake_up_keys_of(key)
    yield Request(votes, QUEUE_LEAVE, key, arguments, len(engine.nodes), timeout_ns, 1 << node)
    return votes.deleted > 0
