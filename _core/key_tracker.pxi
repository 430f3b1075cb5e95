# Key trackers: loop connections that only track keys. They speak RESP3, so that nodes can send notifications,
# and carry no writes.
#
# Counterparts: src/redbolt/_redis/pure/connection.py, src/redbolt/_redis/pure/engine.py,
# src/redbolt/_redis/pure/loop_connections.py, src/redbolt/_redis/pure/request.py.

# If the timers are overdue by more than this, assume that nobody was reading the connections.
cdef int64_t MAX_UNPOLLED_NS = 1_000_000_000


cdef void resume_tracker(EngineState* e, ConnectionSet* cs, int64_t timers_due_ns, bint reads) noexcept nogil:
    """Catch up after a period in which the connections went unread.

    The delay does not count against any node: a pending connect gets extra time, or is abandoned if the delay
    was long. ``timers_due_ns`` is when the timers were due.
    """
    cdef int64_t late_ns, now = rb_now_ns()
    cdef Connection* conn
    cdef int i
    if now - cs.used_ns <= STALE_AFTER_NS:
        return
    cs.used_ns = now
    for i in range(e.nodes):
        conn = &cs.conn[i]
        pthread_mutex_lock(&conn.mutex)
        conn_check_descriptor(e, cs, conn)
        late_ns = now - max(timers_due_ns, conn.opened_ns) if CLOSED < conn.state < READY else 0
        if late_ns > MAX_UNPOLLED_NS:
            conn_close(e, conn, b"the event loop was blocked while connecting")
            notify(cs, TRACKING_LOST, i, 0, 0)
        elif late_ns > STALL_THRESHOLD_NS:
            conn.opened_ns += late_ns
        pthread_mutex_unlock(&conn.mutex)
        if reads and conn.state == READY:
            loop_advance(e, cs, i, POLLIN)


cdef char* SUBSCRIBE = b"*2\r\n$9\r\nSUBSCRIBE\r\n"


cdef bint send_ttl_query(
    Connection* conn, const BytesView* key, uint64_t key_id, const BytesView* channel, EncodedTimeout node_timeout_ns
) noexcept nogil:
    """Query a key's TTL. Subscribe to ``channel`` first, unless it was the last channel subscribed to.

    The caller holds the connection's mutex.
    """
    cdef Buffer buffer
    cdef PendingReply pending
    cdef char[LENGTH_PREFIX_SIZE] head
    cdef uint64_t channel_id = rb_hash(channel.bytes, channel.length)
    cdef bint done = True
    memset(&buffer, 0, sizeof(buffer))
    memset(&pending, 0, sizeof(pending))
    pending.sent_ns = rb_now_ns()
    pending.due_ns = pending.sent_ns + node_timeout_ns
    if channel.length and channel_id != conn.channel:
        pending.command = SUBSCRIPTION
        done = (
            buffer_append(&buffer, SUBSCRIBE, strlen(SUBSCRIBE))
            and buffer_append(&buffer, head, write_length(head, c'$', channel.length) - &head[0])
            and buffer_append(&buffer, channel.bytes, channel.length)
            and buffer_append(&buffer, b"\r\n", 2)
            and conn_send_command(conn, buffer.bytes, buffer.length, &pending)
        )
        conn.channel = channel_id if done else 0
        buffer.length = 0
    pending.command = <int16_t>TTL_QUERY
    pending.key_id = key_id
    done = done and pack(&buffer, TTL_QUERY, 0, key) and conn_send_command(conn, buffer.bytes, buffer.length, &pending)
    buffer_free(&buffer)
    return done


cdef void track_on_node(
    EngineState* e,
    ConnectionSet* cs,
    int i,
    const BytesView* key,
    uint64_t key_id,
    const BytesView* channel,
    EncodedTimeout node_timeout_ns,
) noexcept nogil:
    cdef NodeState* node = e.node[i]
    cdef Connection* conn = &cs.conn[i]
    cdef int64_t now = rb_now_ns()
    node_timeout_ns = quorum_timeout_ns(node_timeout_ns, timeout_for(e, cs, node_timeout_ns, now))
    expire_features(node, now)
    pthread_mutex_lock(&conn.mutex)
    conn.batch_state = BATCH_OPEN
    if conn.state == READY:
        conn_check_health(e, cs, conn, rb_now_ns(), node_timeout_ns)
    if conn.state == CLOSED and lacks_tracking(node, cs.kind):
        notify(cs, TRACKING_LOST, i, 0, lacks_tracking(node, cs.kind))
    # A timeout is only reported once.
    elif node.unresponsive or (conn.is_timeout_reported and conn.state == READY):
        notify(cs, TRACKING_LOST, i, 0, 0)
    elif conn.state == READY:
        if not send_ttl_query(conn, key, key_id, channel, node_timeout_ns):
            notify(cs, TRACKING_LOST, i, 0, 0)
    elif conn.state == CLOSED and (is_backing_off(node, rb_now_ns()) or is_in_rejection_backoff(node, now)):
        notify(cs, TRACKING_LOST, i, 0, 0)
    else:
        conn.notifies_when_ready = 1
        if conn.state == CLOSED:
            conn_open(e, cs, conn, node_timeout_ns)
    note_batched_output(cs, conn)
    pthread_mutex_unlock(&conn.mutex)


cdef void track_key(
    EngineState* e, ConnectionSet* cs, BytesView key, uint64_t nodes, BytesView channel, EncodedTimeout node_timeout_ns
) noexcept nogil:
    """Track a key on the given nodes.

    This marks the engine as used, so the watchdog checks its unresponsive nodes.
    """
    cdef uint64_t key_id = rb_hash(key.bytes, key.length)
    cdef int i
    pthread_mutex_lock(&e.mutex)
    e.close_count_at_use = e.close_count
    e.used_ns = rb_now_ns()
    pthread_mutex_unlock(&e.mutex)
    for i in range(e.nodes):
        if nodes >> i & 1:
            track_on_node(e, cs, i, &key, key_id, &channel, node_timeout_ns)
    wake_watchdog_for(e)


cdef BytesView checked_name(bytes name) except *:
    """Check the length of a key or channel name, and return a view of its bytes."""
    if len(name) > MAX_KEY_SIZE:
        raise ValueError(f"a key or channel must be at most {MAX_KEY_SIZE} bytes")
    return BytesView(bytes=PyBytes_AS_STRING(name), length=len(name))
