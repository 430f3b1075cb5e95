# The `with` block of a lock that is free, and that nothing else in the process uses; see
# `redbolt._holders.fast_blocks`. No Python code runs between a check of the tables and their change, so neither
# another thread nor a signal handler can come in between.

import sys
import threading

from cpython.contextvars cimport PyContextVar_Set, get_value
from cpython.weakref cimport PyWeakref_NewRef
from cython cimport final, freelist, no_gc_clear

cdef extern from "Python.h":
    dict PyObject_GenericGetDict(object instance, void* context)
    void* class_attribute "_PyType_Lookup"(type kind, object name)

cdef int64_t NEVER = _clock.NEVER
cdef object get_frame = sys._getframe
cdef object thread_name = threading.Thread.name
cdef dict of_threading = vars(threading), of_process = vars(_process)


cdef inline dict vars_of(instance):
    return PyObject_GenericGetDict(instance, NULL)


cdef inline object name_of_thread(thread):
    """``thread.name``, without the Python call of the standard property."""
    return thread._name if class_attribute(type(thread), "name") == <void*>thread_name else thread.name


cdef inline bint is_current(block) except -1:
    """Whether `enter_context` keeps a block. The lease of an ordinary one is left to the next ordinary one."""
    if type(block) is not FastBlock:
        return block.anchor is not None
    lease = (<FastBlock>block).lease
    return (<FastBlock>block).anchor is not None and (lease is None or not lease.ended or lease.found_lost)


cdef int enter_context(context, FastBlock block) except -1:
    """As `redbolt._holders.blocks.enter_context`."""
    cdef tuple blocks = get_value(context)
    cdef Py_ssize_t count = len(blocks)
    if count and (count < 16 or not count & (count - 1)):
        blocks = tuple([outer for outer in blocks if is_current(outer)])
    PyContextVar_Set(context, blocks + (block,))
    return 0


cdef int leave_context(context, FastBlock block) except -1:
    """As `redbolt._holders.blocks.leave_context`."""
    cdef tuple blocks = get_value(context)
    cdef Py_ssize_t at
    for at in reversed(range(len(blocks))):
        if blocks[at] is block:
            PyContextVar_Set(context, blocks[:at] + blocks[at + 1 :])
            break
    return 0


@final
cdef class FastBlocks:
    """Begins the fast blocks of one profile; see `redbolt._holders.fast_blocks.FastBlocks`."""

    cdef object shared, terms, thread_kind, wake_event, context, of_thread
    cdef object profile_settings, delete, delete_receipt
    cdef int renew_index, restore_index, delete_index
    cdef Settings settings
    cdef type kind
    cdef tuple plain
    cdef dict holders, names
    cdef bint renewed, has_plain_key, is_reentrant
    cdef int generation

    def __cinit__(self, shared, kind, tuple plain, layout, profile, bint has_plain_key):
        self.shared = shared
        self.holders, self.names = shared.holders, shared.names
        self.context, self.of_thread = shared.context, shared.of_thread
        self.thread_kind = threading.local
        self.kind, self.plain, self.has_plain_key = <type>kind, plain, has_plain_key
        self.terms = profile.options.terms
        self.renewed = self.terms.renewed
        self.profile_settings = settings = profile.settings
        self.settings = read_settings(settings)
        self.delete, self.delete_receipt = layout.delete, layout.delete_receipt
        self.delete_index = self.delete.index
        if self.renewed:
            self.renew_index, self.restore_index = renew_index(settings.renew), restore_index(settings.restore)
        self.is_reentrant = layout.is_reentrant

    cdef inline bint is_same_process(self) except -1:
        """Whether there was no fork that Python has not noticed, and threads have not become greenlets."""
        return known_generation == rb_generation and of_threading["local"] is self.thread_kind

    cdef inline bint is_unused(self, bytes key) except -1:
        return key not in self.names and key not in self.holders

    cdef bint has_plain_methods(self, dict attributes) except -1:
        """Whether no derived class and no test has replaced the methods that a block stands for."""
        for name, method in self.plain:
            if class_attribute(self.kind, name) != <void*>method or name in attributes:
                return False
        return True

    cpdef FastBlock prepare(self, lock, task, bytes commands=None, int count=0):
        """A block of the calling thread, or of a task, whose attempt is not sent yet. None if it cannot be fast."""
        cdef dict attributes = vars_of(lock)
        cdef bytes key = attributes["_key"]
        cdef FastBlock block
        cdef SourceLine place
        if not (key and self.is_unused(key) and self.is_same_process() and self.has_plain_methods(attributes)):
            return None
        block = FastBlock.__new__(FastBlock)
        block.blocks, block.key, block.terms, block.generation = self, key, self.terms, rb_generation
        block.lock = PyWeakref_NewRef(lock, None)
        block.engine = attributes["_engine"]
        block.process_generation = of_process["generation"]
        if self.generation != rb_generation:
            self.wake_event = self.shared.wake_event_of(block.engine)
            self.generation = rb_generation
        try:
            frame = get_frame(1)
        except ValueError:  # only compiled code is above the lock's method
            frame = get_frame(0)
        place = place_of(self.shared, frame)
        block.anchor = self.shared.anchor_of_block() if place.is_between else frame
        if task is None:
            block.caller = getattr(self.of_thread, "caller", None)
            if block.caller is None or block.caller.generation is not block.process_generation:
                block.caller = self.shared.calling_thread()
        else:
            block.caller, block.is_of_task = PyWeakref_NewRef(task, None), True
        if self.has_plain_key:
            name = name_of_thread(block.caller.thread) if task is None else task.get_name()
            block.value = fresh_token(place_label(self.shared, name, frame, place))
        else:
            block.layout = lock._make_layout(key, block.engine.nodes)
            block.value = block.layout.new_token() if block.layout.makes_tokens else fresh_token()
        block.votes = block.engine.votes(commands, count) if count else Votes.__new__(Votes)
        block.in_transaction = commands is not None
        return block

    def enter(self, lock, list begun not None, bytes commands=None, int count=0):
        """Acquire the lock for the calling thread, and begin its block."""
        cdef FastBlock block = self.prepare(lock, None, commands, count)
        if block is None:
            return False
        begun.append(block)
        block.attempt(block.engine)
        return block.begin(lock)


