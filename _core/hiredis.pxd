# Declarations for hiredis' incremental reply reader and for its callbacks in reply.h.
from libc.stdint cimport uint64_t

cdef extern from "reply.h" nogil:
    enum: REDIS_OK
    enum: REDIS_REPLY_STRING, REDIS_REPLY_INTEGER, REDIS_REPLY_NIL, REDIS_REPLY_STATUS, REDIS_REPLY_ERROR
    enum: REDIS_REPLY_PUSH, REDIS_REPLY_ATTR
    ctypedef struct rb_reply:
        int type
        long long integer
        size_t length
        size_t most
        size_t room
        char* text
        int kind
        uint64_t key_id
        int broken
    ctypedef struct redisReader:
        pass
    enum: RB_MAX_TEXT
    enum: RB_INVALIDATE, RB_MESSAGE, RB_SUBSCRIBED, RB_NOTIFICATION
    redisReader* rb_reader(rb_reply*)
    const char* rb_reader_error(redisReader*)
    size_t rb_reader_kept(redisReader*)
    uint64_t rb_reader_drop(redisReader*, size_t)
    void redisReaderFree(redisReader*)
    int redisReaderFeed(redisReader*, const char*, size_t)
    int redisReaderGetReply(redisReader*, void**)
