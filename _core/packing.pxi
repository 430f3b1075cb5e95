# The Cython implementation of `redbolt._redis.packing.pack_arguments`. It speeds up the "transaction" and
# "hot transaction" rows of the instruction-count benchmark.

from redbolt._redis import packing as _packing

cdef enum:
    COUNT_SIZE = 4      # size of the argument count, in bytes
    WORD_FRAME = 5      # framing bytes of a bulk string: "$" and two CRLFs


cdef inline size_t digit_count(size_t number) noexcept:
    cdef size_t count = 1
    while number >= 10:
        number //= 10
        count += 1
    return count


cdef char* write_word(char* at, bytes word) noexcept:
    """Write a RESP bulk string, and return a pointer past its end."""
    cdef size_t length = PyBytes_GET_SIZE(word), rest = length, digits = digit_count(length), i
    at[0] = c'$'
    for i in range(digits):
        at[digits - i] = <char>(c'0' + rest % 10)
        rest //= 10
    at += 1 + digits

    memcpy(at, b"\r\n", 2)
    memcpy(at + 2, PyBytes_AS_STRING(word), length)
    memcpy(at + 2 + length, b"\r\n", 2)
    return at + length + 4


cdef object packed_arguments(list words):
    cdef size_t size = COUNT_SIZE, count = len(words), length, i
    cdef bytes packed
    cdef char* at
    for word in words:
        if type(word) is not bytes:
            return _packing.pack_arguments(words)
        length = PyBytes_GET_SIZE(word)
        size += WORD_FRAME + digit_count(length) + length

    # No Python code runs between the two loops, so the list cannot change.
    packed = PyBytes_FromStringAndSize(NULL, size)
    at = PyBytes_AS_STRING(packed)
    for i in range(<size_t>COUNT_SIZE):
        at[i] = <char>(count >> 8 * i & 0xFF)
    at += COUNT_SIZE
    for word in words:
        at = write_word(at, <bytes>word)
    return packed
