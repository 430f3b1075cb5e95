/* The C baselines for the hand-off benchmark: the minimum cost of handing a lock off on this machine.
 *
 * The waiter blocks in recv until the first node notifies it, by a message or by a list element.  Then it sends
 * SET key token NX PX to all nodes, and has the lock when a quorum has granted it.  The holder deletes its
 * token on all nodes and notifies the waiter, in one write per node.  It writes to the first node last, so
 * that the other nodes receive the delete before the waiter's SET.  The caller connects the sockets and packs
 * the commands.  Hold numbers and waiting times are those of handoff_board.py, but here a contender announces
 * that it waits only after its first attempt was refused.
 */
#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <stdatomic.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/types.h>
#include <time.h>
#include <unistd.h>
#ifdef __linux__
#include <sys/syscall.h>
#endif
#ifdef __APPLE__
#include <sys/random.h>
#endif

enum {
    MAX_NODES = 16,
    TOKEN = 32,                 /* token length: 128 random bits as hex digits */
    MAX_NOTIFICATION = 256,
    REPLY_TIMEOUT_MS = 2000,
    MAX_TRIES = 100,
};

#define MILLISECONDS INT64_C(1000000)
#define MIN_WAIT_NS (3 * MILLISECONDS)
#define DELAY_AFTER_RELEASE_NS (2 * MILLISECONDS)
#define TIMEOUT_NS (30000 * MILLISECONDS)

/* Indexes into the board, the shared-memory array that handoff_board.py describes. */
enum { HELD, REQUESTED, REQUESTED_NS, WAITER, RELEASED, RELEASED_NS, LAST, UNTIL_NS, JITTER_NS };

struct command {
    char *bytes;
    int32_t length;
    int32_t token_at;
};

struct node {
    int32_t fd;
    int32_t unanswered;         /* number of replies not yet received */
    int32_t expected;           /* number of replies to the current request */
    int32_t yes;                /* whether all replies to the current request were positive so far */
    int32_t line_length;        /* length of the partly received reply */
    char line[32];
    struct command release;     /* deletes the key if it contains our token */
    struct command release_and_notify;  /* on the first node, this also notifies the waiter */
};

struct contender {
    int32_t number;
    int32_t count;
    int32_t quorum;
    int32_t notify_fd;          /* the connection that receives notifications */
    struct command acquire;
    struct command before_wait; /* sent on `notify_fd` before each wait; may be empty */
    struct command notification;    /* the expected notification */
    struct node nodes[MAX_NODES];
    int64_t retries;            /* number of acquire attempts that failed after a notification */
    char error[160];
};

typedef _Atomic int64_t *board;

static int64_t now_ns(void)
{
    struct timespec t;
    clock_gettime(CLOCK_MONOTONIC, &t);
    return t.tv_sec * INT64_C(1000000000) + t.tv_nsec;
}

static void sleep_ns(int64_t ns)
{
    struct timespec t = {.tv_sec = ns / INT64_C(1000000000), .tv_nsec = ns % INT64_C(1000000000)};
    nanosleep(&t, NULL);
}

static int fail(struct contender *c, int node, const char *what, int error)
{
    snprintf(c->error, sizeof c->error, "contender %d, server %d: %s%s%s", c->number, node, what,
             error ? ": " : "", error ? strerror(error) : "");
    return -1;
}

/* ---- requests to the nodes ---- */

static int fresh_token(struct contender *c)
{
    static const char hex[] = "0123456789abcdef";
    uint8_t random[TOKEN / 2];
    char token[TOKEN];
    if (getentropy(random, sizeof random) < 0)
        return fail(c, 0, "getentropy", errno);
    for (int i = 0; i < TOKEN / 2; i++) {
        token[2 * i] = hex[random[i] >> 4];
        token[2 * i + 1] = hex[random[i] & 15];
    }
    memcpy(c->acquire.bytes + c->acquire.token_at, token, TOKEN);
    for (int i = 0; i < c->count; i++) {
        memcpy(c->nodes[i].release.bytes + c->nodes[i].release.token_at, token, TOKEN);
        memcpy(c->nodes[i].release_and_notify.bytes + c->nodes[i].release_and_notify.token_at,
               token, TOKEN);
    }
    return 0;
}

static int send_command(struct contender *c, int i, int fd, const struct command *command)
{
    ssize_t sent;
    do
        sent = send(fd, command->bytes, (size_t)command->length, 0);
    while (sent < 0 && errno == EINTR);
    if (sent != command->length)
        return fail(c, i, "send", sent < 0 ? errno : ENOBUFS);
    return 0;
}

