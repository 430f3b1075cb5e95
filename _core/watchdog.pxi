# The watchdog: a background C thread, one per process, that never needs the GIL. It
# reads the replies that requests did not wait for, detects unresponsive nodes, reconnects to them, renews
# leases, and drains retired connections. The thread sleeps while idle, exits after one idle second, and is
# restarted on demand.

cdef pthread_mutex_t watchdog_mutex    # protects the engine list and the retired connections
cdef pthread_mutex_t renewal_mutex  # protects the renewed leases; data.pxd gives the lock order
# Protects starting, stopping and waking the watchdog. No other mutex is locked while this mutex is held.
cdef pthread_mutex_t start_mutex
cdef Engine_* watchdog_engines = NULL
cdef RetiredConnection* watchdog_retired = NULL  # the retired connections that the watchdog is draining
cdef pthread_t watchdog_thread
cdef int watchdog_runs = 0
cdef int watchdog_stops = 0
cdef int watchdog_id = 0               # OS thread id of the watchdog
cdef int watchdog_asked = 0            # `watchdog_due` was called since the watchdog's last exit check
# Set if the watchdog was woken, and so must run again before exiting. Protected by start_mutex.
cdef int watchdog_woken = 0
cdef int watchdog_hurries = 0          # if set, the watchdog exits as soon as it is idle
cdef int watchdog_stays = 0            # the watchdog was asked to exit but still has work
cdef int64_t watchdog_idle_deadline_ns = 0     # when the watchdog exits if no new work arrives
# When the watchdog must exit at the latest, once `watchdog_stops` is set.
cdef int64_t watchdog_exit_deadline_ns        
cdef int[2] watchdog_pipe
cdef int64_t watchdog_wakes_ns = MAX_NS # time of the next scheduled wake-up
# Descriptor of the wake-up timer, which keeps counting during a system suspend.
cdef int watchdog_timer = -1

cdef int64_t LONGEST_SLEEP_NS = 3_600_000_000_000
cdef int64_t SURPLUS_TIMEOUT_NS = 60_000_000_000       # idle timeout of surplus connection sets
cdef int64_t RENEWAL_IDLE_NS = 30_000_000_000   # idle timeout of renewal connections
# How long the idle watchdog waits before it exits, once surplus connections are closed.
cdef int64_t WATCHDOG_IDLE_TIMEOUT_NS = 1_000_000_000
cdef int64_t FORK_TIMEOUT_NS = 100_000_000          # maximum time that a fork waits for the watchdog to exit
# Replace a connection once it has been silent for this long and its timeout has also passed.
cdef int64_t SILENCE_TIMEOUT_NS = 1_000_000_000
cdef int64_t CARES_NS = 5_000_000_000       # stop reconnecting to an engine's nodes after this much idle time
# How long a closed engine may still connect to send its pending undo commands.
cdef int64_t AFTERMATH_NS = 1_000_000_000
# The watchdog's maximum sleep time. poll() alone does not count the time that the system spends suspended.
cdef int64_t NAP_NS = 1_000_000_000
cdef int64_t EXIT_TIMEOUT_NS = 100_000_000      # maximum wait at process exit for the last deletes to be sent


cdef int watchdog_due(int64_t due) noexcept nogil:
    """Schedule the watchdog to run no later than ``due``.

    This is cheap if the watchdog is already due by then. Return 0, or an errno if its thread cannot be
    started.
    """
    rb_store(&watchdog_asked, 1)
    return 0 if due >= rb_load64(&watchdog_wakes_ns) else watchdog_wake()


cdef int watchdog_wake() noexcept nogil:
    """Wake the watchdog now. Return 0 or an errno, like `watchdog_due`."""
    cdef int error = 0
    pthread_mutex_lock(&start_mutex)
    if watchdog_runs:
        wake()
    elif not watchdog_stops:
        error = watchdog_start()
    pthread_mutex_unlock(&start_mutex)
    return error


cdef void wake() noexcept nogil:
    """Write to the watchdog's wake-up pipe.

    If the application closed the pipe, that already woke the watchdog. The caller holds start_mutex.
    """
    global watchdog_woken
    watchdog_woken = 1
    if rb_is_ours(watchdog_pipe[1]) and write(watchdog_pipe[1], b"!", 1) < 0:
        return  # the pipe is full, so the watchdog wakes anyway


