# Recent deletes that removed their token after the caller stopped waiting; see `Engine.has_deleted`. All
# engines share the list, because a cluster may retry a delete through another server's engine.

cdef enum:
    MAX_LATE_DELETES = 1024

cdef int64_t[MAX_LATE_DELETES] late_delete_ids
cdef int64_t[MAX_LATE_DELETES] late_delete_times_ns
cdef uint64_t late_delete_count = 0


cdef inline int64_t delete_id(uint64_t key_hash, uint64_t tag) noexcept nogil:
    return <int64_t>(31 * key_hash + tag)


cdef void note_late_delete(const PackedCommand* delete) noexcept nogil:
    cdef uint64_t at = rb_next(&late_delete_count) % MAX_LATE_DELETES
    rb_store64(&late_delete_ids[at], delete_id(delete.key_hash, delete.tag))
    rb_store64(&late_delete_times_ns[at], rb_now_ns())


cdef bint has_late_delete(uint64_t key_hash, uint64_t tag, int64_t since_ns) noexcept nogil:
    cdef int at
    for at in range(MAX_LATE_DELETES):
        if rb_load64(&late_delete_times_ns[at]) >= since_ns and rb_load64(&late_delete_ids[at]) == delete_id(key_hash, tag):
            return True
    return False


# ---- the replies on a retired connection ----

cdef LateReplies* late_replies_of(Connection* conn) noexcept nogil:
    """Take over the state needed to read the replies of a connection that is being retired.

    Return NULL if the reader is in the middle of a reply, or if out of memory. The caller holds the
    connection's mutex.
    """
    if conn.state != READY or conn.fed or conn.skips or rb_reader_error(conn.reader)[0]:
        return NULL
    cdef LateReplies* late = <LateReplies*>calloc(1, sizeof(LateReplies) + conn.slots * sizeof(PackedCommand*))
    if late == NULL:
        return NULL
    late.reader = rb_reader(&late.reply)
    if late.reader == NULL:
        free(late)
        return NULL

    cdef PendingReply* reply_slot
    while late.count < conn.slots and not slot_at(conn, late.count).shares:
        reply_slot = slot_at(conn, late.count)
        if reply_slot.undo != NULL and prepared[reply_slot.command].deletes:
            late.deletes[late.count] = packed_keep(reply_slot.undo)
        late.count += 1
    late.tls = conn.tls
    conn.tls = NULL
    return late


cdef void take_late_bytes(LateReplies* late, const char* chunk, ssize_t size) noexcept nogil:
    """Parse late replies, and record each delete that removed its token."""
    cdef char[CHUNK] plain
    if late.taken == late.count:
        return
    if late.tls == NULL:
        take_late_replies(late, chunk, size)
        return
    rb_tls_feed(late.tls, chunk, size)
    while (size := rb_tls_read(late.tls, plain, sizeof(plain))) > 0:
        take_late_replies(late, plain, size)
    if size < 0:
        late.taken = late.count


cdef void take_late_replies(LateReplies* late, const char* chunk, ssize_t size) noexcept nogil:
    cdef void* reply = NULL
    if late.taken < late.count:
        redisReaderFeed(late.reader, chunk, size)
    while late.taken < late.count:
        if redisReaderGetReply(late.reader, &reply) != REDIS_OK or rb_reader_kept(late.reader) > MAX_FED:
            late.taken = late.count
        elif reply == NULL:
            return
        elif late.reply.type != REDIS_REPLY_PUSH and late.reply.type != REDIS_REPLY_ATTR:
            if late.deletes[late.taken] != NULL and late.reply.type == REDIS_REPLY_INTEGER and late.reply.integer == 1:
                note_late_delete(late.deletes[late.taken])
            late.taken += 1


cdef void free_late_replies(LateReplies* late) noexcept nogil:
    cdef uint32_t i
    if late == NULL:
        return
    for i in range(late.count):
        packed_free(late.deletes[i])
    rb_tls_close(late.tls)
    redisReaderFree(late.reader)
    free(late)
