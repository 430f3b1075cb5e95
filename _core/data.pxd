# Declares the data structures of the core. What protects what:
#   Engine_.mutex    the idle connection sets, the list of all sets, and the counts `loops` and `closings` (taken
#                    before the mutex of a Connection or NodeState)
#   Connection.mutex its output and its pending replies; only the owner reads from the socket (taken before the
#                    mutex of a NodeState)
#   NodeState.mutex  addresses, pending undos, causes, back-off; plain ints (`unresponsive`, `variant`) may be read
#                    without it
#   ConnectionSet    used by its thread, or if idle by a thread that holds the engine's mutex; any thread may use
#                    `flags` and `sleeps`
#   LoopRequest      the GIL, as for all fields of an event loop's connection set that other threads do not use
#   renewal_mutex    all renewed leases and the engines' heaps of them; a thread that sends a command for a renewed
#                    lease holds it (taken before an engine's mutex)
#   agent_mutex      the list of engines (taken before any of these)
#   retired_mutex and start_mutex: no other mutex is taken while one of them is held
from libc.stdint cimport int8_t, int64_t, uint64_t, uint32_t, uint8_t
from system cimport pthread_mutex_t, pthread_t, rb_event, sockaddr_storage, socklen_t
from hiredis cimport rb_reply, redisReader
from tls cimport rb_tls, rb_tls_settings

cdef enum:
    MAX_NODES = 64
    MAX_PENDING_UNDOS = 1024
    MAX_COMMANDS = 112
    MAX_VARIANTS = 4
    MAX_CHUNKS = 20
    MAX_ARGS = 8
    MAX_ADDRESSES = 8
    CAUSE = 200
    CONSTANT = -1
    PACKED = -2

# ---- commands ----

cdef struct Chunk:              # constant bytes, or one argument
    int argument                # CONSTANT, or PACKED: the last argument stands for any number of words
    int length
    const char* bytes

cdef struct Variant:
    int chunks
    int words                   # without those of a PACKED argument
    Chunk chunk[MAX_CHUNKS]

cdef struct PreparedCommand:
    int decoder
    int variants
    int native                  # this many leading variants are plain commands, not scripts
    int writes
    int argument_count          # how many arguments it needs, with the key
    int packed_argument         # the number of its PACKED argument, 0: none
    int deletes
    int tries
    int undo                    # the command that undoes it, below 0: none
    int after                   # index of the argument with another token whose writes it must follow, 0: none
    Variant variant[MAX_VARIANTS]

cdef struct Text:               # growable bytes
    char* bytes
    size_t length
    size_t room

cdef struct Bytes:              # borrowed bytes
    const char* bytes
    size_t length

# ---- connections ----

cdef struct PackedCommand:      # a command in the variant that works on every node; pending replies share it
    int refs
    int command
    uint64_t tag
    uint64_t replaces           # the tag of another token that it deletes, 0: none
    uint64_t key_hash
    int64_t expires_ns
    bint undoes_write           # on a retired connection: the unanswered command was not itself a delete
    int failed                  # it was answered with an error, and is in `NodeState.late_undo` until it is done
    int64_t repeat_ns           # when a failed one becomes a pending undo again; 0: it is under way
    PackedCommand* next         # in `NodeState.late_undo`
    size_t length
    char bytes[1]

cdef struct RenewedLease:       # a lease that the agent renews
    int refs                    # held by its Renewal and by the pending replies of its requests
    Engine_* engine
    int command                 # renews it; below 0: the lease is not renewed, only its end is reported
    int restore                 # restores the token on a node that lost it, below 0: none
    int64_t lease_ms
    int quorum
    int64_t drift_ns
    int64_t node_timeout_ns
    int64_t until_ns
    int64_t max_validity_ns     # no renewal is valid for longer than this
    int64_t started_ns
    int64_t length_ms
    int64_t valid_until_ns      # atomic, as are all fields that a Renewal reads
    uint64_t maybe_written
    uint64_t tag
    int place                   # index in the heap, below 0: not in it
    int64_t due_ns
    int64_t slack_ns            # it may be done this much earlier, together with others
    int paused
    int stopped
    int lost
    int renewed
    int failed
    int failures                # since the last renewal
    int64_t retry_ns
    uint64_t request            # number of the request that runs or ran last
    int64_t request_started_ns
    int64_t request_ends_ns       # votes count until then
    int64_t ttl_ms              # the TTL that this request sets
    int running                 # the request has no verdict yet
    int granted
    uint64_t open               # a bit per node that has not voted yet
    uint64_t waiting            # a bit per node of `open` whose connection is still being made
    uint64_t sent               # a bit per node that may execute the request
    uint64_t yes
    uint64_t no
    uint64_t answered           # `yes` and `no`
    uint64_t restored           # a bit per node where the token was restored
    RenewedLease* next_voted
    int voted                   # it is on the list of leases with uncounted votes
    rb_event* wake_event        # set when the lease is lost, or NULL
    rb_event moved              # where `Renewal.wait` sleeps
    size_t key_length
    size_t token_length
    char bytes[1]               # the key, then the token

