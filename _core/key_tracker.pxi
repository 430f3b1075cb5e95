# Key trackers: each is a separate connection set for the threads that wait; see `redbolt._engine.KeyTracker`. Its
# connections speak RESP3, so that nodes can send notifications, and carry no writes. A waiting thread reads them
# without the GIL.

from cpython.exc cimport PyErr_SetFromErrno
from cython cimport no_gc


cdef struct Sleep:              # one call of `KeyTracker.wait`
    Engine_* engine
    ConnectionSet* conn_set
    int64_t until_ns
    int on_main                 # this is the main thread, which has to check for signals
    int64_t checked_ns          # when it last checked for them
    int64_t next_ns             # when the thread has to run again without an event
    int generation
    int interrupted
    int forked


cdef KeyTracker new_key_tracker(Engine engine, int kind):
    cdef KeyTracker tracker = KeyTracker.__new__(KeyTracker)
    cdef Engine_* e = engine.e
    cdef ConnectionSet* cs = conn_set_new(e, kind)
    if cs == NULL:
        raise MemoryError()
    with nogil:
        pthread_mutex_lock(&e.mutex)
        cs.next = e.all
        e.all = cs
        pthread_mutex_unlock(&e.mutex)
    tracker.engine = engine
    tracker.e = e
    tracker.cs = cs
    tracker.generation = rb_generation
    return tracker


cdef void resume_tracker(Engine_* e, ConnectionSet* cs) noexcept nogil:
    """Catch up on the time in which nobody has read the connections. One that was still being made is given up: its
    time is over, but the node is not to blame.
    """
    cdef int64_t now = rb_now_ns()
    cdef Connection* conn
    cdef int i
    rb_store64(&e.used_ns, now)
    if now - cs.used_ns > STALE_NS:
        for i in range(e.nodes):
            conn = &cs.conn[i]
            pthread_mutex_lock(&conn.mutex)
            conn_check_descriptor(e, cs, conn)
            if CLOSED < conn.state < READY and now - cs.used_ns > conn.node_timeout_ns:
                conn_close(e, conn)
                notify(cs, TRACKING_LOST, i, 0, 0)
            conn_read(e, cs, conn)
            pthread_mutex_unlock(&conn.mutex)
        if cs.waker[0] >= 0 and not (rb_is_ours(cs.waker[0]) and rb_is_ours(cs.waker[1])):
            rb_close_waker(cs.waker)
    cs.used_ns = now


# ---- tracking ----

cdef char* SUBSCRIBE = b"*2\r\n$9\r\nSUBSCRIBE\r\n"


cdef bint put_ttl(
    Connection* conn, const Bytes* key, uint64_t key_id, const Bytes* channel, int64_t node_timeout_ns
) noexcept nogil:
    """Ask for the TTL of a key. Subscribe to the channel first if this was not done. The mutex is held."""
    cdef Text text
    cdef PendingReply reply_slot
    cdef Bytes[1] arg
    cdef char[24] head
    cdef uint64_t topic_mark
    cdef size_t subscribing = 0
    cdef bint done = True
    memset(&text, 0, sizeof(text))
    memset(&reply_slot, 0, sizeof(reply_slot))
    reply_slot.sent_ns = rb_now_ns()
    reply_slot.due_ns = reply_slot.sent_ns + node_timeout_ns
    if channel.length:
        topic_mark = rb_hash(channel.bytes, channel.length)
        if not knows_channel(conn, topic_mark):
            done = (
                text_add(&text, SUBSCRIBE, strlen(SUBSCRIBE))
                and text_add(&text, head, rb_length_line(head, channel.length))
                and text_add(&text, channel.bytes, channel.length)
                and text_add(&text, b"\r\n", 2)
            )
            subscribing = text.length
            reply_slot.command = SUBSCRIPTION
            done = done and note_channel(conn, topic_mark) and conn_add(conn, subscribing, &reply_slot)
    arg[0] = key[0]
    reply_slot.command = <int8_t>ASK_TTL
    reply_slot.key_id = key_id
    if done and pack(&text, ASK_TTL, 0, arg) and conn_add(conn, text.length - subscribing, &reply_slot):
        conn_write(conn, text.bytes, text.length)
    elif done and subscribing:  # its pending reply is already queued
        conn_write(conn, text.bytes, subscribing)
        done = False
    else:
        done = False
    text_free(&text)
    return done


