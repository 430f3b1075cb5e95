"""A request to a single node on which nothing unusual is going on, as in ``_core/calm_node.pxi``.

These are the steps of `Engine.start`, `Connection.put` and `Connection.receive` that are left in that case.
They have the same order, so an interrupt leaves the same state. The row "Lock, pure" of the meter needs them.
"""

from __future__ import annotations

from redbolt._pure.connection import IDLE_NS, NO_SIGNAL, READY, Connection
from redbolt._pure.request import Request

__all__ = ["receive_from_calm", "send_if_calm"]


def send_if_calm(conn: Connection, request: Request, now: int, life_ns: int) -> bool:
    """Send a command that goes alone, if the node has answered it on this connection before and no other
    reply is expected. Otherwise change nothing, and return False. The lock of the connection set is held.
    """
    node = conn.node
    prepared = request.command
    variant = node.variants[prepared.index]
    proof = prepared.proofs[variant]
    if not request.open or request.asking or request.companions is not None:
        return False
    if conn.state != READY or conn.fresh_until_ns < now or conn.run is not None:
        return False
    if conn.unanswered or conn.out or not conn.reader.is_empty or (proof and not proof & conn.proven):
        return False
    if node.unresponsive or node.pending_undos or node.failed_undos:
        return False

    data = prepared.packers[variant](request.arguments)
    size = len(data)
    request.begun_ns = now
    request.due_ns = now + request.node_timeout_ns
    request.expires_ns = now + life_ns
    request.maybe_written = 1
    request.written[0] = conn

    conn.busy = True
    conn.fresh_until_ns = now + IDLE_NS  # `Connection.keep_fresh`, without the call
    if conn.is_doubted:
        conn.fresh_until_ns = 0
    conn.unanswered.append((request, variant, size))
    conn.backlog += size
    try:
        sent = conn.sock.send(data, NO_SIGNAL)  # type: ignore[union-attr]
    except OSError:
        sent = 0
    if sent < size:
        conn.out += data[sent:]
        conn.flush()
    conn.busy = False
    return True


def receive_from_calm(conn: Connection, request: Request) -> None:
    """As `Connection.receive`, for the first read after `send_if_calm`. A usual reply needs no parser."""
    conn.busy = True
    data = conn.read()
    answer = request.command.usual_answers.get(data)
    node = conn.node
    # Meanwhile, another thread may have queued a write or learned something about the node.
    if (
        answer is None
        or len(conn.unanswered) > 1
        or node.unresponsive
        or node.unconfirmed
        or node.failed_undos
    ):
        conn.take(data, request)
    else:
        request.count_vote(0, answer)
        conn.unanswered.popleft()
        conn.backlog = 0
        conn.has_replied = True
    conn.busy = False
