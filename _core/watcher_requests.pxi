# The requests of the watcher of the replicas, which the engine's callers must not notice; see
# `redbolt._redis.engine.replica_watcher`.
#
# Counterparts: src/redbolt/_redis/pure/engine.py, src/redbolt/_redis/pure/pool.py.

from cpython.object cimport PyObject
from cpython.ref cimport Py_XDECREF

from redbolt._redis.engine import replica_watcher as _replica_watcher

cdef extern from "Python.h":
    # Declared without an exception value, so that an exception stays set.
    PyObject* call_method "PyObject_CallMethod"(PyObject* target, const char* name, const char* format)

cdef enum:
    CALLER = 0      # the values of `ConnectionSet.last_user`
    BORROWER = 1    # the watcher, after a caller
    WATCHER = 2     # only the watcher has used the set

cdef int64_t BORROWED_TIMEOUT_NS = _replica_watcher.BORROWED_TIMEOUT_NS
cdef int64_t OVERDUE_NS = _replica_watcher.OVERDUE_NS


cdef void start_watcher_during(Request* r) noexcept nogil:
    """Start the watcher from a caller's request, whose yes may have to wait for its first answer."""
    cdef PyObject* result
    if Py_IsInitialized():
        with gil:
            result = call_method(<PyObject*>r.engine.owner, b"start_watcher", NULL)
            if result == NULL:
                r.interrupted = 1  # the exception stays set until the call returns
            Py_XDECREF(result)
    if rb_load(&rb_generation) != r.generation:
        r.forked = 1


cdef inline bint is_query_wanted(const Request* r) noexcept nogil:
    cdef NodeState* node = r.engine.node[0]
    if r.query_blocks and rb_load64(&node.full_since_ns):
        return False
    return rb_load64(&node.watcher) == r.watcher and rb_load(&node.address_version) == r.query_version


cdef inline void note_if_overdue(const Request* r) noexcept nogil:
    """Have the next connection look up the host name, if the server has fallen silent."""
    cdef NodeState* node = r.engine.node[0]
    cdef int64_t overdue_ns = r.started_ns + OVERDUE_NS + (FAR_NS if r.query_blocks else 0)
    if node.discovery == NULL and rb_now_ns() >= overdue_ns:
        node.needs_lookup = True


cdef void run_query(Request* r) noexcept nogil:
    """Like `run_request`, but do not count as a use, and do not take a timeout for an unresponsive node."""
    cdef EngineState* e = r.engine
    cdef ConnectionSet* cs = NULL if e.node[0].unresponsive else check_out_for_watcher(r)
    r.generation = rb_load(&rb_generation)
    r.verdict = UNDECIDED
    if cs == NULL:
        return
    if cs.last_user == BORROWER:
        r.node_timeout_ns = BORROWED_TIMEOUT_NS
    r.query_version = rb_load(&e.node[0].address_version)
    conn_set_catch_up(e, cs)
    cs.running = r
    if is_query_wanted(r):
        start_on_node(r, 0)
        wait_for_votes(r)
    cs.running = NULL
    r.ended_ns = rb_now_ns()
    r.reached_nodes = r.sent
    if r.verdict == WAITING:
        r.verdict = UNDECIDED
    check_in_for_watcher(r)


cdef ConnectionSet* check_out_for_watcher(Request* r) noexcept nogil:
    """Like `check_out`. A request that blocks gets no set of a caller."""
    cdef EngineState* e = r.engine
    cdef ConnectionSet** link = &e.idle
    cdef ConnectionSet* cs
    pthread_mutex_lock(&e.mutex)
    while link[0] != NULL and link[0].last_user != WATCHER:
        link = &link[0].next_idle
    if link[0] == NULL and not r.query_blocks:
        link = &e.idle
    cs = link[0]
    if cs != NULL:
        link[0] = cs.next_idle
        if cs.last_user == CALLER:
            e.idle_ns = max(e.idle_ns, cs.used_ns)
            cs.last_user = BORROWER
    else:
        cs = add_conn_set(e)
        if cs != NULL:
            cs.last_user = WATCHER
    if cs != NULL:
        cs.next_idle = NULL
        request_begin(r, cs)
    pthread_mutex_unlock(&e.mutex)
    return cs


cdef void check_in_for_watcher(Request* r) noexcept nogil:
    """Like `check_in`. If the request was given up, end its connection, whose silence must not count."""
    cdef EngineState* e = r.engine
    cdef ConnectionSet* cs = r.conn_set
    cdef ConnectionSet** link = &e.idle
    cdef Connection* conn = &cs.conn[0]
    cs.used_ns = r.ended_ns
    pthread_mutex_lock(&conn.mutex)
    if conn.pending_count or CLOSED < conn.state < READY:
        drop_watcher_connection(e, conn)
    pthread_mutex_unlock(&conn.mutex)
    lend_sockets(e, cs, 1)

    cdef int64_t due = next_node_service_ns(e, r.ended_ns, MAX_NS)
    pthread_mutex_lock(&e.mutex)
    if conn.state == CLOSED or e.close_count_at_use != e.close_count:
        unlink_conn_set(e, cs)
        conn_set_close(e, cs)
    else:
        if conn.pending_count:  # another thread has just queued a write
            due = r.ended_ns
        while cs.last_user == WATCHER and link[0] != NULL:  # callers take it last
            link = &link[0].next_idle
        cs.next_idle = link[0]
        link[0] = cs
    pthread_mutex_unlock(&e.mutex)
    if due != MAX_NS:
        watchdog_schedule(due)


cdef void drop_watcher_connection(EngineState* e, Connection* conn) noexcept nogil:
    """The caller holds the connection's mutex."""
    if pending_tokens_of(conn):
        conn_close(e, conn, DISCARD_UNUSED)
        return
    # Draining it would start the watchdog, also just before a fork.
    conn.is_failure_ignored = conn.closed_by_application = 1
    conn_fail(e, NULL, conn, DISCARD_UNUSED, True)
