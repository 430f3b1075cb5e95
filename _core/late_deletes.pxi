# The latest deletes that found their token when no caller waited for them any more; see `Engine.has_deleted`.
# All engines share the list, since a cluster may repeat a delete through the engine of another server.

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