cdef int watchdog_start() noexcept nogil:
    """Start the watchdog thread, and return 0 or an errno. The caller holds start_mutex."""
    cdef int error
    global watchdog_asked, watchdog_hurries
    if rb_pipe(watchdog_pipe) != 0:
        return errno
    watchdog_asked = 1
    watchdog_hurries = 0
    error = rb_thread(&watchdog_thread, watchdog_body, NULL, 0)
    if error:
        rb_close_waker(watchdog_pipe)
    else:
        rb_store(&watchdog_runs, 1)
    return error


cdef void check_pipe() noexcept nogil:
    """Reopen the wake-up pipe if the application closed either end."""
    global watchdog_woken
    pthread_mutex_lock(&start_mutex)
    watchdog_woken = 0
    if not rb_is_ours(watchdog_pipe[0]) or not rb_is_ours(watchdog_pipe[1]):
        rb_close_waker(watchdog_pipe)
        rb_pipe(watchdog_pipe)
    pthread_mutex_unlock(&start_mutex)


cdef bint set_timer(int64_t due) noexcept nogil:
    """Arm the wake-up timer, or return False if no timer is available.

    The timer is opened on first use, and reopened if the application closed it.
    """
    global watchdog_timer
    if not rb_is_ours(watchdog_timer):
        close_timer()
        watchdog_timer = rb_timer()
    return rb_set_timer(watchdog_timer, due)


cdef void close_timer() noexcept nogil:
    global watchdog_timer
    rb_close(watchdog_timer)
    watchdog_timer = -1


cdef bint may_end(bint asked, bint has_surplus, int64_t* due) noexcept nogil:
    """Return whether the watchdog has been idle long enough to exit.

    Called when its only remaining work is to close unused connections.
    """
    cdef int64_t now = rb_now_ns()
    global watchdog_idle_deadline_ns
    # The second test detects a clock that was set back.
    if asked or watchdog_idle_deadline_ns > now + WATCHDOG_IDLE_TIMEOUT_NS:
        watchdog_idle_deadline_ns = now + WATCHDOG_IDLE_TIMEOUT_NS
    if rb_load(&watchdog_hurries):
        return True
    if now < watchdog_idle_deadline_ns:
        due[0] = min(due[0], watchdog_idle_deadline_ns)
        return False
    return not has_surplus


cdef bint watchdog_ends() noexcept nogil:
    """Mark the watchdog as stopped and return True.

    Return False instead if it was woken during this iteration or is being joined.
    """
    cdef bint ends
    pthread_mutex_lock(&start_mutex)
    ends = not watchdog_woken and not watchdog_stops
    if ends:
        rb_close_waker(watchdog_pipe)
        close_timer()
        pthread_detach(pthread_self())
        rb_store(&watchdog_runs, 0)
    pthread_mutex_unlock(&start_mutex)
    return ends


cdef void hurry_watchdog() noexcept nogil:
    """Make the watchdog exit as soon as it is idle."""
    pthread_mutex_lock(&start_mutex)
    if watchdog_runs:
        rb_store(&watchdog_hurries, 1)
        wake()
    pthread_mutex_unlock(&start_mutex)


cdef void end_before_fork() noexcept nogil:
    """Stop the watchdog if it is idle, because Python warns when a multithreaded process forks."""
    cdef int64_t until_ns = rb_now_ns() + FORK_TIMEOUT_NS
    rb_store(&watchdog_stays, 0)
    hurry_watchdog()
    while rb_load(&watchdog_runs) and not rb_load(&watchdog_stays) and rb_now_ns() < until_ns:
        usleep(20)
    while not rb_load(&watchdog_runs) and rb_is_thread(watchdog_id) and rb_now_ns() < until_ns:
        usleep(20)


