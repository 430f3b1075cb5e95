# Shared replication confirmations. WAIT and WAITAOF block their connection and cover all earlier writes on
# it. An event loop therefore follows each batch of writes with just one such command per combination of
# replica count and timeout. Callers hold the mutex of any connection that they pass to these functions.
#
# Counterparts: src/redbolt/_pure/batching_connection.py, src/redbolt/_pure/request.py.

cdef inline bint can_share_confirmation(const Request* r, const Connection* conn) noexcept nogil:
    """Return whether the request ends with a WAIT and the connection buffers its output until the next flush.
    """
    if not r.min_replicas or r.loop_request == NULL or conn.batch_state == NOT_BATCHING:
        return False
    return conn.tls == NULL or rb_tls_is_open(conn.tls)


cdef BytesView wait_command_of(const Request* r) noexcept nogil:
    """Return the last pipelined command, which is a WAIT or WAITAOF.

    That command contains "*" only as its first byte, so a backward search finds its start.
    """
    cdef size_t start = r.pipelined.length - 1
    cdef BytesView command
    while start and r.pipelined.bytes[start] != c'*':
        start -= 1

    command.bytes = r.pipelined.bytes + start
    command.length = r.pipelined.length - start
    return command


cdef bint defer_confirmation(Connection* conn, const PendingReply* pending) noexcept nogil:
    """Defer a loop request's WAIT until the next flush. Return False if out of memory."""
    if not buffer_append(&conn.deferred_waits, <const char*>pending, sizeof(PendingReply)):
        return False
    pending.loop_request.refs += 1
    return True


cdef void queue_confirmations(Connection* conn) noexcept nogil:
    """Queue the deferred WAITs without duplicates. If memory runs out, the rest stay deferred."""
    while conn.deferred_waits.length:
        if not queue_first_confirmation(conn):
            return
    buffer_free(&conn.deferred_waits)


cdef bint queue_first_confirmation(Connection* conn) noexcept nogil:
    """Queue the first deferred WAIT once for all requests that share it. Return False if out of memory."""
    cdef PendingReply* deferred = <PendingReply*>conn.deferred_waits.bytes
    cdef size_t i, left = 0, count = conn.deferred_waits.length // sizeof(PendingReply)
    cdef BytesView command = wait_command_of(&deferred[0].loop_request.request)
    cdef BytesView other
    cdef uint32_t pending_count = conn.pending_count
    if not buffer_reserve(&conn.out, 2 * command.length + TLS_OVERHEAD):
        return False

    for i in range(count):
        other = wait_command_of(&deferred[i].loop_request.request)
        deferred[i].shares_reply = (
            other.length == command.length and memcmp(other.bytes, command.bytes, other.length) == 0
        )
        # A slow loop iteration may have moved the deadline.
        deferred[i].due_ns = deferred[i].loop_request.due_ns
        if deferred[i].shares_reply and not conn_push_pending(conn, &deferred[i]):
            conn.pending_count = pending_count
            return False
    pending_at(conn, conn.pending_count - 1).shares_reply = 0
    conn_queue(conn, command.bytes, command.length)

    for i in range(count):
        if not deferred[i].shares_reply:
            deferred[left] = deferred[i]
            left += 1
    conn.deferred_waits.length = left * sizeof(PendingReply)
    return True


cdef void share_confirmation(ConnectionSet* cs, Connection* conn, const char* text) noexcept nogil:
    """Deliver a WAIT reply to the other requests that share the command."""
    cdef PendingReply pending
    cdef bint shares_reply = True
    while shares_reply:
        pending = pending_at(conn, 0)[0]
        conn.pending_head = (conn.pending_head + 1) & (conn.capacity - 1)
        conn.pending_count -= 1

        on_pipelined_reply(request_of(cs, &pending), conn, &pending, text)
        loop_request_decref(pending.loop_request)
        shares_reply = pending.shares_reply


cdef void drop_confirmations(Connection* conn) noexcept nogil:
    """Discard a closing connection's deferred WAITs, since a WAIT only covers writes on its own connection.
    """
    cdef PendingReply* deferred = <PendingReply*>conn.deferred_waits.bytes
    cdef size_t i
    for i in range(conn.deferred_waits.length // sizeof(PendingReply)):
        loop_request_decref(deferred[i].loop_request)
    buffer_free(&conn.deferred_waits)