/* Returns 1 if the received reply reports success, 0 for a refusal, or -1 for an unexpected reply. */
static int classify_reply(struct contender *c, int i)
{
    struct node *n = &c->nodes[i];
    if (!strcmp(n->line, "+OK") || !strcmp(n->line, ":1"))
        return 1;
    if (!strcmp(n->line, "$-1") || !strcmp(n->line, ":0"))
        return 0;
    char what[80];
    snprintf(what, sizeof what, "unexpected reply %s", n->line);
    return fail(c, i, what, 0);
}

/* Reads the available replies of a node, and counts its vote when all replies have arrived. */
static int read_replies(struct contender *c, int i, int flags, int *yes, int *no)
{
    struct node *n = &c->nodes[i];
    char bytes[512];
    ssize_t got = recv(n->fd, bytes, sizeof bytes, flags);
    if (got < 0) {
        if (errno == EINTR || (errno == EAGAIN && (flags & MSG_DONTWAIT)))
            return 0;
        return fail(c, i, "recv", errno);
    }
    if (got == 0)
        return fail(c, i, "closed the connection", 0);
    for (ssize_t j = 0; j < got; j++) {
        if (bytes[j] == '\r')
            continue;
        if (bytes[j] != '\n') {
            if (n->line_length < (int)sizeof n->line - 1)
                n->line[n->line_length++] = bytes[j];
            continue;
        }
        n->line[n->line_length] = 0;
        n->line_length = 0;
        if (n->unanswered-- == 0)
            return fail(c, i, "unsolicited reply", 0);
        int answer = classify_reply(c, i);
        if (answer < 0)
            return -1;
        if (n->unanswered < n->expected)
            n->yes &= answer;
        if (n->unanswered == 0)
            *(n->yes ? yes : no) += 1;
    }
    return 0;
}

enum round { TAKE, PASS_ON, DROP };

/* Sends a request to all nodes, and waits until a quorum has said yes or has become impossible; for DROP,
 * until all nodes have answered.  Returns whether there is a quorum. */
static int run_round(struct contender *c, enum round what)
{
    int yes = 0, no = 0;
    struct pollfd polled[MAX_NODES];
    for (int i = c->count - 1; i >= 0; i--) {
        struct node *n = &c->nodes[i];
        const struct command *command =
            what == TAKE ? &c->acquire : what == PASS_ON ? &n->release_and_notify : &n->release;
        if (send_command(c, i, n->fd, command) < 0)
            return -1;
        n->expected = what == PASS_ON && i == 0 ? 2 : 1;
        n->unanswered += n->expected;
        n->yes = 1;
        polled[i] = (struct pollfd){.fd = n->fd, .events = POLLIN};
    }
    while (what == DROP ? yes + no < c->count : yes < c->quorum && no <= c->count - c->quorum) {
        if (c->count == 1) {
            if (read_replies(c, 0, 0, &yes, &no) < 0)
                return -1;
            continue;
        }
        int ready = poll(polled, (nfds_t)c->count, REPLY_TIMEOUT_MS);
        if (ready == 0)
            return fail(c, 0, "timed out waiting for a quorum", 0);
        if (ready < 0 && errno != EINTR)
            return fail(c, 0, "poll", errno);
        for (int i = 0; ready > 0 && i < c->count; i++)
            if (polled[i].revents && read_replies(c, i, MSG_DONTWAIT, &yes, &no) < 0)
                return -1;
    }
    return yes >= c->quorum;
}

/* Tries to acquire once; without a quorum it deletes the token.  Returns whether the lock was acquired. */
static int try_once(struct contender *c)
{
    if (fresh_token(c) < 0)
        return -1;
    int granted = run_round(c, TAKE);
    if (granted == 0 && run_round(c, DROP) < 0)
        return -1;
    return granted;
}

static int await_notification(struct contender *c)
{
    char bytes[MAX_NOTIFICATION];
    int32_t length = 0;
    while (length < c->notification.length) {
        ssize_t got = recv(c->notify_fd, bytes + length, (size_t)(c->notification.length - length), 0);
        if (got < 0 && errno == EINTR)
            continue;
        if (got <= 0)
            return fail(c, 0, "no notification received", got < 0 ? errno : 0);
        length += (int32_t)got;
    }
    if (memcmp(bytes, c->notification.bytes, (size_t)length))
        return fail(c, 0, "unexpected notification", 0);
    return 0;
}

/* ---- alternating with the other contender ---- */

/* Returns whether the thread with this system-wide id is sleeping.  Without /proc, always returns true. */
static int is_asleep(int64_t thread)
{
    char path[40], bytes[512];
    snprintf(path, sizeof path, "/proc/%lld/stat", (long long)thread);
    int fd = open(path, O_RDONLY | O_CLOEXEC);
    if (fd < 0)
        return access("/proc/self/stat", F_OK) < 0;
    ssize_t got = read(fd, bytes, sizeof bytes - 1);
    close(fd);
    if (got <= 0)
        return 0;
    bytes[got] = 0;
    char *end = strrchr(bytes, ')');
    return end && !strncmp(end, ") S", 3);
}