cdef void* watchdog_body(void* nothing) noexcept nogil:
    cdef Text fds  # the pollfd array
    cdef int64_t due, idle_due, now
    cdef char[64] drain
    cdef Engine_* e
    cdef bint ends, asked, has_surplus
    global watchdog_id, watchdog_idle_deadline_ns
    memset(&fds, 0, sizeof(fds))
    watchdog_id = rb_thread_id()
    rb_name_thread(b"redbolt-agent")
    while True:
        # Reset the wake-up time first, so that any `watchdog_due` call from now on wakes the watchdog.
        rb_store64(&watchdog_wakes_ns, MAX_NS)
        check_pipe()
        asked = rb_load(&watchdog_asked)
        rb_store(&watchdog_asked, 0)
        due = idle_due = MAX_NS
        pthread_mutex_lock(&watchdog_mutex)
        if rb_load(&watchdog_stops):
            now = rb_now_ns()
            if now >= watchdog_exit_deadline_ns or not has_more_to_send():
                close_timer()
                pthread_mutex_unlock(&watchdog_mutex)
                break
            due = now + MS
        take_retired()
        fds.length = 0
        watch(&fds, watchdog_pipe[0], POLLIN)
        e = watchdog_engines
        while e != NULL:
            service_idle_sets(e, &fds, &due, &idle_due)
            e = e.next
        has_surplus = idle_due != MAX_NS
        e = watchdog_engines
        # Renew after servicing the idle sets, because a lease's writes must follow its earlier unanswered
        # writes.
        while e != NULL:
            renew_leases(e, &fds, &due, &idle_due)
            e = e.next
        see_off_retired(&fds, &due)
        ends = False
        if due != MAX_NS:
            watchdog_idle_deadline_ns = rb_now_ns() + WATCHDOG_IDLE_TIMEOUT_NS
            rb_store(&watchdog_stays, 1)
        elif may_end(asked, has_surplus, &due):
            tidy()
            ends = watchdog_ends()
        pthread_mutex_unlock(&watchdog_mutex)
        if ends:
            break
        if asked:  # run again soon, so that upcoming requests can queue work without waking the watchdog
            due = min(due, rb_now_ns() + HELD_NS)
        now = rb_now_ns()
        due = min(due, idle_due, now + NAP_NS)
        rb_store64(&watchdog_wakes_ns, due)
        if due > now and set_timer(due):
            watch(&fds, watchdog_timer, POLLIN)
        poll(<pollfd*>fds.bytes, fds.length // sizeof(pollfd), <int>((due - now + MS - 1) // MS) if due > now else 0)
        while rb_is_ours(watchdog_pipe[0]) and read(watchdog_pipe[0], drain, sizeof(drain)) > 0:
            pass
    text_free(&fds)
    return NULL


cdef bint has_more_to_send() noexcept nogil:
    """Return whether a delete remains to be sent to a node that may reply. The caller holds watchdog_mutex.
    """
    cdef Engine_* e = watchdog_engines
    cdef RetiredConnection* one
    cdef ConnectionSet* cs
    cdef bint pays, found = False
    cdef int i
    take_retired()
    one = watchdog_retired
    while one != NULL:
        if (one.out.length or (one.pending_undos and one.retry_ns)) and not one.node.unresponsive:
            return True
        one = one.next
    while e != NULL and not found:
        pthread_mutex_lock(&e.mutex)
        pays = e.used_at == e.closings or has_pending_undos(e)
        for i in range(e.nodes):
            found = found or (pays and e.node[i].pending_undos and not e.node[i].unreachable)
            cs = e.idle
            while cs != NULL:
                found = found or owes(e.node[i], &cs.conn[i])
                cs = cs.next_idle
        pthread_mutex_unlock(&e.mutex)
        e = e.next
    return found


cdef bint owes(NodeState* node, Connection* conn) noexcept nogil:
    """Return whether the connection has commands left to send.

    For an unresponsive node, return whether it has unanswered writes that must be undone.
    """
    cdef bint found
    pthread_mutex_lock(&conn.mutex)
    found = late_tags(conn) != 0 if node.unresponsive else conn.out.length != 0
    pthread_mutex_unlock(&conn.mutex)
    return found


cdef inline void watch(Text* fds, int fd, short events) noexcept nogil:
    """Add a descriptor to the watchdog's next poll().

    If out of memory, it is only checked after poll() returns.
    """
    cdef pollfd one = pollfd(fd=fd, events=events, revents=0)
    text_add(fds, <char*>&one, sizeof(one))


cdef void service_idle_sets(Engine_* e, Text* fds, int64_t* due, int64_t* idle_due) noexcept nogil:
    """Service an engine's idle connection sets. No other thread can check one out during this call."""
    cdef ConnectionSet* cs
    cdef bint first = True
    cdef bint others
    cdef int i
    cdef int64_t now = rb_now_ns()
    for i in range(e.nodes):
        node_retry_undos(e.node[i], now, due)
    pthread_mutex_lock(&e.mutex)
    others = e.loops or rb_load(&e.lease_count) or (now - e.closed_ns < AFTERMATH_NS and has_pending_undos(e))
    if e.idle == NULL and (others or e.used_at == e.closings):
        have_an_idle_set(e, now)
    elif not others and e.used_at != e.closings:
        close_idle_sets(e)  # these sets were opened after the engine was closed, and are no longer needed
    cs = e.idle
    while cs != NULL:
        service_set(e, cs, first, fds, now, due)
        lend_sockets(e, cs, <uint64_t>-1)
        first = False
        cs = cs.next_idle
    serve_waiters(e, now, due)
    if now - e.refused_ns >= SURPLUS_TIMEOUT_NS:
        rb_store64(&e.refused_ns, 0)
    close_surplus(e, now, SPARE_TIMEOUT_NS if e.refused_ns else SURPLUS_TIMEOUT_NS, idle_due)
    pthread_mutex_unlock(&e.mutex)


cdef bint has_pending_undos(Engine_* e) noexcept nogil:
    """Return whether any node that had unsent undo commands when the engine was closed still has unsent ones.
    """
    cdef int i
    for i in range(e.nodes):
        if e.undos_at_close >> i & 1 and e.node[i].pending_undos:
            return True
    return False


cdef void have_an_idle_set(Engine_* e, int64_t now) noexcept nogil:
    """Create an idle connection set if a node needs a health check or has pending undo commands.

    Do so only if all existing sets belong to key trackers, event loops or renewals. The caller holds the
    engine's mutex.
    """
    cdef ConnectionSet* cs = e.all
    cdef int i
    while cs != NULL:
        if not cs.of_loop and cs != e.renewal_set:  # a request is using this set, and will return it
            return
        cs = cs.next
    for i in range(e.nodes):
        if e.node[i].pending_undos or (e.node[i].unresponsive and is_cared_for(e, now)):
            cs = conn_set_new(e, ORDINARY)
            if cs != NULL:
                cs.used_ns = now
                cs.next = e.all
                e.all = e.idle = cs
            return


cdef inline bint is_cared_for(Engine_* e, int64_t now) noexcept nogil:
    """Return whether the engine still needs to know when an unresponsive node replies again."""
    return e.loops or rb_load(&e.lease_count) or now - e.used_ns < CARES_NS


cdef void service_set(Engine_* e, ConnectionSet* cs, bint first, Text* fds, int64_t now, int64_t* due) noexcept nogil:
    cdef Connection* conn
    cdef int i
    for i in range(e.nodes):
        conn = &cs.conn[i]
        pthread_mutex_lock(&conn.mutex)
        service_connection(e, conn, first, now, due)
        cs.late |= late_tags(conn)
        if (conn.slots or conn.out.length or conn.state < READY) and conn_interest(conn):
            if (
                e.node[i].unresponsive or conn.state < READY or (conn.out.length and not conn.held_ns)
                or e.node[i].late_undo != NULL or may_fall_back(conn)
            ):  # fmt: skip
                watch(fds, conn.fd, conn_interest(conn))
        pthread_mutex_unlock(&conn.mutex)


cdef void service_connection(Engine_* e, Connection* conn, bint first, int64_t now, int64_t* due) noexcept nogil:
    cdef NodeState* node = e.node[conn.node]
    cdef char[CAUSE] cause
    cdef int64_t replace_ns
    cdef long long silent_ms
    conn_check_descriptor(e, NULL, conn)
    if conn.state == READY or conn.state == HANDSHAKE:
        if conn.held_ns > now and not rb_load(&watchdog_stops):
            due[0] = min(due[0], conn.held_ns)
        else:
            conn_flush(conn)
        if conn.slots:
            conn_read(e, NULL, conn)
    elif conn.state != CLOSED:
        conn_advance(e, NULL, conn, stirring(conn))
    if conn.state == READY and (node.unresponsive or (first and node.pending_undos)):
        # Probe all connections now; otherwise each dead connection would cost a separate timeout.
        if is_doubtful(node, conn) or not node.no_ping:
            conn_check_health(e, NULL, conn, now, SILENCE_TIMEOUT_NS)
    if conn.step_deadline_ns:
        conn_check_step_timeout(e, NULL, conn)
        due[0] = min(due[0], conn.step_deadline_ns or now)
    if CLOSED < conn.state < READY:
        replace_ns = conn.opened_ns + max(conn.node_timeout_ns, SILENCE_TIMEOUT_NS)
        if now >= replace_ns:
            silent_ms = (now - conn.opened_ns) // MS
            snprintf(cause, sizeof(cause), b"no connection within %lld ms", silent_ms)
            conn_fail(e, NULL, conn, cause, conn.state < HANDSHAKE)
        else:
            due[0] = min(due[0], replace_ns)
            if conn.state < HANDSHAKE and conn.fd < 0:
                due[0] = min(due[0], now + MS)
    if conn.state == READY and first and node.pending_undos:
        conn_read(e, NULL, conn)  # the server may have closed the connection since the last read
        if conn.state == READY:
            send_pending_undos(node, conn, now, now + SILENCE_TIMEOUT_NS)
    if conn.state == READY and first and node.unresponsive and not conn.slots and is_cared_for(e, now):
        ask_whether_there(e, conn, now)
    if conn.state == READY and conn.slots:
        check_reply_timeout(e, NULL, conn, now, due)
    if conn.state == CLOSED and first:
        pthread_mutex_lock(&node.mutex)
        node_expire_undos(node, now)
        pthread_mutex_unlock(&node.mutex)
        if node.pending_undos or (node.unresponsive and is_cared_for(e, now)):
            if not is_backing_off(node, now):
                conn_open(e, NULL, conn, SILENCE_TIMEOUT_NS)
                due[0] = min(due[0], now + MS)
            else:
                due[0] = min(due[0], next_connect(node))


cdef void check_reply_timeout(Engine_* e, ConnectionSet* cs, Connection* conn, int64_t now, int64_t* due) noexcept nogil:
    """If the oldest reply is overdue, mark the node as unresponsive and replace the connection.

    An event loop's connection gets extra time, because its later requests may still be answered. The
    exception is a primary that may have failed over: closing the connection triggers the lookup of its new
    address.

    ``cs`` is an event loop's connection set, or NULL in the watchdog. The caller holds the connection's
    mutex.
    """
    cdef NodeState* node = e.node[conn.node]
    cdef PendingReply* oldest = slot_at(conn, 0)
    cdef int64_t replace_ns, timeout_ns = oldest.due_ns - oldest.sent_ns
    cdef char[CAUSE] cause
    if now < oldest.due_ns:
        due[0] = min(due[0], oldest.due_ns)
        return
    snprintf(cause, sizeof(cause), b"no answer within %lld ms", <long long>(timeout_ns // MS))
    if not conn.silent:
        node_is_unresponsive(node, cause)
    if not conn.silent and cs != NULL:
        if cs.kind:
            notify(cs, TRACKING_LOST, conn.node, 0, 0)
        conn.silent = 1
        watchdog_due(now)
    if cs != NULL and not cs.kind and node.discovery == NULL:
        timeout_ns += min(timeout_ns, 2 * SILENCE_TIMEOUT_NS)
    replace_ns = oldest.sent_ns + max(SILENCE_TIMEOUT_NS, timeout_ns)
    if now >= replace_ns:
        # Force a health check of the node's other connections. They may have been dropped too, and this
        # connection's undo commands must not be sent on a dead connection.
        rb_add(&node.faults, 1)
        conn_fail(e, cs, conn, cause, False)
    else:
        due[0] = min(due[0], replace_ns)


cdef void ask_whether_there(Engine_* e, Connection* conn, int64_t now) noexcept nogil:
    """Ping a node that became unresponsive on another connection, such as a key tracker's.

    This connection has no pending reply, so only a PING can show that the node has recovered. The caller
    holds the connection's mutex.
    """
    cdef PendingReply reply_slot
    if e.node[conn.node].no_ping:
        conn_fail(e, NULL, conn, b"silent on another connection", False)
        return
    memset(&reply_slot, 0, sizeof(reply_slot))
    reply_slot.sent_ns = now
    reply_slot.due_ns = now + SILENCE_TIMEOUT_NS
    reply_slot.command = HANDSHAKE_PING
    conn_put(conn, PING, strlen(PING), &reply_slot)


cdef void send_pending_undos(NodeState* node, Connection* conn, int64_t sent_ns, int64_t due_ns) noexcept nogil:
    """Send the node's pending undo commands on a ready connection, with ``sent_ns`` as their send time."""
    cdef int i, left = 0
    pthread_mutex_lock(&node.mutex)
    node_expire_undos(node, rb_now_ns())
    for i in range(node.pending_undos):
        if conn_put_undo(conn, node.pending_undo[i], due_ns):
            slot_at(conn, conn.slots - 1).sent_ns = sent_ns
            packed_free(node.pending_undo[i])
        else:
            node.pending_undo[left] = node.pending_undo[i]
            left += 1
    node.pending_undos = left
    pthread_mutex_unlock(&node.mutex)


cdef void tidy() noexcept nogil:
    """Close idle connections before the watchdog exits. The caller holds watchdog_mutex."""
    cdef Engine_* e = watchdog_engines
    cdef int64_t now = rb_now_ns()
    cdef int64_t due
    while e != NULL:
        pthread_mutex_lock(&renewal_mutex)
        if e.renewal_set != NULL and not e.lease_count:
            close_renewal_set(e)
        pthread_mutex_unlock(&renewal_mutex)
        pthread_mutex_lock(&e.mutex)
        close_surplus(e, now, WATCHDOG_IDLE_TIMEOUT_NS, &due)
        pthread_mutex_unlock(&e.mutex)
        e = e.next


cdef void close_surplus(Engine_* e, int64_t now, int64_t idle_ns, int64_t* due) noexcept nogil:
    """Close connection sets that have been idle for ``idle_ns``, always keeping the first.

    The caller holds the engine's mutex.
    """
    cdef ConnectionSet** link = &e.idle if e.idle == NULL else &e.idle.next_idle
    cdef ConnectionSet* cs
    cdef int i
    for i in range(e.nodes):
        close_spares(e.node[i], True, SPARE_TIMEOUT_NS, due)
    while link[0] != NULL:
        cs = link[0]
        if now - cs.used_ns < idle_ns:
            due[0] = min(due[0], cs.used_ns + idle_ns)
            link = &cs.next_idle
            continue
        link[0] = cs.next_idle
        forget_conn_set(e, cs)
        conn_set_close(e, cs)


cdef void forget_conn_set(Engine_* e, ConnectionSet* cs) noexcept nogil:
    """Remove ``cs`` from the engine's list of connection sets. The caller holds the engine's mutex."""
    cdef ConnectionSet** link = &e.all
    while link[0] != cs:
        link = &link[0].next
    link[0] = cs.next
    e.idle_ns = max(e.idle_ns, cs.used_ns)


cdef void take_retired() noexcept nogil:
    """Move the newly retired connections to the watchdog's own list."""
    cdef RetiredConnection* one
    global retired_new, watchdog_retired
    pthread_mutex_lock(&retired_mutex)
    while retired_new != NULL:
        one = retired_new
        retired_new = one.next
        one.next = watchdog_retired
        watchdog_retired = one
    pthread_mutex_unlock(&retired_mutex)


cdef void see_off_retired(Text* fds, int64_t* due) noexcept nogil:
    """Drain the retired connections: flush the output, half-close, and read until EOF.

    Their undo commands can then be sent on other connections.
    """
    cdef RetiredConnection** link = &watchdog_retired
    cdef RetiredConnection* one
    cdef int64_t now = rb_now_ns()
    cdef int alive = 0
    while link[0] != NULL:
        one = link[0]
        if alive >= MAX_RETIRED or now >= one.until_ns:
            if one.pending_undos:
                rb_reset_on_close(one.fd)  # otherwise the kernel could deliver the commands much later
        elif not retired_ended(one):
            alive += 1
            if 0 < one.retry_ns <= now:
                resend_undos(one)
                due[0] = min(due[0], now)
            due[0] = min(due[0], one.until_ns, one.retry_ns or MAX_NS)
            watch(fds, one.fd, POLLIN | POLLOUT if one.out.length else POLLIN)
            link = &one.next
            continue
        link[0] = one.next
        if one.pending_undos:
            due[0] = min(due[0], now)
        free_retired(one)


cdef void resend_undos(RetiredConnection* one) noexcept nogil:
    """Queue a retired connection's undo commands, so that other connections send them.

    The second call for a connection skips the commands that only repeat an unanswered delete.
    """
    cdef int i
    pthread_mutex_lock(&one.node.mutex)
    for i in range(one.pending_undos):
        if one.retry_ns or one.pending_undo[i].undoes_write:
            node_add_undo(one.node, packed_keep(one.pending_undo[i]))
    one.retry_ns = 0
    pthread_mutex_unlock(&one.node.mutex)


cdef void free_retired(RetiredConnection* one) noexcept nogil:
    """Close and free a retired connection, and leave its undo commands to other connections."""
    cdef int i
    resend_undos(one)
    for i in range(one.pending_undos):
        packed_free(one.pending_undo[i])
    rb_close(one.fd)
    node_free(one.node)
    free(one.pending_undo)
    free_late_replies(one.late_replies)
    text_free(&one.out)
    free(one)


cdef bint retired_ended(RetiredConnection* one) noexcept nogil:
    cdef char[CHUNK] chunk
    cdef ssize_t size
    cdef int chunks = 0
    if not rb_is_ours(one.fd):
        return True
    while one.out.length:
        size = send(one.fd, one.out.bytes, one.out.length, MSG_NOSIGNAL | MSG_DONTWAIT)
        if size < 0:
            if errno == EINTR:
                continue
            if errno == EAGAIN:
                break
            return True
        text_drop(&one.out, size)
    if one.out.length == 0 and not one.shut:
        shutdown(one.fd, SHUT_WR)
        one.shut = 1
    while chunks < MAX_CHUNKS_READ:
        chunks += 1
        size = recv(one.fd, chunk, sizeof(chunk), MSG_DONTWAIT)
        if size == 0:
            return True
        if size < 0:
            if errno == EINTR:
                continue
            return errno != EAGAIN
        if one.late_replies != NULL:
            take_late_bytes(one.late_replies, chunk, size)
    return False


cdef void in_child() noexcept nogil:
    """Reset the watchdog, the engine list and the mutexes in a forked child.

    Inherited data is left untouched.
    """
    global watchdog_runs, watchdog_engines, watchdog_retired, watchdog_timer, watchdog_id, retired_new
    rb_mutex_init(&watchdog_mutex)
    rb_mutex_init(&renewal_mutex)
    rb_mutex_init(&start_mutex)
    rb_mutex_init(&retired_mutex)
    rb_mutex_init(&runs_mutex)
    watchdog_runs = watchdog_id = 0
    watchdog_timer = -1
    watchdog_engines = NULL
    watchdog_retired = retired_new = NULL
    rb_store64(&watchdog_wakes_ns, MAX_NS)


def stop_watchdog():
    """Stop and join the watchdog at interpreter exit, after it sends the pending undo commands.

    It is never restarted.
    """
    cdef int runs
    global watchdog_exit_deadline_ns
    with nogil:
        pthread_mutex_lock(&start_mutex)
        watchdog_exit_deadline_ns = rb_now_ns() + EXIT_TIMEOUT_NS
        rb_store(&watchdog_stops, 1)
        runs = watchdog_runs
        if runs:
            wake()
        pthread_mutex_unlock(&start_mutex)
        if runs:
            pthread_join(watchdog_thread, NULL)
            rb_store(&watchdog_runs, 0)


def before_fork():
    """Stop the watchdog if it is idle."""
    with nogil:
        end_before_fork()


def set_clock_offset_ns(int64_t offset_ns):
    """Move the clock, for tests; see `redbolt._base.clock.set_offset_ns`."""
    rb_set_clock_offset_ns(offset_ns)
    with nogil:
        wake_loss_waiters()
        if rb_load(&watchdog_runs):
            watchdog_wake()


rb_mutex_init(&watchdog_mutex)
rb_mutex_init(&renewal_mutex)
rb_mutex_init(&start_mutex)
rb_mutex_init(&retired_mutex)
rb_mutex_init(&runs_mutex)
rb_watch_forks(in_child)
