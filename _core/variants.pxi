# Chooses which variant of a command to send; see rule 19 of `_redis.engine.contract`. Callers hold the
# connection's mutex.
#
# Counterparts: src/redbolt/_redis/pure/connection.py, src/redbolt/_redis/pure/request.py.

cdef bytes _probe_token = contract.PROBE_TOKEN
cdef const char* PROBE_TOKEN = _probe_token


cdef inline int choose_variant(Request* r, Connection* conn) noexcept nogil:
    """Choose the command variant for a request that waits for its reply.

    If needed, also queue a probe that tests whether the node supports the preferred variant.
    """
    cdef NodeState* node = r.engine.node[conn.node]
    cdef int preferred = node.variant[r.command]
    cdef int last = prepared[r.command].variants - 1
    if preferred == last or is_verified(conn, r.command, preferred):
        return preferred

    if preferred >= prepared[r.command].plain_variant_count:
        if conn.loaded_scripts[r.command]:
            return preferred
        conn.loaded_scripts[r.command] = 1
        r.fallback_nodes |= bit_of(conn.node)
        return last

    if node.verified_variants[r.command] >> preferred & 1:
        return preferred
    cdef bint has_other_callers = r.loop_request != NULL and conn.pending_count
    cdef bint may_probe = not (node.no_probes or conn.has_probe or r.sends_asking or has_other_callers)
    if node.fallback_commands[r.command] and may_probe:
        queue_probe(r, conn, preferred)
    node.fallback_commands[r.command] = 1
    r.fallback_nodes |= bit_of(conn.node)
    return safe_variant(conn, r.command)


cdef bint retry_preferred_variant(Request* r, Connection* conn, int category) noexcept nogil:
    """If the node rejected a fallback script, send the preferred variant instead and return True."""
    cdef int preferred = r.engine.node[conn.node].variant[r.command]
    cdef bint is_refused = (
        category == UNSUPPORTED or (category == SETUP and preferred < prepared[r.command].plain_variant_count)
    )
    if not is_refused or not r.fallback_nodes >> conn.node & 1:
        return False
    r.fallback_nodes &= ~bit_of(conn.node)
    request_send(r, conn, preferred)
    return True


cdef void queue_probe(const Request* r, Connection* conn, int variant) noexcept nogil:
    """Test whether the node supports a non-script command variant, by queuing it with a dummy token."""
    cdef BytesView[MAX_ARGS] arg
    cdef Buffer buffer = Buffer(NULL, 0, 0)
    cdef PendingReply pending
    memcpy(arg, r.arg, sizeof(arg))
    arg[1].bytes = PROBE_TOKEN
    arg[1].length = strlen(PROBE_TOKEN)
    if prepared[r.command].old_token_index:
        arg[prepared[r.command].old_token_index] = arg[1]

    memset(&pending, 0, sizeof(pending))
    pending.command = <int16_t>r.command
    pending.variant = <uint8_t>variant
    pending.is_probe = 1
    pending.due_ns = request_due_ns(r)
    pending.sent_ns = pending.due_ns - r.node_timeout_ns
    if pack(&buffer, r.command, variant, arg) and conn_defer(conn, buffer.bytes, buffer.length, &pending):
        conn.has_probe = 1
    free(buffer.bytes)


cdef void handle_probe_reply(NodeState* node, Connection* conn, const PendingReply* probe) noexcept nogil:
    """Record whether the node supports the tested variant.

    The command after the probe reports any other error.
    """
    cdef int deleted = 0
    conn.has_probe = 0
    if is_error(&conn.reply):
        if error_category(&conn.reply) in (UNSUPPORTED, UNKNOWN):
            note_unsupported_variant(node, conn, probe.command, probe.variant)
    elif decode(&conn.reply, prepared[probe.command].decoder, NULL, &deleted) != INVALID_REPLY:
        conn.verified_variants[probe.command] |= <uint8_t>(1 << probe.variant)
        node.verified_variants[probe.command] |= <uint8_t>(1 << probe.variant)


cdef void note_unsupported_variant(NodeState* node, Connection* conn, int command, int variant) noexcept nogil:
    """Record that the node does not support or permit a variant, so that later requests use the next one."""
    conn.verified_variants[command] &= <uint8_t>~(1 << variant)
    node.verified_variants[command] &= <uint8_t>~(1 << variant)
    if node.variant[command] <= variant:
        node.variant[command] = <uint8_t>(variant + 1)
        note_unsupported(node)