static int64_t this_thread(void)
{
#ifdef __linux__
    return syscall(SYS_gettid);
#else
    return 0;
#endif
}

/* Waits until the other contender has acquired the lock for the previous hold. */
static int await_holder(struct contender *c, board b, int64_t hold_index)
{
    int64_t end = now_ns() + TIMEOUT_NS;
    while (b[HELD] < hold_index - 1) {
        if (now_ns() > end)
            return fail(c, 0, "timed out waiting for the other contender to acquire", 0);
        sleep_ns(1 * MILLISECONDS);
    }
    return 0;
}

/* Waits until the other contender is blocked on the lock, then sleeps for a random extra time. */
static int await_waiter(struct contender *c, board b, int64_t hold_index)
{
    if (hold_index >= b[LAST])
        return 0;
    int64_t end = now_ns() + TIMEOUT_NS;
    while (b[REQUESTED] != hold_index + 1 || now_ns() - b[REQUESTED_NS] < MIN_WAIT_NS
           || !is_asleep(b[WAITER])) {
        if (now_ns() > end)
            return fail(c, 0, "timed out waiting for the other contender to request the lock", 0);
        sleep_ns(MILLISECONDS / 2);
    }
    if (now_ns() > b[UNTIL_NS])
        b[LAST] = hold_index + 1;
    uint32_t random;
    if (getentropy(&random, sizeof random) < 0)
        return fail(c, 0, "getentropy", errno);
    sleep_ns((int64_t)(random / 4294967296.0 * (double)b[JITTER_NS]));
    return 0;
}

/* Waits for the other contender's release and acquires.  Returns the hand-off time in ns, or -1 on error. */
static int64_t acquire(struct contender *c, board b, int64_t hold_index)
{
    int granted = try_once(c);
    if (granted)
        return granted < 0 ? -1 : fail(c, 0, "both contenders held the lock at once", 0);
    if (c->before_wait.length && send_command(c, 0, c->notify_fd, &c->before_wait) < 0)
        return -1;
    b[WAITER] = this_thread();
    b[REQUESTED_NS] = now_ns();
    b[REQUESTED] = hold_index;
    if (await_notification(c) < 0)
        return -1;
    for (int tries = 0; (granted = try_once(c)) == 0; tries++) {
        c->retries++;
        if (tries == MAX_TRIES)
            return fail(c, 0, "could not acquire the lock after the notification", 0);
    }
    int64_t took_ns = now_ns() - b[RELEASED_NS];
    if (granted < 0)
        return -1;
    if (b[RELEASED] != hold_index - 1 || took_ns < 0)
        return fail(c, 0, "both contenders held the lock at once", 0);
    if (b[RELEASED_NS] - b[REQUESTED_NS] < MIN_WAIT_NS)
        return fail(c, 0, "the lock was released before this contender was waiting", 0);
    return took_ns;
}

static int release(struct contender *c, board b, int64_t hold_index)
{
    enum round how = hold_index < b[LAST] ? PASS_ON : DROP;
    b[RELEASED_NS] = now_ns();
    b[RELEASED] = hold_index;
    int released = run_round(c, how);
    return released ? released : fail(c, 0, "the lock was lost before its release", 0);
}

/* handoff_baseline.py uses this size to check that its ctypes structure matches. */
int32_t handoff_size(void)
{
    return sizeof(struct contender);
}

/* Takes every second hold, and stores the durations of the hand-offs to this contender, except the first, in
 * `took_ns`.  Returns their number, or -1 with the reason in c->error. */
int64_t handoff_run(struct contender *c, int64_t *cells, int64_t *took_ns)
{
    board b = (board)cells;
    int64_t done = 0;
    for (int64_t hold_index = c->number; hold_index <= b[LAST]; hold_index += 2) {
        if (hold_index) {
            int64_t took;
            if (await_holder(c, b, hold_index) < 0 || (took = acquire(c, b, hold_index)) < 0)
                return -1;
            if (hold_index > 1)
                took_ns[done++] = took;
        } else {
            int granted = try_once(c);
            if (granted <= 0)
                return granted < 0 ? -1 : fail(c, 0, "somebody else holds the lock", 0);
        }
        b[HELD] = hold_index;
        if (await_waiter(c, b, hold_index) < 0 || release(c, b, hold_index) < 0)
            return -1;
        sleep_ns(DELAY_AFTER_RELEASE_NS);
    }
    return done;
}