cdef void track_on(
    Engine_* e, ConnectionSet* cs, int i, const Bytes* key, uint64_t key_id, const Bytes* channel, int64_t node_timeout_ns
) noexcept nogil:
    cdef NodeState* node = e.node[i]
    cdef Connection* conn = &cs.conn[i]
    cdef int64_t now = rb_now_ns()
    node_timeout_ns = timeout_for(e, cs, node_timeout_ns, now)
    forget_lacks(node, now)
    pthread_mutex_lock(&conn.mutex)
    conn.gathers = cs.of_loop
    if conn.state == READY:
        conn_probe(e, cs, conn, rb_now_ns(), node_timeout_ns)
    if conn.state == CLOSED and lacks_tracking(node, cs.kind):
        notify(cs, TRACKING_LOST, i, 0, lacks_tracking(node, cs.kind))
    elif node.unresponsive or (conn.silent and conn.state == READY):  # the loss of a silent one is reported once
        notify(cs, TRACKING_LOST, i, 0, 0)
    elif conn.state == READY:
        if not put_ttl(conn, key, key_id, channel, node_timeout_ns):
            notify(cs, TRACKING_LOST, i, 0, 0)
    elif conn.state == CLOSED and is_backing_off(node, rb_now_ns()):
        notify(cs, TRACKING_LOST, i, 0, 0)
    else:
        conn.wanted = 1
        if conn.state == CLOSED:
            conn_open(e, cs, conn, node_timeout_ns)
    note_gathered(cs, conn)
    pthread_mutex_unlock(&conn.mutex)


cdef void track_key(
    Engine_* e, ConnectionSet* cs, Bytes key, uint64_t nodes, Bytes channel, int64_t node_timeout_ns
) noexcept nogil:
    """Track a key on some nodes. This is a use of the engine, so the agent checks its unresponsive nodes."""
    cdef uint64_t key_id = rb_hash(key.bytes, key.length)
    cdef int i
    pthread_mutex_lock(&e.mutex)
    e.used_at = e.closings
    e.used_ns = rb_now_ns()
    pthread_mutex_unlock(&e.mutex)
    for i in range(e.nodes):
        if nodes >> i & 1:
            track_on(e, cs, i, &key, key_id, &channel, node_timeout_ns)
    wake_agent_for(e)


cdef Bytes read_name(bytes name) except *:
    """Borrow the bytes of a key or a channel."""
    if len(name) > longest:
        raise ValueError(f"a key or channel has at most {longest} bytes")
    return Bytes(bytes=PyBytes_AS_STRING(name), length=len(name))


# ---- waiting ----

