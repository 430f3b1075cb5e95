/* Callbacks for the hiredis reply parser. They keep only the outermost value of a reply and, for a push
 * message, its kind and its key or channel. Locks need nothing more, and deeply nested replies from a hostile
 * server then use no memory or stack.
 *
 * Counterparts: src/redbolt/_redis/pure/resp.py. */
#ifndef REDBOLT_REPLY_H
#define REDBOLT_REPLY_H

#include <hiredis.h>
#include <stdlib.h>
#include <string.h>

#include "portable.h"

#define RB_MAX_TEXT 65600 /* a little more than the longest key or token */
#define RB_MAX_KEY 65536  /* redbolt._redis.engine.MAX_KEY */

typedef struct {
    int type;
    long long integer;
    size_t length; /* full length of the text, even if it was truncated to `max_length` */
    size_t max_length;
    size_t capacity;
    char *text;
    int kind;      /* the kind of push message; see the enum below */
    /* The rb_hash of a push message's channel or single key; 0 if the message may concern any key. */
    uint64_t key_id;
    int is_malformed;    /* a string did not end with CR LF, which hiredis does not check */
} rb_reply;

/* Kinds of push messages. */
enum { RB_OTHER, RB_INVALIDATE, RB_MESSAGE, RB_SUBSCRIBED, RB_NOTIFICATION /* a queue notification, with text */ };
/* Equals `redbolt._redis.engine.contract.NOTIFICATION_CHANNEL_PREFIX`. */
#define RB_NOTIFICATION_CHANNEL_PREFIX "redbolt_mailbox:"

static void *const rb_continue = (void *)1; /* any value but NULL tells the reader to continue */

static inline rb_reply *rb_begin_reply(const redisReadTask *task) {
    if (task->parent) return NULL;
    rb_reply *reply = task->privdata;
    reply->type = task->type;
    reply->integer = 0;
    reply->length = 0;
    reply->kind = RB_OTHER;
    reply->key_id = 0;
    return reply;
}

static inline int rb_equals(const char *text, size_t length, const char *word) {
    return length == strlen(word) && !memcmp(text, word, length);
}

static inline int rb_store_text(rb_reply *reply, const char *text, size_t length, size_t stored) {
    if (stored > reply->capacity) {
        char *grown = realloc(reply->text, stored);
        if (!grown) return 0;
        reply->text = grown;
        reply->capacity = stored;
    }
    if (stored) memcpy(reply->text, text, stored);
    reply->length = length;
    return 1;
}

/* Handle a string inside a push message. The message's first element is its kind, and the second is a channel
 * or an array of keys. */
static inline void rb_on_nested_string(const redisReadTask *task, const char *text, size_t length) {
    const redisReadTask *parent = task->parent, *grandparent = parent->parent;
    rb_reply *reply = task->privdata;
    if (length > RB_MAX_KEY) return; /* longer than any key of a lock */
    if (!grandparent && parent->type == REDIS_REPLY_PUSH) {
        if (task->idx == 0)
            reply->kind = rb_equals(text, length, "invalidate")  ? RB_INVALIDATE
                          : rb_equals(text, length, "message")   ? RB_MESSAGE
                          : rb_equals(text, length, "subscribe") ? RB_SUBSCRIBED
                                                             : RB_OTHER;
        else if (task->idx == 1 && reply->kind == RB_MESSAGE) {
            reply->key_id = rb_hash(text, length);
            if (length >= strlen(RB_NOTIFICATION_CHANNEL_PREFIX)
                && rb_equals(text, strlen(RB_NOTIFICATION_CHANNEL_PREFIX), RB_NOTIFICATION_CHANNEL_PREFIX))
                reply->kind = RB_NOTIFICATION;
        } else if (task->idx == 2 && reply->kind == RB_NOTIFICATION)
            rb_store_text(reply, text, length, length);
    } else if (grandparent && !grandparent->parent && grandparent->type == REDIS_REPLY_PUSH && parent->idx == 1) {
        if (reply->kind == RB_INVALIDATE && parent->elements == 1) reply->key_id = rb_hash(text, length);
    }
}

static void *rb_on_string(const redisReadTask *task, char *text, size_t length) {
    rb_reply *reply = rb_begin_reply(task);
    if (memcmp(text + length, "\r\n", 2)) ((rb_reply *)task->privdata)->is_malformed = 1;
    if (!reply) {
        rb_on_nested_string(task, text, length);
        return rb_continue;
    }
    return rb_store_text(reply, text, length, length < reply->max_length ? length : reply->max_length)
        ? rb_continue : NULL;
}

static void *rb_on_array(const redisReadTask *task, size_t elements) {
    (void)elements;
    rb_begin_reply(task);
    return rb_continue;
}

static void *rb_on_integer(const redisReadTask *task, long long value) {
    rb_reply *reply = task->privdata;
    rb_begin_reply(task);
    if (!task->parent || !task->parent->parent) reply->integer = value; /* keep an array's last integer */
    return rb_continue;
}

static void *rb_on_double(const redisReadTask *task, double value, char *text, size_t length) {
    (void)value, (void)text, (void)length;
    rb_begin_reply(task);
    return rb_continue;
}

static void *rb_on_nil(const redisReadTask *task) { /* also called for RESP2 null strings and arrays */
    rb_reply *reply = rb_begin_reply(task);
    if (reply) reply->type = REDIS_REPLY_NIL;
    return rb_continue;
}

static void *rb_on_bool(const redisReadTask *task, int value) {
    rb_reply *reply = rb_begin_reply(task);
    if (reply) reply->integer = value;
    return rb_continue;
}

static void rb_on_free(void *reply) { (void)reply; }

static redisReplyObjectFunctions rb_reply_functions = {
    rb_on_string, rb_on_array, rb_on_integer, rb_on_double, rb_on_nil, rb_on_bool, rb_on_free,
};

static redisReader *rb_reader(rb_reply *reply) {
    redisReader *reader = redisReaderCreateWithFunctions(&rb_reply_functions);
    if (!reader) return NULL;
    reader->privdata = reply;
    reader->maxelements = 65536;
    return reader;
}

static inline const char *rb_reader_error(redisReader *reader) { return reader->errstr; }

static inline size_t rb_reader_buffered(redisReader *reader) { return reader->len - reader->pos; }

/* If the incomplete reply is a string longer than `max_length` bytes, discard the buffered part and return the
 * number of bytes still to come. Otherwise return 0. */
static inline uint64_t rb_reader_skip_long(redisReader *reader, size_t max_length) {
    if (reader->ridx != 0 || reader->task[0]->type != REDIS_REPLY_STRING) return 0;
    /* `head` points to the length prefix, which hiredis has validated if the line is complete. */
    const char *head = reader->buf + reader->pos;
    size_t buffered = rb_reader_buffered(reader), digits = 0;
    uint64_t length = 0;
    for (; digits < buffered && digits < 19 && head[digits] >= '0' && head[digits] <= '9'; digits++)
        length = 10 * length + (uint64_t)(head[digits] - '0');
    if (length <= max_length || buffered < digits + 2 || memcmp(head + digits, "\r\n", 2)) return 0;
    reader->pos = reader->len;
    reader->ridx = -1;
    return digits + 2 + length + 2 - buffered;
}

#endif
