# The acquire and the release of an uncontended lock, with all arguments that never change.

cdef int known_generation = 1   # the last process generation that redbolt._base.process knows


def know_generation():
    """Record that the Python side has noticed a fork."""
    global known_generation
    known_generation = rb_generation


_process.on_fork(know_generation)


cdef enum:
    RECEIPT_KEY = 2  # its index among the arguments of a release


cdef class FastPath:
    """Acquire and release for an uncontended lock; see `redbolt._engine.FastPath`."""

    cdef Engine engine
    cdef bytes key
    cdef tuple extra
    cdef Settings settings
    cdef int delete, delete_receipt

    def __cinit__(self, Engine engine not None, spec, delete, delete_receipt):
        self.engine = engine
        self.key = <bytes?>spec.key
        self.extra = <tuple?>spec.extra
        self.settings = read_settings(spec)
        self.delete = delete.index
        self.delete_receipt = -1 if delete_receipt is None else delete_receipt.index

    def acquire(self, votes, bytes token=None, bytes label=None):
        """Try once to acquire the lock, with the given token or a new one that has this label. None: nothing was sent,
        and the caller has to use the general path.
        """
        cdef Request r
        if known_generation != rb_generation or delegate is not None or not self.key:
            return None
        self.engine.new_attempt(&r, -1)
        if token is None and label is not None:
            token = fresh_token(label)
            r.fresh = True
        run_try(&r, <Votes?>votes, self.key, token, self.settings, self.extra)
        return (<Votes>votes).verdict == GRANTED

    def release(self, tuple args not None, int64_t maybe_written):
        """Delete the token. True: it was there, and a quorum has confirmed the delete; else the votes. None: nothing
        was sent, and the caller has to use the general path.
        """
        cdef Request r
        cdef Votes votes
        if known_generation != rb_generation or delegate is not None:
            return None
        if self.engine.generation != rb_generation:
            self.engine.set_up()
        memset(&r, 0, sizeof(r))
        set_ask(&r, self.delete, self.key, args, self.settings.quorum, self.settings.node_timeout_ns, maybe_written)
        self.engine.run(&r)
        if r.verdict == GRANTED and r.deleted and not (r.interrupted or r.forked):
            free(r.causes)
            if self.delete_receipt >= 0:
                self.engine.queue(self.delete_receipt, args[RECEIPT_KEY], (), -1, True)
            return True
        votes = Votes.__new__(Votes)
        votes.token = args[0]
        votes.fill(&r)
        return votes