cdef struct ServerRun:          # one run of a server, from start to exit; never freed, shared by all engines
    uint64_t server
    uint64_t id
    int64_t born_ns             # the latest time at which it may have started
    int64_t replied_ns          # when it last replied (atomic)
    ServerRun* next

cdef struct Miss:               # see `Engine.missed_undos`
    uint64_t key_hash
    uint64_t tag
    int64_t sent_ns

cdef struct PendingReply:       # a reply that is expected, and what it is for
    uint64_t request            # number of the request that waits for it, 0: none
    uint64_t tag                # of the token written, 0 for reads
    uint64_t replaces           # of the token that the new one replaces, 0: none
    int64_t sent_ns
    int64_t due_ns              # the node is unresponsive if it has not replied by then
    uint32_t size               # of the command
    int8_t command              # below 0: a handshake command
    uint8_t variant
    uint8_t is_trial            # it only finds out whether the node has the variant
    uint8_t is_first_undo       # no repetition, so its reply tells whether the token was there
    uint8_t shares              # the reply, that of a WAIT, also belongs to the next pending reply
    PackedCommand* undo         # for an attempt its undo, for other writes the command itself: sent if necessary
    uint64_t key_id             # for a TTL query: the id of the key in the event, 0: no event
    RenewedLease* lease         # the lease that this renews, with the request `request`; only on renewal connections
    LoopRequest* loop_request   # the request that waits for it; only on loop connections

cdef enum ConnState:
    CLOSED = 0
    RESOLVING
    CONNECTING
    HANDSHAKE
    READY

