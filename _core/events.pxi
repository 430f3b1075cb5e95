# Key tracker events. The connection set buffers them in arrival order until the loop adapter takes them.
#
# Counterparts: src/redbolt/_redis/pure/connection_set.py, src/redbolt/_redis/pure/node_state.py.

from redbolt._redis.engine import contract

cdef enum:              # kinds of connection sets
    FOR_REQUESTS = 0
    FOR_PUBSUB = 1
    FOR_TRACKING = 2

cdef int KEY_CHANGED = contract.KEY_CHANGED
cdef int TTL_REPORTED = contract.TTL_REPORTED
cdef int TRACKING_LOST = contract.TRACKING_LOST
cdef int CLOSED_IN_HANDSHAKE = contract.CLOSED_IN_HANDSHAKE
cdef int NODE_READY = contract.NODE_READY
cdef int MESSAGE = contract.MESSAGE
cdef size_t MAX_EVENT_BYTES = 4 * contract.MAX_REPLY


cdef void notify(
    ConnectionSet* cs, int event_type, int node, uint64_t key_id, int64_t value, const char* message=NULL
) noexcept nogil:
    """Append an event to the set's buffer. For a MESSAGE, also append ``value`` bytes of ``message``.

    The caller owns the connection set.
    """
    cdef Event event = Event(event_type=event_type, node=node, key_id=key_id, value=value)
    cdef size_t length = <size_t>value if event_type == MESSAGE else 0
    if cs.events.length < MAX_EVENT_BYTES and buffer_reserve(&cs.events, sizeof(event) + length):
        buffer_append(&cs.events, <char*>&event, sizeof(event))
        if message != NULL:
            buffer_append(&cs.events, message, length)
    else:
        cs.overflowed |= bit_of(node)


cdef tuple pop_event(ConnectionSet* cs):
    """Pop the oldest event, or return None.

    After the last event, report TRACKING_LOST for each node whose events overflowed the buffer.
    """
    cdef Event event
    cdef object value
    cdef int node = 0
    if cs.events.length:
        memcpy(&event, cs.events.bytes + cs.delivered_bytes, sizeof(event))
        value = event.value
        if event.event_type == MESSAGE:
            value = (cs.events.bytes + cs.delivered_bytes + sizeof(event))[:event.value]
            cs.delivered_bytes += event.value
        cs.delivered_bytes += sizeof(event)
        if cs.delivered_bytes == cs.events.length:
            buffer_consume(&cs.events, cs.delivered_bytes)
            cs.delivered_bytes = 0
        return event.event_type, event.node, event.key_id, value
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
    cdef bint was_closed_in_handshake = rb_load64(&node.tracking_retry_ns) != 0
    if kind == FOR_REQUESTS or not (node.no_resp3_push or (node.no_tracking and kind == FOR_TRACKING)):
        return 0
    # Read `tracking_retry_ns` a second time, because another thread may set or clear it meanwhile.
    return CLOSED_IN_HANDSHAKE if was_closed_in_handshake or rb_load64(&node.tracking_retry_ns) else 1
