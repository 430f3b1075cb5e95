# The Cython implementation of `_redis.protocol.packing.pack_arguments`. It speeds up the "transaction" and
# "hot transaction" rows of the instruction-count benchmark.
#
# Counterparts: src/redbolt/_redis/protocol/packing.py.

from redbolt._redis.protocol import packing as _packing

cdef enum:
    COUNT_SIZE = 4      # size of the argument count, in bytes
    BULK_STRING_OVERHEAD = 5      # framing bytes of a bulk string: "$" and two CRLFs


cdef inline size_t digit_count(size_t number) noexcept:
    cdef size_t count = 1
    while number >= 10:
        number //= 10
        count += 1
    return count


cdef char* write_bulk_string(char* cursor, bytes argument) noexcept:
    """Write a RESP bulk string, and return a pointer past its end."""
    cdef size_t length = PyBytes_GET_SIZE(argument), rest = length, digits = digit_count(length), i
    cursor[0] = c'$'
    for i in range(digits):
        cursor[digits - i] = <char>(c'0' + rest % 10)
        rest //= 10
    cursor += 1 + digits

    memcpy(cursor, b"\r\n", 2)
    memcpy(cursor + 2, PyBytes_AS_STRING(argument), length)
    memcpy(cursor + 2 + length, b"\r\n", 2)
    return cursor + length + 4


cdef object packed_arguments(list arguments):
    cdef size_t size = COUNT_SIZE, count = len(arguments), length, i
    cdef bytes packed
    cdef char* cursor
    for argument in arguments:
        if type(argument) is not bytes:
            return _packing.pack_arguments(arguments)
        length = PyBytes_GET_SIZE(argument)
        size += BULK_STRING_OVERHEAD + digit_count(length) + length

    # No Python code runs between the two loops, so the list cannot change.
    packed = PyBytes_FromStringAndSize(NULL, size)
    cursor = PyBytes_AS_STRING(packed)
    for i in range(<size_t>COUNT_SIZE):
        cursor[i] = <char>(count >> 8 * i & 0xFF)
    cursor += COUNT_SIZE
    for argument in arguments:
        cursor = write_bulk_string(cursor, <bytes>argument)
    return packed