cdef struct Connection:
    pthread_mutex_t mutex
    int state
    int fd
    int node                    # index of its node in the engine
    int kind                    # kind of its connection set
    int address                 # how many addresses of the node were tried before this one
    int place                   # index of the address in use
    int shaking                 # handshake replies that have not arrived yet
    int64_t node_timeout_ns     # how long connecting may take
    int64_t opened_ns           # when connecting, or the check after a pause, began
    int64_t born_ns             # when the connection was begun
    int64_t replied_ns          # it is known to have worked at this time
    int64_t step_ns             # when the current step is given up and the next one is tried; 0: never
    int age                     # `age` of its node when it was begun
    int faults                  # `faults` of its node when it was last known to work
    int64_t again_ns            # when to call connect() again (the socket's backlog was full), 0: not needed
    int64_t held_ns             # queued commands wait until then for another command to join, 0: they do not wait
    int64_t grants_ns           # an acquire sent earlier is not granted: the server has just started
    ServerRun* run              # the server run that it is connected to, if its node has a grace period
    int has_replied             # a reply has arrived
    int was_accepted            # a reply has shown that its node has accepted it
    int has_refusal             # an error came before that, which is the `refusal` of its node
    int lookups                 # `lookups` of its node when it began to connect
    int degraded                # it ends because of something optional, which the next connection leaves out
    int is_probed               # it was idle, and a PING checks whether it still works
    int drains                  # it is connected to the wrong server: it ends when all replies have arrived
    int reopens                 # the event loop's thread has to open it again
    int stolen                  # the program closed its descriptor
    int alone                   # it ends because of a temporary error, which does not count against its node
    int wanted                  # an event is to report that it is ready
    int trusted                 # its node was known to be reachable when it became ready
    int probes                  # it finds out whether its node is reachable, and other connects wait for the result
    int has_unproven            # an unanswered delete may have a variant that the node does not know
    int silent                  # an overdue reply was reported
    int unneeded                # it is closed for a reason that does not count against its node
    int gathers                 # writes are only added to the output buffer; 2: something was added
    int listened                # the events that the event loop listens for on its descriptor
    int extended                # how often the time limit for connecting was extended
    int leaves                  # the loop has to stop listening to the old descriptor first; then
    int left_fd                 # this descriptor is closed,
    RetiredConnection* left     # or this connection is retired, if it is not NULL
    uint64_t channel            # hash of the channel that it subscribed to last; 0: none
    uint8_t[MAX_COMMANDS] proven  # a bit per variant: answered on this connection
    uint8_t[MAX_COMMANDS] loaded  # the script was sent whole
    int is_counted              # in `sockets` of its node
    int was_refused             # it ends because its node is full
    int tests_limit             # it is opened although its node is full
    int64_t tests_until_ns      # if not 0: another connection works, so that test is given up then
    int yields                  # an event loop sends no more requests on it, since others wait for its socket
    int64_t looked_ns           # when it last looked for a spare socket; 0: it does not wait for one (NodeState.mutex)
    Connection* next            # among the waiters or the spare sockets of its node (NodeState.mutex)
    int has_trial               # one is unanswered
    size_t fed                  # bytes since the last complete reply
    uint64_t skips              # bytes still to come of a value that is too long
    rb_tls* tls                 # its TLS session, or NULL
    redisReader* reader
    rb_reply reply
    Text out
    int recv_blocks             # a recv() without MSG_DONTWAIT waits for one slice
    Text unconfirmed            # a PendingReply for each write in `out` whose WAIT is not queued yet
    PendingReply* reply_slot    # ring buffer
    uint32_t first
    uint32_t slots
    uint32_t room
    size_t backlog              # bytes of unanswered commands
    size_t most_backlog         # beyond this, no command is added

cdef struct NodeState:
    int refs
    pthread_mutex_t mutex
    char[CAUSE] error           # the latest one, for `redbolt._engine.setup_faults`
    int is_unix
    char host[256]
    char port[8]
    char path[108]
    int addresses
    sockaddr_storage address[MAX_ADDRESSES]
    socklen_t address_size[MAX_ADDRESSES]
    int turn                    # index of the address to try first
    void* discovery             # finds the host and the port, see redbolt._clients.discovery; or NULL
    int resolving
    bint is_outdated            # a change of address was reported after the latest lookup began
    bint needs_lookup           # a connection has failed or ended since the latest lookup began
    int lookups                 # how many have ended (atomic)
    int64_t renames_ns          # until then, a connect waits for a running name lookup
    int64_t settled_ns          # until then, other addresses for a host name do not count as a move
    int numeric
    char resolve_error[CAUSE]
    Text[8] handshake           # 0: complete; + 1: without HELLO; + 2: without the name of the connection
                                # 4: for a key tracker; + 1: with CLIENT TRACKING; + 2: as above
    int[8] handshakes           # number of commands in each
    int says_hello
    int says_name
    int64_t grants_ns           # the latest `grants_ns` of its connections
    rb_tls_settings* tls        # NULL: connections without TLS
    int has_tls                 # a TLS handshake with it has succeeded
    int is_plain                # it was found to have no TLS
    int plain_place             # index of the address that is being checked for that, below 0: none
    uint64_t server             # hash of the node's identity
    int64_t grace_ns            # for this long after its start the server may not grant a lock; 0: no limit
    int no_hello
    int no_name                 # it does not permit connection names
    int no_push                 # it does not support push messages
    int no_tracking             # it does not support CLIENT TRACKING
    int64_t connect_ns          # how long a request waits for a connect at most; 0: no separate limit
    int unresponsive
    int age                     # how often all of its connections became doubtful
    int faults                  # how often one of its connections has timed out, was reset or could not be made
    int64_t refuses_ns          # until then, an error that says "wrong server" is its answer, also on new connections
    int no_ping
    int unreachable             # a connect has failed since it was last reachable
    char cause[CAUSE]
    int unconfirmed             # it ended a connection and has not replied since
    int64_t next_ns             # the earliest time of the next connect
    int64_t* next_connect_ns    # the same for all engines of the process; 0: the node is reachable (atomic)
    int64_t back_off_ns
    uint8_t variant[MAX_COMMANDS]
    uint8_t answered[MAX_COMMANDS]  # a bit per variant: the node has answered it with something other than an error
    uint8_t stood_in[MAX_COMMANDS]  # it was sent in place of an unproven plain variant
    int64_t full_ns             # since when it has refused all new connections; 0 if it accepts them (atomic)
    int64_t retry_ns            # when the next connect may be tried (atomic)
    char refusal[CAUSE]         # how it last refused one
    int sockets                 # for requests: open, spare or being opened (atomic)
    int working_sockets         # those of them that it has accepted (atomic)
    int spares
    Connection* last_spare      # a stack of connections of no set
    Connection* first_waiter    # a list of those that wait for a spare socket
    int no_trials               # it has hung up on one
    int hang_ups                # handshakes of key trackers in a row on which it closed the connection
    int64_t track_again_ns      # when `no_push` and `no_tracking` end if a hang-up has set them; else 0
    int64_t lacks_ns            # since when it is known to lack a feature, 0: it lacks none
    PackedCommand* pending_undo[MAX_PENDING_UNDOS]
    int pending_undos
    Text misses                 # a Miss for each of the latest such undos that have not found their token
    PackedCommand* late_undo    # a list with a reference to each late undo; one that has no other reference is done,
                                # unless it waits to be repeated