cdef void sleep_on(Sleep* s) noexcept nogil:
    """Read replies and notifications until there is an event, `wake` is called, or the time is over."""
    cdef Engine_* e = s.engine
    cdef ConnectionSet* cs = s.conn_set
    cdef pollfd[MOST_NODES + 1] fds
    cdef int[MOST_NODES] place
    cdef int64_t[MOST_NODES] quiet_ns  # since when a node has sent nothing more
    cdef int64_t now
    cdef bint polled = False
    cdef int i, n, got
    cdef short events
    memset(quiet_ns, 0, sizeof(quiet_ns))
    s.checked_ns = rb_now_ns()
    while True:
        if rb_take_flags(&cs.flags) & WOKEN or cs.event_count:
            break
        now = rb_now_ns()
        s.next_ns = min(s.until_ns, now + (SLICE_NS if s.on_main else LONGEST_SLEEP_NS))
        fds[0].fd = cs.waker[0]
        fds[0].events = POLLIN
        fds[0].revents = 0
        n = 1
        for i in range(e.nodes):
            place[i] = 0
            if cs.conn[i].state == CLOSED:
                continue
            pthread_mutex_lock(&cs.conn[i].mutex)
            look_at_limits(e, cs, &cs.conn[i], now, quiet_ns[i], &s.next_ns)
            events = conn_interest(&cs.conn[i])
            if events:
                fds[n].fd = cs.conn[i].fd
                fds[n].events = events
                fds[n].revents = 0
                place[i] = n
                n += 1
            pthread_mutex_unlock(&cs.conn[i].mutex)
        if cs.event_count or (polled and now >= s.until_ns):  # poll once, even if the time is over
            break
        rb_store_now(&cs.sleeps, 1)
        got = -1
        if rb_load_now(&cs.flags) == 0:
            got = rb_poll(fds, n, max(0, s.next_ns - now))
            polled = True
        rb_store_now(&cs.sleeps, 0)
        if got > 0 and fds[0].revents:
            rb_woken(cs.waker[0])
        for i in range(e.nodes):
            events = fds[place[i]].revents if place[i] and got > 0 else 0
            quiet_ns[i] = 0 if events or got < 0 else now
            if events or CLOSED < cs.conn[i].state < HANDSHAKE or cs.conn[i].step_ns:
                pthread_mutex_lock(&cs.conn[i].mutex)
                conn_advance(e, cs, &cs.conn[i], events)
                conn_next_step(e, cs, &cs.conn[i])
                pthread_mutex_unlock(&cs.conn[i].mutex)
        cs.used_ns = rb_now_ns()
        if s.on_main and (got < 0 or cs.used_ns - s.checked_ns >= SLICE_NS):
            look_for_signals_asleep(s)
            if s.interrupted or s.forked:
                break


cdef inline int64_t most_connecting_ns(const ConnectionSet* cs, const Connection* conn) noexcept nogil:
    """How long connecting may take: longer outside key trackers, since later requests can use the connection."""
    return conn.node_timeout_ns if cs.kind else max(conn.node_timeout_ns, SILENT_NS)


