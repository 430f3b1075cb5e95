# Shared replication confirmations. WAIT and WAITAOF block their connection and cover all earlier writes on
# it. An event loop therefore follows each batch of writes with just one such command per combination of
# replica count and timeout. Callers hold the mutex of any connection that they pass to these functions.

cdef inline bint can_share_confirmation(const Request* r, const Connection* conn) noexcept nogil:
    """Return whether the request ends with a WAIT and the connection buffers its output until the next flush.
    """
    if not r.least or r.loop_request == NULL or not conn.gathers:
        return False
    return conn.tls == NULL or rb_tls_is_open(conn.tls)


cdef Bytes confirmation_of(const Request* r) noexcept nogil:
    """Return the last pipelined command, which is a WAIT or WAITAOF.

    That command contains "*" only as its first byte, so a backward search finds its start.
    """
    cdef size_t start = r.pipelined.length - 1
    cdef Bytes command
    while start and r.pipelined.bytes[start] != c'*':
        start -= 1

    command.bytes = r.pipelined.bytes + start
    command.length = r.pipelined.length - start
    return command


cdef bint defer_confirmation(Connection* conn, const PendingReply* reply_slot) noexcept nogil:
    """Defer a loop request's WAIT until the next flush. Return False if out of memory."""
    if not text_add(&conn.unconfirmed, <const char*>reply_slot, sizeof(PendingReply)):
        return False
    reply_slot.loop_request.refs += 1
    return True


cdef void queue_confirmations(Connection* conn) noexcept nogil:
    """Queue the deferred WAITs without duplicates. If memory runs out, the rest stay deferred."""
    while conn.unconfirmed.length:
        if not queue_first_confirmation(conn):
            return
    text_free(&conn.unconfirmed)


cdef bint queue_first_confirmation(Connection* conn) noexcept nogil:
    """Queue the first deferred WAIT once for all requests that share it. Return False if out of memory."""
    cdef PendingReply* deferred = <PendingReply*>conn.unconfirmed.bytes
    cdef size_t i, left = 0, count = conn.unconfirmed.length // sizeof(PendingReply)
    cdef Bytes command = confirmation_of(&deferred[0].loop_request.request)
    cdef Bytes other
    cdef uint32_t slots = conn.slots
    if not text_reserve(&conn.out, 2 * command.length + TLS_ROOM):
        return False

    for i in range(count):
        other = confirmation_of(&deferred[i].loop_request.request)
        deferred[i].shares = other.length == command.length and memcmp(other.bytes, command.bytes, other.length) == 0
        # A slow loop iteration may have moved the deadline.
        deferred[i].due_ns = deferred[i].loop_request.due_ns
        if deferred[i].shares and not conn_push(conn, &deferred[i]):
            conn.slots = slots
            return False
    slot_at(conn, conn.slots - 1).shares = 0
    conn_queue(conn, command.bytes, command.length)

    for i in range(count):
        if not deferred[i].shares:
            deferred[left] = deferred[i]
            left += 1
    conn.unconfirmed.length = left * sizeof(PendingReply)
    return True


cdef void share_confirmation(ConnectionSet* cs, Connection* conn, const char* text) noexcept nogil:
    """Deliver a WAIT reply to the other requests that share the command."""
    cdef PendingReply reply_slot
    cdef bint shares = True
    while shares:
        reply_slot = slot_at(conn, 0)[0]
        conn.first = (conn.first + 1) & (conn.room - 1)
        conn.slots -= 1

        on_pipelined(request_of(cs, &reply_slot), conn, &reply_slot, text)
        loop_request_free(reply_slot.loop_request)
        shares = reply_slot.shares


cdef void drop_confirmations(Connection* conn) noexcept nogil:
    """Discard a closing connection's deferred WAITs, since a WAIT only covers writes on its own connection.
    """
    cdef PendingReply* deferred = <PendingReply*>conn.unconfirmed.bytes
    cdef size_t i
    for i in range(conn.unconfirmed.length // sizeof(PendingReply)):
        loop_request_free(deferred[i].loop_request)
    text_free(&conn.unconfirmed)
