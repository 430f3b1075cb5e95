"""How a caller yields that does not join the queue on the server, because it waits briefly or not at all.

After a run of turns, a caller that waits leaves the lock free for a moment, and then joins the queue behind
the others. One that does not wait makes the same pause, and then asks the queue whether others wait.
"""

from __future__ import annotations

from redbolt._base.clock import now_ns
from redbolt._base.tokens import new_token
from redbolt._engine.drivers import LockSpec, Operation, Round, Sender, Sleep
from redbolt._redis.commands import QUEUE_LEAVE
from redbolt._waiting.queue import HOT_NS, Method, Queue
from redbolt._waiting.server_queue import keys_of_queue, why_no_queue

__all__ = ["has_yielded", "let_others_go_first"]


def has_yielded(queue: Queue, now: int) -> bool:
    """Whether this process has just ended a run of turns, and does not know yet that nobody else waits."""
    return queue.yields_until_ns != 0 and now < queue.yields_until_ns + HOT_NS and queue.is_hot(now)


def let_others_go_first(engine: Sender, queue: Queue, spec: LockSpec, waiting: str | None) -> Operation[bool]:
    """Pause for the rest of the yield, then have the queue on the server serve its first waiter.

    Returns:
        Whether other processes wait in that queue. If it cannot be asked, they do not.
    """
    if now_ns() < queue.yields_until_ns:
        yield Sleep(queue.yields_until_ns)

    has_queue = (
        spec.has_queue and waiting in (None, Method.QUEUE) and not why_no_queue(queue.engine, spec.key)
    )
    if has_queue and (yield from _do_others_wait(engine, queue, spec)):
        return True
    queue.forget_rivals()
    return False


def _do_others_wait(engine: Sender, queue: Queue, spec: LockSpec) -> Operation[bool]:
    """Leave the queue with a ticket that was never in it. The reply counts as a deletion if others wait."""
    away = engine.unavailable()
    node = next((index for index in queue.order if not away >> index & 1), None)
    if node is None:
        return False

    votes = engine.votes()
    arguments = new_token(b":::"), *keys_of_queue(spec.key)
    yield Round(votes, QUEUE_LEAVE, spec.key, arguments, len(engine.nodes), spec.node_timeout_ns, 1 << node)
    return votes.deleted > 0
