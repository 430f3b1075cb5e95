# What an engine knows of a node's replicas; the rules are in `_redis.protocol.replicas`. Callers hold the
# mutex of the node.
#
# Counterparts: src/redbolt/_redis/pure/replica_state.py.

from redbolt._base import clock as _clock
from redbolt._redis.protocol import replicas as _replica_rules

cdef int64_t COUNT_INTERVAL_NS = _replica_rules.COUNT_INTERVAL_NS
cdef int64_t LATE_WATCHER_NS = _replica_rules.LATE_WATCHER_NS
cdef int64_t RETEST_NS = _replica_rules.RETEST_NS
cdef int64_t STALL_NS = _replica_rules.STALL_NS
cdef int64_t VOUCH_NS = _replica_rules.VOUCH_NS
cdef int64_t FAR_NS = _replica_rules.FAR_NS
cdef int64_t SLOW_NS = _replica_rules.SLOW_NS
cdef int MIN_SLOW_CONFIRMATIONS = _replica_rules.MIN_SLOW_CONFIRMATIONS
cdef int COUNT_UNKNOWN = _replica_rules.UNKNOWN
cdef int64_t CANNOT_LOWER = _clock.NEVER
cdef bytes _dropped = _replica_rules.DROPPED.encode()
cdef const char* DROPPED = _dropped
cdef bytes _slow = _replica_rules.SLOW.encode()
cdef const char* SLOW = _slow


cdef inline int64_t vouched_ns(const NodeState* node) noexcept nogil:
    return MAX_NS if node.vouched_ns == NULL else rb_load64(node.vouched_ns)


cdef void keep_warning(NodeState* node, const char* warning) noexcept nogil:
    copy_cause(node.error, warning, strlen(warning))
    rb_store(&node.engine.has_errors, 1)


# ---- counts ----

cdef void note_own_count(
    NodeState* node, int version, int64_t asked_ns, int number, int synced, int prompt
) noexcept nogil:
    """Record the count that came with a write, and ask for a watcher if the node needs one."""
    cdef bint is_raised = prompt > node.replicas and number != COUNT_UNKNOWN and asked_ns >= node.dropped_ns
    if version != node.replicas_version or is_raised:
        note_count(node, version, asked_ns, synced, prompt, CANNOT_LOWER)
        node.is_guess = number < 0
    elif prompt >= node.replicas:
        forget_old_miss(node)

    node.next_count_ns = rb_now_ns() + (RETEST_NS if number == COUNT_UNKNOWN else COUNT_INTERVAL_NS)
    cdef bint is_lone = not number and not node.replicas and node.vouched_ns == NULL
    if not is_lone and not node.watcher:
        rb_store(&node.needs_watcher, 1)


cdef void note_count(
    NodeState* node, int version, int64_t asked_ns, int synced, int prompt, int64_t left_ns
) noexcept nogil:
    """Record how many replicas are synced, and how many of them keep up.

    No replica has left since ``left_ns``. Only the watcher knows that time, and so can lower the count.
    """
    cdef int64_t now = rb_now_ns()
    if version != node.replicas_version or node.is_guess:
        settle_count(node, synced, prompt)
        node.replicas_version = version
    elif asked_ns < node.dropped_ns:  # it may include the silent replica
        pass
    elif prompt >= node.replicas:
        node.replicas = prompt
        forget_old_miss(node)
    elif left_ns != CANNOT_LOWER:  # a replica that is listed but does not keep up has had its two seconds
        note_miss(node, prompt, max(now - STALL_NS, left_ns, node.confirmed_ns))


cdef void forget_old_miss(NodeState* node) noexcept nogil:
    """End the stall after a full count, unless a WAIT has just missed a replica."""
    if rb_now_ns() > node.missed_ns + COUNT_INTERVAL_NS:
        node.missing_since_ns = 0


cdef void settle_count(NodeState* node, int synced, int prompt) noexcept nogil:
    """Set the first count of an address."""
    cdef int count = prompt if vouched_ns(node) >= rb_now_ns() - VOUCH_NS else synced
    if vouched_ns(node) < 0:  # a failover is under way; its replica may have left already
        count += 1
    node.replicas = count
    node.is_guess = False
    node.missing_since_ns = 0


cdef bint note_miss(NodeState* node, int confirmed, int64_t since_ns) noexcept nogil:
    """Record that too few replicas answer. If the stall is over, lower the count and return True."""
    cdef int64_t now = rb_now_ns()
    if now > node.missed_ns + RETEST_NS:
        node.missing_since_ns = 0
    node.missed_ns = now
    since_ns = min(node.missing_since_ns or now, since_ns)
    node.missing_since_ns = since_ns
    if node.has_fixed_replicas or now < since_ns + STALL_NS or vouched_ns(node) < since_ns + VOUCH_NS:
        return False

    if not node.is_guess:
        keep_warning(node, DROPPED)
    node.replicas = confirmed
    node.next_count_ns = max(node.next_count_ns, now + COUNT_INTERVAL_NS)
    node.is_guess = False
    node.dropped_ns = now
    node.missing_since_ns = node.slow_score = 0
    return True


# ---- the replies to WAIT ----

cdef bint gives_up(NodeState* node, int confirmed) noexcept nogil:
    """Record that a WAIT has reported too few replicas. Return whether they are enough from now on."""
    if node.is_guess and (node.full_since_ns or not (node.watcher or node.needs_watcher)):
        settle_count(node, confirmed, confirmed)
        return confirmed >= node.replicas
    return note_miss(node, confirmed, MAX_NS)


cdef void note_confirmed(NodeState* node, int64_t held_ns) noexcept nogil:
    """Record that all replicas have confirmed a yes that was held back at this time."""
    cdef int64_t now = rb_now_ns()
    node.confirmed_ns = now
    node.missing_since_ns = 0
    node.is_guess = False
    if now < held_ns + SLOW_NS or held_ns < node.dropped_ns or node.has_fixed_replicas or not node.replicas:
        node.slow_score = max(0, node.slow_score - 2)
        return

    if not node.slow_score:
        node.slow_since_ns = held_ns
    node.slow_score += 1
    if node.slow_score >= MIN_SLOW_CONFIRMATIONS and now > node.slow_since_ns + STALL_NS:
        node.slow_score = 0
        if not node.error[0]:
            keep_warning(node, SLOW)


cdef inline bint may_be_far(const NodeState* node) noexcept nogil:
    """Return whether the replicas that a WAIT has missed may only be far away. This needs no mutex."""
    return not 0 < node.missing_since_ns < rb_now_ns() - FAR_NS


cdef void note_wait_refused(NodeState* node, const char* cause) noexcept nogil:
    """Warn, and wait for no replica until the next retest."""
    rb_store64(&node.watcher, 0)
    rb_store(&node.needs_watcher, 0)
    node.replicas = 0
    node.is_guess = False
    node.next_count_ns = rb_now_ns() + RETEST_NS
    keep_warning(node, cause)


# ---- the watcher ----

cdef inline void leave_to_watcher(NodeState* node) noexcept nogil:
    """Keep the writes from counting, unless the watcher's next answer is late."""
    node.next_count_ns = max(node.next_count_ns, rb_now_ns() + LATE_WATCHER_NS)


cdef void end_watch(NodeState* node, int64_t watcher) noexcept nogil:
    """Have the next write count the replicas, if this is the node's watcher. This locks the mutex itself."""
    pthread_mutex_lock(&node.mutex)
    if watcher and watcher == node.watcher:
        rb_store64(&node.watcher, 0)
        node.next_count_ns = 0
    pthread_mutex_unlock(&node.mutex)
