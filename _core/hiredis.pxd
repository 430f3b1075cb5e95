# Declarations for hiredis' incremental reply reader and for its callbacks in reply.h.
#
# Counterparts: none.
from libc.stdint cimport uint64_t

cdef extern from "reply.h" nogil:
    enum: REDIS_OK
    enum: REDIS_REPLY_STRING, REDIS_REPLY_INTEGER, REDIS_REPLY_NIL, REDIS_REPLY_STATUS, REDIS_REPLY_ERROR
    enum: REDIS_REPLY_ARRAY, REDIS_REPLY_PUSH, REDIS_REPLY_ATTR
    ctypedef struct rb_reply:
        int type
        long long integer
        size_t length
        size_t max_length
        size_t capacity
        char* text
        int kind
        uint64_t key_id
        int is_malformed
    ctypedef struct redisReader:
        pass
    enum: RB_MAX_TEXT
    enum: RB_INVALIDATE, RB_MESSAGE, RB_SUBSCRIBED, RB_NOTIFICATION
    redisReader* rb_reader(rb_reply*)
    const char* rb_reader_error(redisReader*)
    size_t rb_reader_buffered(redisReader*)
    uint64_t rb_reader_skip_long(redisReader*, size_t)
    void redisReaderFree(redisReader*)
    int redisReaderFeed(redisReader*, const char*, size_t)
    int redisReaderGetReply(redisReader*, void**)
