# Key tracker events. The connection set buffers them in arrival order until the loop adapter takes them.

from redbolt._engine import contract

cdef enum:              # kinds of connection sets
    ORDINARY = 0
    PLAIN_WATCH = 1
    TRACKING_WATCH = 2

cdef int KEY_CHANGED = contract.KEY_CHANGED
cdef int TTL_REPORTED = contract.TTL_REPORTED
cdef int TRACKING_LOST = contract.TRACKING_LOST
cdef int HUNG_UP = contract.HUNG_UP
cdef int NODE_READY = contract.NODE_READY
cdef int MESSAGE = contract.MESSAGE
cdef size_t MAX_EVENT_BYTES = 4 * contract.MAX_REPLY


cdef void notify(
    ConnectionSet* cs, int what, int node, uint64_t key_id, int64_t value, const char* message=NULL
) noexcept nogil:
    """Append an event to the set's buffer. For a MESSAGE, also append ``value`` bytes of ``message``.

    The caller owns the connection set.
    """
    cdef Event event = Event(what=what, node=node, key_id=key_id, value=value)
    cdef size_t length = <size_t>value if what == MESSAGE else 0
    if cs.events.length < MAX_EVENT_BYTES and text_reserve(&cs.events, sizeof(event) + length):
        text_add(&cs.events, <char*>&event, sizeof(event))
        text_add(&cs.events, message, length)
    else:
        cs.overflowed |= bit_of(node)


cdef tuple take_event(ConnectionSet* cs):
    """Pop the oldest event, or return None.

    After the last event, report TRACKING_LOST for each node whose events overflowed the buffer.
    """
    cdef Event event
    cdef object value
    cdef int node = 0
    if cs.events.length:
        memcpy(&event, cs.events.bytes + cs.taken, sizeof(event))
        value = event.value
        if event.what == MESSAGE:
            value = (cs.events.bytes + cs.taken + sizeof(event))[:event.value]
            cs.taken += event.value
        cs.taken += sizeof(event)
        if cs.taken == cs.events.length:
            text_drop(&cs.events, cs.taken)
            cs.taken = 0
        return event.what, event.node, event.key_id, value
    if not cs.overflowed:
        return None
    while not cs.overflowed >> node & 1:
        node += 1
    cs.overflowed &= ~bit_of(node)
    return TRACKING_LOST, node, 0, 0


cdef inline int lacks_tracking(NodeState* node, int kind) noexcept nogil:
    """Return the value for a TRACKING_LOST event.

    The value is nonzero if the node does not support or permit this kind of connection.
    """
    cdef bint has_hung_up = rb_load64(&node.tracking_retry_ns) != 0
    if kind == ORDINARY or not (node.no_push or (node.no_tracking and kind == TRACKING_WATCH)):
        return 0
    # Read `tracking_retry_ns` a second time, because another thread may set or clear it meanwhile.
    return HUNG_UP if has_hung_up or rb_load64(&node.tracking_retry_ns) else 1
