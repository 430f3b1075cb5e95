# Chooses which variant of a command to send; see rule 19 of `redbolt._engine.contract`. Callers hold the
# connection's mutex.

cdef bytes _probe_token = contract.PROBE_TOKEN
cdef const char* PROBE_TOKEN = _probe_token


cdef inline int take_variant(Request* r, Connection* conn) noexcept nogil:
    """Choose the command variant for a request that waits for its reply.

    If needed, also queue a probe that tests whether the node supports the preferred variant.
    """
    cdef NodeState* node = r.engine.node[conn.node]
    cdef int best = node.variant[r.command]
    cdef int last = prepared[r.command].variants - 1
    if best == last or is_proven(conn, r.command, best):
        return best

    if best >= prepared[r.command].native:
        if conn.loaded[r.command]:
            return best
        conn.loaded[r.command] = 1
        r.stood_in |= bit_of(conn.node)
        return last

    if node.answered[r.command] >> best & 1:
        return best
    if node.stood_in[r.command] and not (node.no_probes or conn.has_probe or r.asking):
        queue_probe(r, conn, best)
    node.stood_in[r.command] = 1
    r.stood_in |= bit_of(conn.node)
    return safe_variant(conn, r.command)


cdef bint replace_stand_in(Request* r, Connection* conn, int meaning) noexcept nogil:
    """If the node rejected a fallback script, send the preferred variant instead and return True."""
    cdef int best = r.engine.node[conn.node].variant[r.command]
    cdef bint is_refused = meaning == VARIANT or (meaning == SETUP and best < prepared[r.command].native)
    if not is_refused or not r.stood_in >> conn.node & 1:
        return False
    r.stood_in &= ~bit_of(conn.node)
    request_send(r, conn, best)
    return True


cdef void queue_probe(const Request* r, Connection* conn, int variant) noexcept nogil:
    """Test whether the node supports a non-script command variant, by queuing it with a dummy token."""
    cdef Bytes[MAX_ARGS] arg
    cdef Text text = Text(NULL, 0, 0)
    cdef PendingReply reply_slot
    memcpy(arg, r.arg, sizeof(arg))
    arg[1].bytes = PROBE_TOKEN
    arg[1].length = strlen(PROBE_TOKEN)
    if prepared[r.command].after:
        arg[prepared[r.command].after] = arg[1]

    memset(&reply_slot, 0, sizeof(reply_slot))
    reply_slot.command = <int8_t>r.command
    reply_slot.variant = <uint8_t>variant
    reply_slot.is_probe = 1
    reply_slot.due_ns = request_due_ns(r)
    reply_slot.sent_ns = reply_slot.due_ns - r.node_timeout_ns
    if pack(&text, r.command, variant, arg) and conn_hold(conn, text.bytes, text.length, &reply_slot):
        conn.has_probe = 1
    free(text.bytes)


cdef void handle_probe_reply(NodeState* node, Connection* conn, const PendingReply* probe) noexcept nogil:
    """Record whether the node supports the tested variant.

    The command after the probe reports any other error.
    """
    cdef int deleted = 0
    conn.has_probe = 0
    if is_error(&conn.reply):
        if error_meaning(&conn.reply) in (VARIANT, UNKNOWN):
            note_lacking_variant(node, conn, probe.command, probe.variant)
    elif decode(&conn.reply, prepared[probe.command].decoder, NULL, &deleted) != BROKEN:
        conn.proven[probe.command] |= <uint8_t>(1 << probe.variant)
        node.answered[probe.command] |= <uint8_t>(1 << probe.variant)


cdef void note_lacking_variant(NodeState* node, Connection* conn, int command, int variant) noexcept nogil:
    """Record that the node does not support or permit a variant, so that later requests use the next one."""
    conn.proven[command] &= <uint8_t>~(1 << variant)
    node.answered[command] &= <uint8_t>~(1 << variant)
    if node.variant[command] <= variant:
        node.variant[command] = <uint8_t>(variant + 1)
        note_lack(node)
