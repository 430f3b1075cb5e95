# Queues an event for each opened and each discarded connection; see `redbolt._redis.engine.connection_log`.
#
# Counterparts: src/redbolt/_redis/pure/connection.py, src/redbolt/_redis/pure/connection_opener.py.

from redbolt._redis.engine import connection_log as _connection_log

cdef extern from * nogil:
    """
    #include <netdb.h>

    /* Write the numeric host:port of a TCP socket's peer, or an empty string if there is none. */
    static void rb_format_peer(int fd, char *text, size_t size) {
        struct sockaddr_storage address;
        struct sockaddr *peer = (struct sockaddr *)&address;
        socklen_t length = sizeof(address);
        char host[64], port[8];
        text[0] = 0;
        if (getpeername(fd, peer, &length) != 0 || peer->sa_family == AF_UNIX) return;
        if (getnameinfo(peer, length, host, sizeof(host), port, sizeof(port), NI_NUMERICHOST | NI_NUMERICSERV)) return;
        snprintf(text, size, peer->sa_family == AF_INET6 ? "[%s]:%s" : "%s:%s", host, port);
    }
    """
    void rb_format_peer(int fd, char* text, size_t size)

cdef enum:
    MAX_CONNECTION_EVENTS = 512  # per engine; further events are dropped until these are collected

cdef struct ConnectionEvent:
    NodeState* node
    int64_t time_ns
    bint is_discard
    char[PEER_SIZE] peer
    char[CAUSE_SIZE] reason

cdef bytes _unused = _connection_log.UNUSED.encode()
cdef const char* DISCARD_UNUSED = _unused
cdef bytes _wrong_server = _connection_log.WRONG_SERVER.encode()
cdef const char* DISCARD_WRONG_SERVER = _wrong_server
cdef bytes _stale_spare = _connection_log.STALE_SPARE.encode()
cdef const char* DISCARD_STALE_SPARE = _stale_spare

cdef pthread_mutex_t connection_log_mutex  # protects each engine's `connection_events`


cdef void note_opened(NodeState* node, Connection* conn) noexcept nogil:
    rb_format_peer(conn.fd, conn.peer, PEER_SIZE)
    queue_connection_event(node, conn, NULL)


cdef void queue_connection_event(NodeState* node, const Connection* conn, const char* reason) noexcept nogil:
    """Queue that the connection was discarded for ``reason``, or opened if that is NULL.

    The caller may hold any mutex.
    """
    cdef EngineState* e = node.engine
    cdef ConnectionEvent event
    if e == NULL:
        return
    memset(&event, 0, sizeof(event))
    event.node = node
    event.time_ns = rb_now_ns()
    memcpy(event.peer, conn.peer, PEER_SIZE)
    if reason != NULL:
        event.is_discard = True
        copy_cause(event.reason, reason, strlen(reason))

    pthread_mutex_lock(&connection_log_mutex)
    if e.connection_events.length < MAX_CONNECTION_EVENTS * sizeof(event):
        buffer_append(&e.connection_events, <char*>&event, sizeof(event))
    pthread_mutex_unlock(&connection_log_mutex)
    rb_store(&e.has_errors, 1)


cdef int pass_on_connection_events(EngineState* e, tuple nodes) except -1:
    """Move the engine's events to `redbolt._redis.engine.connection_log`. The caller holds no mutex."""
    cdef Buffer events
    cdef ConnectionEvent* event
    cdef size_t at
    cdef int i, generation = rb_generation
    pthread_mutex_lock(&connection_log_mutex)
    events = e.connection_events
    memset(&e.connection_events, 0, sizeof(Buffer))
    pthread_mutex_unlock(&connection_log_mutex)

    try:
        for at in range(events.length // sizeof(ConnectionEvent)):
            event = <ConnectionEvent*>events.bytes + at
            reason = (<bytes>event.reason).decode("utf-8", "replace") if event.is_discard else None
            peer = (<bytes>event.peer).decode("utf-8", "replace")
            for i in range(e.nodes):
                if e.node[i] == event.node and generation == rb_generation:  # a signal handler may fork
                    _connection_log.note(nodes[i], peer, reason, rb_now_ns() - event.time_ns)
    finally:
        buffer_free(&events)
    return 0


rb_mutex_init(&connection_log_mutex)
