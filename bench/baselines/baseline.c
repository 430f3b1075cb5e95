/* The C baseline: the minimum cost of a lock cycle on this machine.
 *
 * A cycle is two requests, one that acquires and one that releases, each sent to all nodes at once.  A
 * request is complete when a quorum has answered.  The caller connects the sockets and packs the commands, so
 * this file contains only what every cycle needs.  Every reply is checked, also those that arrive after the
 * quorum: each connection must repeat the expected replies, and send nothing else.
 */
#include <errno.h>
#include <poll.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/types.h>
#include <time.h>
#include <unistd.h>
#ifdef __APPLE__
#include <sys/random.h>
#endif

enum {
    MAX_NODES = 16,
    TOKEN = 32,              /* token length: 128 random bits as hex digits */
    RANDOM = 256,            /* the most bytes that one getentropy call returns */
    REPLIES = 32,
    MAX_UNANSWERED = 128,    /* a node with more replies pending is skipped until it answers */
    REPLY_TIMEOUT_MS = 2000,
};

struct command {
    char *bytes;
    int32_t length;
    int32_t token_at;
};

struct node {
    int32_t fd;
    int32_t taking_part;     /* whether the node takes part in the current cycle */
    int32_t unanswered;
    int32_t reply_at;        /* offset of the next byte in the expected replies */
    struct command release;
};

struct baseline {
    int32_t count;
    int32_t quorum;
    int32_t acquired;        /* offset in `replies` where the acquire replies end */
    int32_t released;        /* offset in `replies` where the release replies end */
    char replies[REPLIES];   /* the replies expected from a node per cycle; `?` matches any byte */
    struct command acquire;
    struct node nodes[MAX_NODES];
    uint8_t random[RANDOM];
    int32_t random_left;
    char error[160];
};

static int64_t now_ns(void)
{
    struct timespec t;
    clock_gettime(CLOCK_MONOTONIC, &t);
    return t.tv_sec * INT64_C(1000000000) + t.tv_nsec;
}

static int fail(struct baseline *b, int node, const char *what, int error)
{
    snprintf(b->error, sizeof b->error, "server %d: %s%s%s", node, what, error ? ": " : "",
             error ? strerror(error) : "");
    return -1;
}

static int fresh_token(struct baseline *b, char *token)
{
    static const char hex[] = "0123456789abcdef";
    if (b->random_left < TOKEN / 2) {
        if (getentropy(b->random, RANDOM) < 0)
            return fail(b, 0, "getentropy", errno);
        b->random_left = RANDOM;
    }
    b->random_left -= TOKEN / 2;
    for (int i = 0; i < TOKEN / 2; i++) {
        uint8_t byte = b->random[b->random_left + i];
        token[2 * i] = hex[byte >> 4];
        token[2 * i + 1] = hex[byte & 15];
    }
    return 0;
}

/* Reads and checks the available replies of a node. */
static int take(struct baseline *b, int i, int flags)
{
    struct node *n = &b->nodes[i];
    char bytes[4096];
    ssize_t got = recv(n->fd, bytes, sizeof bytes, flags);
    if (got < 0) {
        if (errno == EINTR || (errno == EAGAIN && (flags & MSG_DONTWAIT)))
            return 0;
        return fail(b, i, "recv", errno);
    }
    if (got == 0)
        return fail(b, i, "closed the connection", 0);
    for (ssize_t j = 0; j < got; j++) {
        if (n->unanswered == 0)
            return fail(b, i, "unsolicited reply", 0);
        char expected = b->replies[n->reply_at];
        if (bytes[j] != expected && expected != '?') {
            char what[80];
            int length = (int)(got - j < 50 ? got - j : 50);
            snprintf(what, sizeof what, "unexpected reply %.*s", length, bytes + j);
            what[strcspn(what, "\r\n")] = 0;
            return fail(b, i, what, 0);
        }
        n->reply_at++;
        if (n->reply_at == b->acquired || n->reply_at == b->released)
            n->unanswered--;
        if (n->reply_at == b->released)
            n->reply_at = 0;
    }
    return 0;
}

static int give(struct baseline *b, int i, const struct command *c)
{
    struct node *n = &b->nodes[i];
    ssize_t sent;
    do
        sent = send(n->fd, c->bytes, (size_t)c->length, 0);
    while (sent < 0 && errno == EINTR);
    if (sent != c->length)
        return fail(b, i, "send", sent < 0 ? errno : ENOBUFS);
    n->unanswered++;
    return 0;
}

/* Replies arrive in order, so a node has answered the current request once no reply is pending. */
static int has_voted(const struct node *n)
{
    return n->taking_part && n->unanswered == 0;
}

static int quorum(struct baseline *b, struct pollfd *polled)
{
    for (int votes = 0; votes < b->quorum;) {
        int ready = poll(polled, (nfds_t)b->count, REPLY_TIMEOUT_MS);
        if (ready == 0)
            return fail(b, 0, "timed out waiting for a quorum", 0);
        if (ready < 0 && errno != EINTR)
            return fail(b, 0, "poll", errno);
        for (int i = 0; ready > 0 && i < b->count; i++) {
            if (!polled[i].revents)
                continue;
            if (take(b, i, MSG_DONTWAIT) < 0)
                return -1;
            votes += has_voted(&b->nodes[i]);
        }
    }
    return 0;
}

static int one_cycle(struct baseline *b, struct pollfd *polled)
{
    char token[TOKEN];
    if (fresh_token(b, token) < 0)
        return -1;
    memcpy(b->acquire.bytes + b->acquire.token_at, token, TOKEN);
    for (int i = 0; i < b->count; i++) {
        struct node *n = &b->nodes[i];
        n->taking_part = n->unanswered <= MAX_UNANSWERED - 2;
        memcpy(n->release.bytes + n->release.token_at, token, TOKEN);
    }
    for (int releasing = 0; releasing < 2; releasing++) {
        for (int i = 0; i < b->count; i++) {
            struct node *n = &b->nodes[i];
            if (n->taking_part && give(b, i, releasing ? &n->release : &b->acquire) < 0)
                return -1;
        }
        if (b->count > 1) {
            if (quorum(b, polled) < 0)
                return -1;
        } else {
            while (!has_voted(&b->nodes[0]))
                if (take(b, 0, 0) < 0)
                    return -1;
        }
    }
    return 0;
}

/* baseline.py uses this size to check that its ctypes structure matches. */
int32_t baseline_size(void)
{
    return sizeof(struct baseline);
}

/* Runs cycles for `duration_ns`, at most `limit`, and stores their durations in `took_ns`.  Returns the
 * number of cycles, or -1 with the reason in b->error. */
int64_t baseline_run(struct baseline *b, int64_t duration_ns, int64_t limit, int64_t *took_ns)
{
    struct pollfd polled[MAX_NODES];
    for (int i = 0; i < b->count; i++)
        polled[i] = (struct pollfd){.fd = b->nodes[i].fd, .events = POLLIN};

    int64_t done = 0;
    int64_t end = now_ns() + duration_ns;
    for (int64_t now = 0; done < limit && now < end;) {
        int64_t start = now_ns();
        if (one_cycle(b, polled) < 0)
            return -1;
        now = now_ns();
        took_ns[done++] = now - start;
    }
    return done;
}