cdef struct Event:              # an event of a key tracker
    int what
    int node
    uint64_t key_id
    int64_t value

cdef struct ConnectionSet:
    int kind                    # ORDINARY, PLAIN_WATCH or TRACKING_WATCH
    int taken_at                # `closings` of the engine when it came into use
    Text events                 # of a key tracker: each Event, and the text of a message behind it
    size_t taken                # bytes of them that the adapter has got
    uint64_t overflowed         # a bit per node whose events found no room
    ConnectionSet* next_idle
    ConnectionSet* next
    Connection* conn
    Request* running            # the request of its thread, or NULL
    pthread_t extender          # that thread, while `is_extending` (Engine_.mutex)
    int is_extending            # its request writes a token, and neither acquires nor deletes
    uint64_t late               # a bit per token hash that may have an unanswered write here (Engine_.mutex)
    uint64_t late_since         # the bits that other threads added since its user last checked (Engine_.mutex)
    int64_t used_ns
    Text packed[MAX_VARIANTS]
    uint64_t packed_for[MAX_VARIANTS]  # number of the request that it was packed for
    int64_t claimed             # its event loop is in a call, or the agent is taking its sockets (atomic)
    int of_loop                 # it belongs to an event loop; the fields below are for the loop's requests
    LoopRequest* requests       # the running requests, oldest first
    LoopRequest* last_request
    LoopRequest* voted          # requests with uncounted votes
    LoopRequest* last_voted
    LoopRequest* done           # decided requests whose result was not delivered yet
    LoopRequest* last_done
    int gathered                # output waits to be flushed
    int64_t gathered_ns         # since when
    int asked                   # how many requests began in this iteration of the loop
    int lone                    # the last iteration had only one request and no other ran: the next is sent at once
    int64_t hurried_ns          # the earliest timeout that was shortened since the timers were set; 0: none
    int finished                # a request has ended, so the agent may have to check nodes

cdef struct Engine_:
    pthread_mutex_t mutex
    int nodes
    NodeState** node
    int has_errors              # some node has a new `error` (atomic)
    int64_t request_ns            # how long recent requests with an adaptive timeout took, 0: there was none (atomic)
    int[MAX_NODES] order       # the order in which nodes are written to
    ConnectionSet* idle
    int loops                   # loop connections in use, without key trackers
    int closings                # how often the engine was closed
    int64_t closed_ns           # when it was last closed
    uint64_t undos_at_close     # a bit per node that had pending undos at that time
    int used_at                 # `closings` when the engine was last used
    ConnectionSet* all
    ConnectionSet* renewal_set  # the agent's set for renewals; in `all`, and never idle
    RenewedLease** leases       # heap, ordered by due time (renewal_mutex)
    int lease_count
    int lease_room
    RenewedLease* voted         # leases with uncounted votes; empty whenever renewal_mutex is free
    uint64_t waiting            # a bit per node whose connection renewals wait for (renewal_mutex)
    size_t[MAX_NODES] queued_bytes  # bytes to send when the connection is ready (renewal_mutex)
    int64_t refused_ns          # when a node last refused a connection; 0: not of late (atomic)
    int64_t used_ns
    int64_t idle_ns             # when it was created, or the last use of the connection sets that it no longer has
    Engine_* next               # in the agent's list

