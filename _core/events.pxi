# Events of a key tracker: its connection set keeps them in order of arrival until the key tracker fetches them.

from redbolt import _engine

cdef enum:              # kinds of connection sets
    ORDINARY = 0
    PLAIN_WATCH = 1
    TRACKING_WATCH = 2

cdef enum:              # flags of a connection set
    WOKEN = 1           # the thread that waits on it has to return
    CHECK_AGAIN = 2     # that thread has to check the clock and the connections again

cdef enum:
    MOST_EVENTS = 256           # more than twice the nodes: see `merge_events`
    MOST_LOOP_EVENTS = 32_768   # for all tasks of an event loop, which are notified before more is read

cdef int KEY_CHANGED = _engine.KEY_CHANGED
cdef int TTL_REPORTED = _engine.TTL_REPORTED
cdef int TRACKING_LOST = _engine.TRACKING_LOST
cdef int HUNG_UP = _engine.HUNG_UP
cdef int NODE_READY = _engine.NODE_READY
cdef int MESSAGE = _engine.MESSAGE
cdef size_t MOST_MESSAGE_BYTES = _engine.MAX_REPLY


cdef void notify(ConnectionSet* cs, int what, int node, uint64_t key_id, int64_t value) noexcept nogil:
    """Store an event. The caller owns the connection set."""
    cdef Event* event
    if cs.event_count == cs.event_room and not (cs.of_loop and grow_events(cs)):
        merge_events(cs)
    event = &cs.events[(cs.first_event + cs.event_count) % cs.event_room]
    event.what = what
    event.node = node
    event.key_id = key_id
    event.value = value
    cs.event_count += 1


cdef void notify_message(ConnectionSet* cs, int node, const rb_reply* reply) noexcept nogil:
    """Store a message. The value of its event says where its text begins, and how long it is."""
    cdef size_t at
    if cs.event_count == 0:
        cs.messages.length = 0
    at = cs.messages.length
    if reply.length and at < MOST_MESSAGE_BYTES and text_add(&cs.messages, reply.text, reply.length):
        notify(cs, MESSAGE, node, reply.key_id, <int64_t>at << 32 | <int64_t>reply.length)
    else:
        notify(cs, KEY_CHANGED, node, reply.key_id, 0)


cdef object value_of_event(ConnectionSet* cs, const Event* event):
    if event.what == MESSAGE:
        return (cs.messages.bytes + (event.value >> 32))[:<uint32_t>event.value]
    return event.value


cdef bint grow_events(ConnectionSet* cs) noexcept nogil:
    cdef Event* grown = NULL
    cdef int i
    if cs.event_room < MOST_LOOP_EVENTS:
        grown = <Event*>malloc(2 * cs.event_room * sizeof(Event))
    if grown == NULL:
        return False
    for i in range(cs.event_count):
        grown[i] = cs.events[(cs.first_event + i) % cs.event_room]
    free(cs.events)
    cs.events = grown
    cs.event_room *= 2
    cs.first_event = 0
    return True


cdef void merge_events(ConnectionSet* cs) noexcept nogil:
    """Make room: for each node, keep only its last connection event, and one KEY_CHANGED for all key events."""
    cdef Event[2 * MOST_NODES] kept
    cdef int8_t[MOST_NODES] last, changed
    cdef Event* event
    cdef int i, n = 0
    memset(last, -1, sizeof(last))
    memset(changed, 0, sizeof(changed))
    for i in range(cs.event_count):
        event = &cs.events[(cs.first_event + i) % cs.event_room]
        if event.what == KEY_CHANGED or event.what == TTL_REPORTED or event.what == MESSAGE:
            changed[event.node] = 1
            continue
        if last[event.node] < 0:
            last[event.node] = <int8_t>n
            n += 1
        kept[last[event.node]] = event[0]
    cs.first_event = cs.event_count = 0
    for i in range(n):
        cs.events[i] = kept[i]
    cs.event_count = n
    for i in range(MOST_NODES):
        if changed[i]:
            notify(cs, KEY_CHANGED, i, 0, 0)


cdef inline int lacks_tracking(NodeState* node, int kind) noexcept nogil:
    """Whether the node does not support or permit connections of this kind, as the value of TRACKING_LOST."""
    cdef bint has_hung_up = rb_load64(&node.track_again_ns) != 0
    if kind == ORDINARY or not (node.no_push or (node.no_tracking and kind == TRACKING_WATCH)):
        return 0
    return HUNG_UP if has_hung_up or rb_load64(&node.track_again_ns) else 1  # another thread may set or clear it


cdef void wake_waiter(ConnectionSet* cs, int why) noexcept nogil:
    """Wake the thread that waits on this connection set. No other thread may close the set meanwhile."""
    rb_set_flag(&cs.flags, why)
    if rb_load_now(&cs.sleeps):
        rb_wake(cs.waker[1])


cdef void wake_all_waiters() noexcept nogil:
    """The clock was moved: wake all threads that wait on a key tracker, so that they read it again."""
    cdef Engine_* e
    cdef ConnectionSet* cs
    pthread_mutex_lock(&agent_mutex)
    e = agent_engines
    while e != NULL:
        pthread_mutex_lock(&e.mutex)
        cs = e.all
        while cs != NULL:
            if cs.kind:
                wake_waiter(cs, CHECK_AGAIN)
            cs = cs.next
        pthread_mutex_unlock(&e.mutex)
        e = e.next
    pthread_mutex_unlock(&agent_mutex)


cdef bint knows_channel(Connection* conn, uint64_t channel) noexcept nogil:
    cdef int i
    for i in range(conn.channels):
        if conn.channel[i] == channel:
            return True
    return False


cdef bint note_channel(Connection* conn, uint64_t channel) noexcept nogil:
    cdef uint64_t* grown
    if conn.channels == conn.topic_room:
        grown = <uint64_t*>realloc(conn.channel, (4 + 2 * conn.topic_room) * sizeof(uint64_t))
        if grown == NULL:
            return False
        conn.channel = grown
        conn.topic_room = 4 + 2 * conn.topic_room
    conn.channel[conn.channels] = channel
    conn.channels += 1
    return True