@final
@freelist(8)
@no_gc_clear  # __dealloc__ needs the tables
cdef class FastBlock:
    """One block and its lease; see `redbolt._holders.fast_blocks.FastBlock`."""

    cdef FastBlocks blocks
    cdef object lock, engine, kept_lock
    cdef int generation
    cdef bint is_of_task, is_open
    cdef readonly bytes key, value
    cdef readonly Votes votes, release_votes
    cdef readonly object renewal, terms, layout, process_generation
    cdef readonly bint in_transaction, has_ended
    cdef public object anchor, caller, owner, state, lease, lock_state, receipt_key

    def __dealloc__(self):
        if self.is_open and self.blocks.holders is not None:  # its lock object is gone
            self.unlist()

    cdef int unlist(self) except -1:
        if self.blocks.holders.get(self.key) is self.lock:
            del self.blocks.holders[self.key]
        return 0

    cpdef attempt(self, sender):
        """Send the attempt. A task awaits the result."""
        cdef FastBlocks b = self.blocks
        cdef Request r
        extra = () if self.layout is None else self.layout.extra
        if isinstance(sender, Engine):
            (<Engine>sender).new_attempt(&r, -1)
            r.fresh = True  # no connection has to be searched for an earlier write of the token
            run_try(&r, self.votes, self.key, self.value, b.settings, extra)
            return None
        return sender.attempt(self.votes, self.key, self.value, b.profile_settings, extra)

    cpdef bint begin(self, lock) except -1:
        """Begin the block if the attempt was granted, and the name is still unused."""
        cdef FastBlocks b = self.blocks
        cdef Votes votes = self.votes
        cdef dict attributes = vars_of(lock)
        if votes.verdict == GRANTED and b.renewed:
            self.renewal = self.start_renewal()
        if votes.verdict != GRANTED or not b.is_unused(self.key):
            self.stop()
            return False
        b.holders[self.key] = self.lock
        attributes["_fast_block"] = self
        self.is_open = True
        if not self.is_of_task and b.is_reentrant:
            self.kept_lock = lock  # the hold outlives this object: the caller may go on through another one
        if not self.is_of_task:
            enter_context(b.context, self)
        return True

    cdef object start_renewal(self):
        cdef FastBlocks b = self.blocks
        cdef Votes votes = self.votes
        if isinstance(self.engine, Engine) and b.is_same_process():
            return (<Engine>self.engine).start_renewal(
                self.key, self.value, b.settings, votes.maybe_written, votes.started_ns, votes.valid_until_ns,
                NEVER, b.renew_index, b.restore_index, b.wake_event,
            )  # fmt: skip
        return self.engine.renew(self.key, self.value, b.profile_settings, votes, NEVER, b.wake_event)

    cdef inline bint is_as_granted(self) noexcept:
        """Whether no renewal was sent, so that the votes of the attempt still tell which nodes have the token."""
        if type(self.renewal) is Renewal:
            return rb_load64(&(<Renewal>self.renewal).k.round_started_ns) == 0
        return self.renewal is None

    cdef bint is_valid(self) except -1:
        """Whether the lease is valid, and no renewal is undecided."""
        if self.renewal is None:
            return rb_now_ns() < self.votes.valid_until_ns
        if self.is_as_granted():
            return rb_now_ns() < rb_load64(&(<Renewal>self.renewal).k.valid_until_ns)
        return not (self.renewal.lost or self.renewal.awaits_quorum)

    cdef int stop(self) except -1:
        self.anchor = self.kept_lock = None
        if type(self.renewal) is Renewal:
            (<Renewal>self.renewal).stop()
        elif self.renewal is not None:
            self.renewal.stop()
        return 0

    def claim(self):
        """Keep the block from ending by itself, to promote it. False if it has ended."""
        self.is_open, self.kept_lock = False, None
        return not self.has_ended

    def left(self, task):
        """Seconds of validity, if the caller is inside this block. 0.0: the lease has to be asked."""
        cdef FastBlocks b = self.blocks
        cdef int64_t until_ns
        if self.generation != rb_generation or not b.is_same_process():
            return 0.0
        if task is not None:
            task = PyWeakref_NewRef(task, None)  # an object has only one weak reference without a callback
        if self.caller is not (task if self.is_of_task else getattr(b.of_thread, "caller", None)):
            return 0.0
        if not self.is_open or not (self.is_of_task or self in get_value(b.context)):
            return 0.0
        until_ns = self.votes.valid_until_ns if self.renewal is None else self.renewal.valid_until_ns
        return max(0, until_ns - rb_now_ns()) / 1e9

    cpdef bint end(self, lock) except -1:
        """End the block, if all that is left to do is to delete the token or to commit."""
        cdef FastBlocks b = self.blocks
        cdef dict attributes = vars_of(lock)
        if self.generation != rb_generation or not b.is_same_process() or not b.has_plain_methods(attributes):
            return False
        if not self.is_valid():
            return False
        if not self.is_open or self.key in b.names:
            return False
        self.is_open, self.has_ended = False, True
        self.unlist()
        del attributes["_fast_block"]
        if self.in_transaction:
            self.anchor = self.kept_lock = None
        else:
            self.stop()
        if not self.is_of_task:
            leave_context(b.context, self)
        return True

    cdef bint is_answered(self, Engine engine) except -1:
        """Whether the only write of the token was the attempt, which the only node has answered."""
        if self.generation != rb_generation or engine.e.nodes > 1 or self.in_transaction:
            return False
        return self.is_as_granted()

    cpdef release(self, sender):
        """Send the delete. A task awaits the result."""
        cdef FastBlocks b = self.blocks
        cdef Request r
        cdef Settings* s = &b.settings
        cdef int64_t written = self.votes.maybe_written
        if not self.is_as_granted():
            written |= <int64_t>self.renewal.maybe_written
        arguments = (self.value,) if self.layout is None else self.layout.release(self)[1]
        self.release_votes = Votes.__new__(Votes)
        if isinstance(sender, Engine) and self.is_answered(<Engine>sender):
            memset(&r, 0, sizeof(r))
            prepare_ask(&r, self.release_votes, b.delete_index, self.key, arguments, s.quorum, s.node_timeout_ns, written)
            r.fresh = True  # saves a search of all threads' connections, under the engine's mutex
            (<Engine>sender).run(&r)
            self.release_votes.fill(&r)
            return None
        return sender.round(self.release_votes, b.delete, self.key, arguments, s.quorum, s.node_timeout_ns, written)

    cpdef bint is_released(self, sender) except -1:
        """Whether the delete was confirmed, and nobody in the process has come for the lock meanwhile."""
        if self.release_votes.verdict != GRANTED or not self.release_votes.deleted or self.key in self.blocks.names:
            return False
        if self.receipt_key:
            sender.post(self.blocks.delete_receipt, self.receipt_key, ())
        return True

    def exit(self, lock):
        """End the block of a thread, and release the lock."""
        if not self.end(lock):
            return False
        self.release(self.engine)
        return self.is_released(self.engine)
