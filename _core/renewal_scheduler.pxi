# Lease renewal. The watchdog renews leases on a separate connection set in each engine (the renewal
# connections); see `redbolt._engine.Renewal`. renewal_mutex guards all of this, and the watchdog never needs
# the GIL for it.


# ---- the heap ----

cdef inline void heap_set(Engine_* e, int heap_index, RenewedLease* k) noexcept nogil:
    e.leases[heap_index] = k
    k.heap_index = heap_index


cdef void heap_move(Engine_* e, RenewedLease* k) noexcept nogil:
    """Move the lease up or down to its correct place in the heap."""
    cdef int heap_index = k.heap_index, other
    while heap_index and e.leases[(heap_index - 1) // 2].due_ns > k.due_ns:
        heap_set(e, heap_index, e.leases[(heap_index - 1) // 2])
        heap_index = (heap_index - 1) // 2
    while True:
        other = 2 * heap_index + 1
        if other + 1 < e.lease_count and e.leases[other + 1].due_ns < e.leases[other].due_ns:
            other += 1
        if other >= e.lease_count or e.leases[other].due_ns >= k.due_ns:
            break
        heap_set(e, heap_index, e.leases[other])
        heap_index = other
    heap_set(e, heap_index, k)


cdef bint heap_add(Engine_* e, RenewedLease* k) noexcept nogil:
    cdef RenewedLease** grown
    cdef int room
    if e.lease_count == e.lease_room:
        room = max(8, 2 * e.lease_room)
        grown = <RenewedLease**>realloc(e.leases, room * sizeof(RenewedLease*))
        if grown == NULL:
            return False
        e.leases = grown
        e.lease_room = room
    heap_set(e, e.lease_count, k)
    rb_store(&e.lease_count, e.lease_count + 1)
    heap_move(e, k)
    return True


cdef void heap_remove(Engine_* e, RenewedLease* k) noexcept nogil:
    cdef RenewedLease* last
    cdef RenewedLease** shrunk
    if k.heap_index < 0:
        return
    last = e.leases[e.lease_count - 1]
    rb_store(&e.lease_count, e.lease_count - 1)
    if last != k:
        heap_set(e, k.heap_index, last)
        heap_move(e, last)
    k.heap_index = -1
    if e.lease_room > 64 and e.lease_count < e.lease_room // 4:
        shrunk = <RenewedLease**>realloc(e.leases, e.lease_room // 2 * sizeof(RenewedLease*))
        if shrunk != NULL:
            e.leases = shrunk
            e.lease_room //= 2


# ---- loss ----

cdef int why_over(const RenewedLease* k) noexcept nogil:
    """Return the loss reason for a lease that ran out of time."""
    if k.command < 0:
        return LEASE_RAN_OUT
    if not gains(k, lease_deadline_ns(k)):
        return LEASE_HELD_TOO_LONG
    return LEASE_UNANSWERED if k.running or k.failures else LEASE_RAN_OUT


cdef void lose(Engine_* e, RenewedLease* k, int why) noexcept nogil:
    heap_remove(e, k)
    if k.running:
        k.running = 0
        rb_add(&k.failed, 1)
    k.granted = 0
    forget_waiting(k)
    rb_store(&k.lost, why)
    rb_store64(&k.valid_until_ns, 0)
    if k.wake_event != NULL and rb_event_set(k.wake_event):
        rb_event_wake(k.wake_event, 1)
    rb_event_wake_all(&k.moved)


cdef inline void forget_waiting(RenewedLease* k) noexcept nogil:
    """Do not send the renewal to nodes whose connection is not ready yet."""
    rb_store64(<int64_t*>&k.open, <int64_t>(k.open & ~k.waiting))
    k.waiting = 0


# ---- called by the watchdog ----

cdef void renew_leases(Engine_* e, Text* fds, int64_t* due, int64_t* idle_due) noexcept nogil:
    """Read the replies on the renewal connections, count the votes, and process the leases that are due."""
    cdef int batches
    if e.renewal_set == NULL and not rb_load(&e.lease_count):
        return
    pthread_mutex_lock(&renewal_mutex)
    if e.renewal_set != NULL:
        service_renewal_connections(e, due)
    batches = 2 + e.lease_count // MAX_AT_ONCE
    while do_what_is_due(e) and batches:
        batches -= 1
    if e.renewal_set != NULL:
        lend_sockets(e, e.renewal_set, ~e.waiting)
        retire_renewal_set(e, idle_due)
    if e.renewal_set != NULL:
        poll_renewal_set(e, fds, due)
    if e.lease_count:
        due[0] = min(due[0], e.leases[0].due_ns)
    pthread_mutex_unlock(&renewal_mutex)


cdef void service_renewal_connections(Engine_* e, int64_t* due) noexcept nogil:
    cdef int64_t now = rb_now_ns()
    cdef Connection* conn
    cdef int i, pending_undos
    for i in range(e.nodes):
        conn = &e.renewal_set.conn[i]
        pending_undos = e.node[i].pending_undos
        if conn.state != CLOSED:
            advance_renewals(e, conn, now, due)
        if e.waiting & bit_of(i) and (conn.state == READY or conn.state == CLOSED):
            renew_waiting(e, i)
        flush_renewals(conn)
        count_voted(e)
        if e.node[i].pending_undos > pending_undos:
            # Run again immediately, to send the new undo commands on idle connections.
            due[0] = min(due[0], now)


cdef void advance_renewals(Engine_* e, Connection* conn, int64_t now, int64_t* due) noexcept nogil:
    """Service a renewal connection in the same way as an idle connection.

    A connection that becomes ready sends the node's pending undo commands. The engine's mutex is held until
    their tokens are recorded, so that no request overlooks them.
    """
    cdef EncodedTimeout node_timeout_ns = e.node[conn.node].connect_timeout_ns
    cdef bint shaky = conn.state < READY, was_in_health_check = conn.in_health_check
    if shaky:
        pthread_mutex_lock(&e.mutex)
    pthread_mutex_lock(&conn.mutex)
    service_connection(e, conn, False, now, due)
    if was_in_health_check and conn.state == CLOSED and e.waiting & bit_of(conn.node):
        conn_open(e, NULL, conn, conn.node_timeout_ns)  # losing an idle connection is not a fault
    check_connect_timeout(e, NULL, conn, now)
    if node_timeout_ns and CLOSED < conn.state < HANDSHAKE:
        due[0] = min(due[0], conn.opened_ns + node_timeout_ns)
    if shaky:
        e.renewal_set.late |= late_tags(conn)
    pthread_mutex_unlock(&conn.mutex)
    if shaky:
        pthread_mutex_unlock(&e.mutex)


cdef void flush_renewals(Connection* conn) noexcept nogil:
    if conn.out.length and conn.state == READY:
        pthread_mutex_lock(&conn.mutex)
        conn_flush(conn)
        pthread_mutex_unlock(&conn.mutex)


cdef void renew_waiting(Engine_* e, int node) noexcept nogil:
    """Send the renewals waiting for a node's connection, or record faults if the connect failed."""
    cdef Connection* conn = NULL if e.renewal_set == NULL else &e.renewal_set.conn[node]
    cdef int64_t now = rb_now_ns()
    cdef RenewedLease* k
    cdef bint done
    cdef int i
    e.waiting &= ~bit_of(node)
    e.queued_bytes[node] = 0
    for i in range(e.lease_count):
        k = e.leases[i]
        if not k.waiting & bit_of(node):
            continue
        k.waiting &= ~bit_of(node)
        done = False
        if conn != NULL and conn.state == READY and not e.node[node].unresponsive and may_be_sent(k, now):
            if not writes_elsewhere(e, k) & bit_of(node):
                pthread_mutex_lock(&conn.mutex)
                done = put_renewal(k, conn, e.node[node].variant[k.command])
                pthread_mutex_unlock(&conn.mutex)
        if not done:
            vote_on(e, k, node, FAULT)


cdef bint do_what_is_due(Engine_* e) noexcept nogil:
    """Process one batch of leases that are due or nearly due. Return True if there may be more."""
    cdef int64_t now = rb_now_ns()
    cdef int done = 0, i
    cdef bint connected = False
    cdef RenewedLease* k
    if e.lease_count == 0 or e.leases[0].due_ns > now:
        return False
    while done < MAX_AT_ONCE and e.lease_count and e.leases[0].due_ns - e.leases[0].slack_ns <= now:
        k = e.leases[0]
        done += 1
        now = rb_now_ns()
        if now >= lease_deadline_ns(k):
            lose(e, k, why_over(k))
        elif k.open and now >= k.request_deadline_ns:
            time_out_renewal(e, k, now)
        elif not is_due(e, k, now):
            continue
        else:
            if not connected:
                prepare_renewal_set(e, k)
                connected = True
            if e.renewal_set == NULL or is_full(e, k):
                set_due(e, k, min(now + FULL_BACKLOG_DELAY_NS, lease_deadline_ns(k)), 0)
            else:
                begin_renewal(e, k, now)
    if connected and e.renewal_set != NULL:
        for i in range(e.nodes):
            flush_renewals(&e.renewal_set.conn[e.order[i]])
    count_voted(e)
    return done == MAX_AT_ONCE


cdef bint is_due(Engine_* e, RenewedLease* k, int64_t now) noexcept nogil:
    """Reschedule the lease and return whether a renewal is due.

    The old due time may have been postponed, or may have been for work that is already done.
    """
    plan(e, k)
    return k.due_ns - k.slack_ns <= now


cdef bint is_full(Engine_* e, RenewedLease* k) noexcept nogil:
    """Return whether the renewal must wait because a connection's backlog is full.

    A node that does not reply at all is soon marked as unresponsive, and then no longer delays renewals.
    """
    cdef Connection* conn
    cdef size_t bytes
    cdef int i
    for i in range(e.nodes):
        conn = &e.renewal_set.conn[i]
        if conn.state == CLOSED or e.node[i].unresponsive:
            continue
        pthread_mutex_lock(&conn.mutex)
        bytes = conn.backlog + e.queued_bytes[i]
        pthread_mutex_unlock(&conn.mutex)
        if bytes and bytes + most_bytes(k) > MAX_BACKLOG:
            return True
    return False


cdef inline size_t most_bytes(const RenewedLease* k) noexcept nogil:
    """Return an upper bound on the size of the lease's commands, in bytes."""
    return k.key_length + 2 * k.token_length + 1024


cdef void prepare_renewal_set(Engine_* e, const RenewedLease* k) noexcept nogil:
    """Detect renewal connections that closed while idle, and open any that are missing."""
    cdef Connection* conn
    cdef NodeState* node
    cdef int i
    if e.renewal_set == NULL and not open_renewal_set(e):
        return
    for i in range(e.nodes):
        conn = &e.renewal_set.conn[i]
        node = e.node[i]
        forget_lacks(node, rb_now_ns())
        if conn.state == READY and conn.slots == 0:
            pthread_mutex_lock(&conn.mutex)
            conn_read(e, NULL, conn)
            if conn.state == READY:
                conn_check_health(e, NULL, conn, rb_now_ns(), k.node_timeout_ns)
            pthread_mutex_unlock(&conn.mutex)
        if conn.state == CLOSED and not node.unresponsive and not is_backing_off(node, rb_now_ns()):
            pthread_mutex_lock(&e.mutex)
            pthread_mutex_lock(&conn.mutex)
            conn_open(e, NULL, conn, k.node_timeout_ns)
            e.renewal_set.late |= late_tags(conn)
            pthread_mutex_unlock(&conn.mutex)
            pthread_mutex_unlock(&e.mutex)


cdef bint open_renewal_set(Engine_* e) noexcept nogil:
    cdef ConnectionSet* cs = conn_set_new(e, ORDINARY)
    if cs == NULL:
        return False
    cs.used_ns = rb_now_ns()
    pthread_mutex_lock(&e.mutex)
    cs.taken_at = e.closings
    cs.next = e.all
    e.all = e.renewal_set = cs
    pthread_mutex_unlock(&e.mutex)
    return True


cdef void retire_renewal_set(Engine_* e, int64_t* due) noexcept nogil:
    """Close the renewal connections if the engine was closed, or if they were not used for a long time."""
    cdef int64_t idle_ns = e.renewal_set.used_ns + RENEWAL_IDLE_NS
    cdef bint stays
    cdef int i
    pthread_mutex_lock(&e.mutex)
    stays = e.renewal_set.taken_at == e.closings and (e.lease_count or e.used_at == e.closings)
    pthread_mutex_unlock(&e.mutex)
    if stays and rb_now_ns() < idle_ns:
        due[0] = min(due[0], idle_ns)
        return
    close_renewal_set(e)
    for i in range(e.nodes):
        renew_waiting(e, i)
    count_voted(e)


cdef void end_renewal_set(Engine_* e) noexcept nogil:
    """Free the engine's renewal data.

    The watchdog must not be using the engine, and no lease may be under renewal.
    """
    pthread_mutex_lock(&renewal_mutex)
    if e.renewal_set != NULL:
        close_renewal_set(e)
    free(e.leases)
    pthread_mutex_unlock(&renewal_mutex)


cdef void close_renewal_set(Engine_* e) noexcept nogil:
    pthread_mutex_lock(&e.mutex)
    forget_conn_set(e, e.renewal_set)
    conn_set_close(e, e.renewal_set)
    e.renewal_set = NULL
    pthread_mutex_unlock(&e.mutex)


cdef void poll_renewal_set(Engine_* e, Text* fds, int64_t* due) noexcept nogil:
    """Add the renewal connections to the poll set.

    Also record the tokens that other requests must look for on these connections.
    """
    cdef Connection* conn
    cdef uint64_t late = 0
    cdef int i
    pthread_mutex_lock(&e.mutex)
    for i in range(e.nodes):
        conn = &e.renewal_set.conn[i]
        if conn.state == CLOSED:
            continue
        pthread_mutex_lock(&conn.mutex)
        late |= late_tags(conn)
        if conn.slots and conn.state == READY:
            due[0] = min(due[0], slot_at(conn, 0).due_ns if not e.node[i].unresponsive else MAX_NS)
        if conn.step_deadline_ns:
            due[0] = min(due[0], conn.step_deadline_ns)
        if (conn.slots or conn.out.length or conn.state < READY) and conn_interest(conn):
            watch(fds, conn.fd, conn_interest(conn))
        elif conn.state < HANDSHAKE:
            due[0] = min(due[0], rb_now_ns() + MS)
        pthread_mutex_unlock(&conn.mutex)
    e.renewal_set.late = late
    e.renewal_set.late_since = 0
    pthread_mutex_unlock(&e.mutex)


cdef void wake_loss_waiters() noexcept nogil:
    """Wake all threads waiting for a lease loss, so that they re-read the clock after it was moved."""
    cdef Engine_* e
    cdef int i
    pthread_mutex_lock(&watchdog_mutex)
    pthread_mutex_lock(&renewal_mutex)
    e = watchdog_engines
    while e != NULL:
        for i in range(e.lease_count):
            rb_event_wake_all(&e.leases[i].moved)
        e = e.next
    pthread_mutex_unlock(&renewal_mutex)
    pthread_mutex_unlock(&watchdog_mutex)
