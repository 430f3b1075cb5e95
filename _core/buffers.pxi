# Growable byte buffers, and packed commands that several pending replies share.
#
# Counterparts: none.

cdef bint buffer_reserve(Buffer* buffer, size_t more) noexcept nogil:
    cdef size_t capacity = buffer.capacity
    cdef char* grown
    if buffer.length + more <= capacity:
        return True
    capacity = 256 if capacity == 0 else capacity
    while capacity < buffer.length + more:
        capacity *= 2
    grown = <char*>realloc(buffer.bytes, capacity)
    if grown == NULL:
        return False
    buffer.bytes = grown
    buffer.capacity = capacity
    return True


cdef inline bint buffer_append(Buffer* buffer, const char* bytes, size_t length) noexcept nogil:
    if not buffer_reserve(buffer, length):
        return False
    if length:
        memcpy(buffer.bytes + buffer.length, bytes, length)
    buffer.length += length
    return True


cdef inline void buffer_consume(Buffer* buffer, size_t length) noexcept nogil:
    """Remove the first ``length`` bytes."""
    buffer.length -= length
    if buffer.length:
        memmove(buffer.bytes, buffer.bytes + length, buffer.length)
    elif buffer.capacity > 65536:
        buffer_free(buffer)


cdef inline void buffer_free(Buffer* buffer) noexcept nogil:
    free(buffer.bytes)
    buffer.bytes = NULL
    buffer.length = buffer.capacity = 0


cdef inline void copy_cause(char* cause, const char* text, size_t length) noexcept nogil:
    """Copy the beginning of ``text`` as one line, terminated by NUL."""
    cdef size_t i
    if length > CAUSE_SIZE - 1:
        length = CAUSE_SIZE - 1
    for i in range(length):
        cause[i] = text[i] if text[i] >= 32 or text[i] < 0 else 32
    cause[length] = 0


cdef inline PackedCommand* packed_incref(PackedCommand* packed) noexcept nogil:
    if packed != NULL:
        rb_atomic_add(&packed.refs, 1)
    return packed


cdef inline void packed_decref(PackedCommand* packed) noexcept nogil:
    if packed != NULL and rb_atomic_add(&packed.refs, -1) == 0:
        free(packed)