cdef struct LateReplies:        # the replies on a retired connection, as far as they tell of its deletes
    rb_tls* tls
    redisReader* reader
    rb_reply reply
    uint32_t count
    uint32_t taken
    PackedCommand* deletes[1]   # for each reply a reference to its delete, or NULL

cdef struct RetiredConnection:
    LateReplies* late_replies   # NULL: they are discarded
    int fd
    int64_t until_ns
    int64_t repeat_ns           # when its undos are also sent on another connection; 0: that was done
    NodeState* node
    Text out
    int shut
    int pending_undos
    PackedCommand** pending_undo
    RetiredConnection* next

cdef struct Request:
    Engine_* engine
    uint64_t number
    LoopRequest* loop_request   # the loop request that contains it, or NULL
    int measured                # its timeout was adaptive, so its duration counts for later ones
    int64_t grace_ns            # how long it waits after a quorum has answered; 0: until its timeout
    int is_hurried              # that has shortened its timeout
    ConnectionSet* conn_set
    int command
    int args
    Bytes arg[MAX_ARGS]        # 0: the key, 1: the token or first argument
    Bytes pipelined            # packed commands that are sent right behind it
    int pipelined_count
    int least                   # the last pipelined command says how many replicas have the write; that many have to
    Text replies                # to the pipelined commands; see `add_reply`
    uint64_t held_back          # a bit per node that said yes, while replies to the pipelined commands are missing
    uint32_t[MAX_NODES] missing  # replies to pipelined commands, by node
    uint8_t[MAX_NODES] variant # that was sent last, by node; with pipelined commands only
    uint64_t tag
    Bytes ahead                 # see `redbolt._engine.Votes`; empty once it is sent
    int awaits_all              # see `redbolt._engine.Votes`
    int asking                  # it follows an ASKING: the node gets its slot, but does not have it yet
    int fresh                   # the token is new, so it has no unanswered writes
    uint64_t follows            # hash of the token whose unanswered writes must come first, 0: none
    uint64_t behind             # a bit per node where it was queued behind such a write, on another connection set
    int quorum
    uint64_t maybe_written      # a bit per node that may have the token; the others are not asked
    uint64_t asked              # a bit per node that takes part
    uint64_t stood_in           # a bit per node that got another variant than its best
    uint64_t rejected           # a bit per node whose error proves that it was not executed
    uint64_t doubted            # a bit per node that may have executed it in spite of an error
    uint64_t reached            # when it has ended: a bit per node that may have executed it
    int64_t node_timeout_ns
    int64_t undo_life_ns        # how long its undo is kept
    int64_t valid_ns            # of an acquire attempt: the lease length less drift
    int waits                   # 0: the caller does not wait for the replies
    int held                    # it is sent with the next command on its connection
    int generation
    PackedCommand* undo
    int64_t started_ns
    int64_t ended_ns
    int yes
    int no
    int deleted
    int verdict
    uint64_t sent               # a bit per node that it was sent to or queued for
    uint8_t vote[MAX_NODES]
    char* causes                # nodes x CAUSE bytes, or NULL if there are no causes
    int too_late                # of an acquire attempt: a quorum voted yes, but no validity was left
    int interrupted
    int forked

cdef struct LoopRequest:        # a request on loop connections
    Request request
    int refs                    # held by the list of running or decided requests, the list of requests with
                                # uncounted votes, its Votes, and its pending replies
    int running
    int voted                   # it is on the list of requests with uncounted votes
    int tries                   # it was started by `attempt`
    int64_t due_ns
    Text arguments              # the bytes that its arguments point to
    LoopRequest* next           # in the list of running or decided requests, or in the free list
    LoopRequest* previous
    LoopRequest* next_voted
    void* votes                 # the Votes to fill; NULL when that is done
