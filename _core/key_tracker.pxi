# Key trackers: loop connections that only track keys. They speak RESP3, so that nodes can send notifications,
# and carry no writes.

# If the timers are overdue by more than this, assume that nobody was reading the connections.
cdef int64_t UNREAD_NS = 1_000_000_000


cdef void resume_tracker(Engine_* e, ConnectionSet* cs, int64_t timers_ns, bint reads) noexcept nogil:
    """Catch up after a period in which the connections went unread.

    The delay does not count against any node: a pending connect gets extra time, or is abandoned if the delay
    was long. ``timers_ns`` is when the timers were due.
    """
    cdef int64_t late_ns, now = rb_now_ns()
    cdef Connection* conn
    cdef int i
    if now - cs.used_ns <= STALE_NS:
        return
    cs.used_ns = now
    for i in range(e.nodes):
        conn = &cs.conn[i]
        pthread_mutex_lock(&conn.mutex)
        conn_check_descriptor(e, cs, conn)
        late_ns = now - max(timers_ns, conn.opened_ns) if CLOSED < conn.state < READY else 0
        if late_ns > UNREAD_NS:
            conn_close(e, conn)
            notify(cs, TRACKING_LOST, i, 0, 0)
        elif late_ns > HELD_UP_NS:
            conn.opened_ns += late_ns
        pthread_mutex_unlock(&conn.mutex)
        if reads and conn.state == READY:
            loop_advance(e, cs, i, POLLIN)


cdef char* SUBSCRIBE = b"*2\r\n$9\r\nSUBSCRIBE\r\n"


cdef bint put_ttl(
    Connection* conn, const Bytes* key, uint64_t key_id, const Bytes* channel, EncodedTimeout node_timeout_ns
) noexcept nogil:
    """Query a key's TTL. Subscribe to ``channel`` first, unless it was the last channel subscribed to.

    The caller holds the connection's mutex.
    """
    cdef Text text
    cdef PendingReply reply_slot
    cdef char[LENGTH_LINE] head
    cdef uint64_t channel_id = rb_hash(channel.bytes, channel.length)
    cdef bint done = True
    memset(&text, 0, sizeof(text))
    memset(&reply_slot, 0, sizeof(reply_slot))
    reply_slot.sent_ns = rb_now_ns()
    reply_slot.due_ns = reply_slot.sent_ns + node_timeout_ns
    if channel.length and channel_id != conn.channel:
        reply_slot.command = SUBSCRIPTION
        done = (
            text_add(&text, SUBSCRIBE, strlen(SUBSCRIBE))
            and text_add(&text, head, write_length(head, c'$', channel.length) - &head[0])
            and text_add(&text, channel.bytes, channel.length)
            and text_add(&text, b"\r\n", 2)
            and conn_put(conn, text.bytes, text.length, &reply_slot)
        )
        conn.channel = channel_id if done else 0
        text.length = 0
    reply_slot.command = <int8_t>ASK_TTL
    reply_slot.key_id = key_id
    done = done and pack(&text, ASK_TTL, 0, key) and conn_put(conn, text.bytes, text.length, &reply_slot)
    text_free(&text)
    return done


cdef void track_on(
    Engine_* e, ConnectionSet* cs, int i, const Bytes* key, uint64_t key_id, const Bytes* channel, EncodedTimeout node_timeout_ns
) noexcept nogil:
    cdef NodeState* node = e.node[i]
    cdef Connection* conn = &cs.conn[i]
    cdef int64_t now = rb_now_ns()
    node_timeout_ns = quorum_timeout_ns(node_timeout_ns, timeout_for(e, cs, node_timeout_ns, now))
    forget_lacks(node, now)
    pthread_mutex_lock(&conn.mutex)
    conn.gathers = 1
    if conn.state == READY:
        conn_check_health(e, cs, conn, rb_now_ns(), node_timeout_ns)
    if conn.state == CLOSED and lacks_tracking(node, cs.kind):
        notify(cs, TRACKING_LOST, i, 0, lacks_tracking(node, cs.kind))
    elif node.unresponsive or (conn.silent and conn.state == READY):  # a timeout is only reported once
        notify(cs, TRACKING_LOST, i, 0, 0)
    elif conn.state == READY:
        if not put_ttl(conn, key, key_id, channel, node_timeout_ns):
            notify(cs, TRACKING_LOST, i, 0, 0)
    elif conn.state == CLOSED and (is_backing_off(node, rb_now_ns()) or has_just_refused(node, now)):
        notify(cs, TRACKING_LOST, i, 0, 0)
    else:
        conn.wanted = 1
        if conn.state == CLOSED:
            conn_open(e, cs, conn, node_timeout_ns)
    note_gathered(cs, conn)
    pthread_mutex_unlock(&conn.mutex)


cdef void track_key(
    Engine_* e, ConnectionSet* cs, Bytes key, uint64_t nodes, Bytes channel, EncodedTimeout node_timeout_ns
) noexcept nogil:
    """Track a key on the given nodes.

    This marks the engine as used, so the watchdog checks its unresponsive nodes.
    """
    cdef uint64_t key_id = rb_hash(key.bytes, key.length)
    cdef int i
    pthread_mutex_lock(&e.mutex)
    e.used_at = e.closings
    e.used_ns = rb_now_ns()
    pthread_mutex_unlock(&e.mutex)
    for i in range(e.nodes):
        if nodes >> i & 1:
            track_on(e, cs, i, &key, key_id, &channel, node_timeout_ns)
    wake_watchdog_for(e)


cdef Bytes read_name(bytes name) except *:
    """Check the length of a key or channel name, and return a view of its bytes."""
    if len(name) > longest:
        raise ValueError(f"a key or channel must be at most {longest} bytes")
    return Bytes(bytes=PyBytes_AS_STRING(name), length=len(name))