cdef void look_at_limits(
    Engine_* e, ConnectionSet* cs, Connection* conn, int64_t now, int64_t quiet_ns, int64_t* next_ns
) noexcept nogil:
    """Give up a connect that takes too long, and report a node that does not reply in time. The mutex is held.

    The thread may not have polled for a long time, so a node is late only if there is nothing to read from it.
    """
    cdef NodeState* node = e.node[conn.node]
    cdef char[CAUSE] cause
    cdef PendingReply* oldest
    cdef int64_t node_timeout_ns = most_connecting_ns(cs, conn)
    cdef int64_t due
    cdef long long silent_ms
    if conn.state < READY:
        due = conn.opened_ns + node_timeout_ns
        if now >= due and quiet_ns < due:
            next_ns[0] = now
            return
        if now >= due:
            snprintf(cause, sizeof(cause), b"no connection within %lld ms", <long long>(node_timeout_ns // MS))
            node_is_unresponsive(node, cause)
            conn_fail(e, cs, conn, cause, conn.state < HANDSHAKE)
            agent_due(now)
            return
        if node.connect_ns and conn.state < HANDSHAKE:
            due = min(due, conn.opened_ns + node.connect_ns)
            if now >= due and quiet_ns < due:
                next_ns[0] = now
                return
            if now >= due:
                snprintf(cause, sizeof(cause), b"no connection within %lld ms", <long long>(node.connect_ns // MS))
                conn_fail(e, cs, conn, cause, True)
                return
        if conn.state < HANDSHAKE and conn.fd < 0:  # it waits for a name lookup, or for room in a socket's backlog
            due = min(due, now + MS)
        if conn.step_ns:
            due = min(due, conn.step_ns)
        next_ns[0] = min(next_ns[0], due)
        return
    if conn.slots == 0:
        return
    oldest = slot_at(conn, 0)
    if now < oldest.due_ns:
        next_ns[0] = min(next_ns[0], oldest.due_ns)
        return
    if quiet_ns < oldest.due_ns:
        next_ns[0] = now
        return
    silent_ms = (oldest.due_ns - oldest.sent_ns) // MS
    snprintf(cause, sizeof(cause), b"no answer within %lld ms", silent_ms)
    if not conn.silent:
        node_is_unresponsive(node, cause)
        if cs.kind:
            notify(cs, TRACKING_LOST, conn.node, 0, 0)
        conn.silent = 1
        agent_due(now)
    due = replace_silent_ns(node, oldest)
    if now >= due:
        conn_fail(e, cs, conn, cause, False)
    else:
        next_ns[0] = min(next_ns[0], due)


cdef void look_for_signals_asleep(Sleep* s) noexcept nogil:
    with gil:
        if PyErr_CheckSignals() != 0:
            s.interrupted = 1  # the exception stays set until the call returns
    if rb_load(&rb_generation) != s.generation:
        s.forked = 1
    s.checked_ns = rb_now_ns()


@no_gc  # it is part of no reference cycle, and __dealloc__ needs the engine
cdef class KeyTracker:
    """A separate connection set for the threads that wait; see `redbolt._engine.KeyTracker`."""

    cdef Engine engine
    cdef Engine_* e
    cdef ConnectionSet* cs            # NULL: closed
    cdef int generation
    cdef bint busy, ends

    def __dealloc__(self):
        self.end()

    cdef int begin(self) except -1:
        """Allow only one call at a time, and none in a forked child."""
        if self.cs == NULL:
            raise RuntimeError("the key tracker is closed")
        if self.generation != rb_generation:
            raise RuntimeError("the key tracker belongs to the parent of this process")
        if self.busy:
            raise RuntimeError("another thread uses the key tracker")
        self.busy = True
        with nogil:
            resume_tracker(self.e, self.cs)
        return 0

    cdef void finish(self) noexcept:
        self.busy = False
        if self.ends:
            self.end()

    cdef void end(self) noexcept:
        cdef ConnectionSet* cs = self.cs
        cdef Engine_* e = self.e
        self.cs = NULL
        if cs != NULL and self.generation == rb_generation:
            with nogil:
                pthread_mutex_lock(&e.mutex)
                forget_conn_set(e, cs)
                conn_set_close(e, cs)
                pthread_mutex_unlock(&e.mutex)

    def track(self, bytes key not None, int64_t nodes, int64_t node_timeout_ns, bytes channel not None=b""):
        """Ask nodes for the TTL of a key, without waiting for the replies."""
        cdef Bytes key_bytes = read_name(key), channel_bytes = read_name(channel)
        self.begin()
        with nogil:
            track_key(self.e, self.cs, key_bytes, <uint64_t>nodes, channel_bytes, node_timeout_ns)
        self.finish()

    def wait(self, int64_t until_ns):
        """Wait for events, for `wake`, or until the clock reads ``until_ns``."""
        cdef Sleep s
        cdef list events
        self.begin()
        try:
            memset(&s, 0, sizeof(s))
            s.engine = self.e
            s.conn_set = self.cs
            s.until_ns = until_ns
            s.generation = rb_generation
            s.on_main = on_main_thread()
            if self.cs.waker[0] < 0 and rb_pipe(self.cs.waker) != 0:
                PyErr_SetFromErrno(OSError)
            if s.on_main and PyErr_CheckSignals() != 0:
                rb_raise()
            if rb_generation != s.generation:
                s.forked = 1
            else:
                with nogil:
                    sleep_on(&s)
            if s.interrupted:
                rb_raise()
            if s.forked:
                raise RuntimeError("the process was forked by a signal handler in the middle of a wait")
            events = take_events(self.cs)
        finally:
            self.finish()
        return events

    def wake(self):
        """Make the `wait` that runs, or else the next one, return at once."""
        if self.cs != NULL and self.generation == rb_generation:
            wake_waiter(self.cs, WOKEN)

    def close(self):
        """Close the key tracker, or have the call that runs close it when it returns."""
        if self.busy and self.generation == rb_generation:
            self.ends = True
            self.wake()
        else:
            self.end()


cdef list take_events(ConnectionSet* cs):
    cdef list events = []
    cdef Event* event
    while cs.event_count:
        event = &cs.events[cs.first_event]
        events.append((event.what, event.node, event.key_id, value_of_event(cs, event)))
        cs.first_event = (cs.first_event + 1) % cs.event_room
        cs.event_count -= 1
    return events
