# The future of a loop's request. A future of asyncio always schedules its callbacks for the next iteration of the loop,
# which costs more than the request itself; see the row "Lock, task" of the meter. This one can let its task go on in
# the iteration that has read the reply. It is a future-like object, as `asyncio.isfuture` defines it.

from cpython.contextvars cimport PyContext_CopyCurrent

cdef extern from "Python.h":
    int PyContext_Enter(object context) except -1
    int PyContext_Exit(object context) except -1

cdef extern from *:
    """
    /* The current context itself, or None. CPython has a function only for a copy of it. */
    static inline PyObject *rb_current_context(void) {
        PyObject *context = PyThreadState_Get()->context;
        return Py_NewRef(context == NULL ? Py_None : context);
    }
    """
    object current_context "rb_current_context"()

cdef enum FutureState:
    FUTURE_PENDING
    FUTURE_FINISHED
    FUTURE_CANCELLED


@final
cdef class ReplyFuture:
    """Like `asyncio.Future`, whose documentation applies to the methods. It never has an exception."""

    cdef object __weakref__
    cdef public bint _asyncio_future_blocking   # the mark of a future-like object; true while it is passed to a task
    cdef FutureState state
    cdef bint holds_callbacks   # they are not scheduled when it is done
    cdef object loop
    cdef object outcome         # the result, or the message of the cancellation
    cdef list callbacks         # each with its context

    def __cinit__(self, loop_ref, /):
        self.loop = loop_ref()
        self.callbacks = []

    def __repr__(self):
        return f"<ReplyFuture {('pending', 'finished', 'cancelled')[<int>self.state]}>"

    def __await__(self):
        if self.state == FUTURE_PENDING:
            self._asyncio_future_blocking = True
            yield self
        return self.result()

    def get_loop(self):
        return self.loop

    def done(self):
        return self.state != FUTURE_PENDING

    def cancelled(self):
        return self.state == FUTURE_CANCELLED

    cpdef result(self):
        if self.state == FUTURE_FINISHED:
            return self.outcome

        from asyncio import CancelledError, InvalidStateError  # programs with threads do not import asyncio

        if self.state == FUTURE_PENDING:
            raise InvalidStateError("the request has no result yet")
        raise CancelledError() if self.outcome is None else CancelledError(self.outcome)

    def exception(self):
        self.result()
        return None

    def cancel(self, msg=None):
        return self.settle(FUTURE_CANCELLED, msg)

    def add_done_callback(self, callback, /, *, context=None):
        self.callbacks.append((callback, PyContext_CopyCurrent() if context is None else context))
        self.schedule_callbacks()

    def remove_done_callback(self, callback, /):
        before = len(self.callbacks)
        self.callbacks = [entry for entry in self.callbacks if entry[0] != callback]
        return before - len(self.callbacks)

    cdef bint settle(self, FutureState state, outcome) except -1:
        """Finish or cancel it. False if it is done already."""
        if self.state != FUTURE_PENDING:
            return False
        self.state = state
        self.outcome = outcome
        self.schedule_callbacks()
        return True

    cdef int schedule_callbacks(self) except -1:
        """Have the loop call the callbacks, if their time has come."""
        if self.state == FUTURE_PENDING or self.holds_callbacks:
            return 0
        callbacks, self.callbacks = self.callbacks, []
        for callback, context in callbacks:
            self.loop.call_soon(callback, self, context=context)
        return 0

    cdef int release_callbacks(self) except -1:
        """Stop holding the callbacks back, and leave them to the loop."""
        self.holds_callbacks = False
        return self.schedule_callbacks()

    cdef int wake_task(self) except -1:
        """Like `release_callbacks`, but a single callback is called now. Only while the loop calls a reader.

        The loop calls a reader in the same context each time, and a context cannot be entered twice. So that context
        is left meanwhile: the task may run the loop again, as with `nest_asyncio`, and wait for another reply.
        """
        if self.state == FUTURE_PENDING or len(self.callbacks) != 1:
            return self.release_callbacks()

        of_reader = current_context()
        try:
            PyContext_Exit(of_reader)
        except (RuntimeError, TypeError):  # the loop has not entered a context for its reader
            return self.release_callbacks()

        self.holds_callbacks = False
        try:
            callback, context = self.callbacks.pop()
            context.run(callback, self)
        finally:
            PyContext_Enter(of_reader)
        return 0


cdef int set_result(future, result) except -1:
    """Give a future of either kind its result, unless it is done."""
    if type(future) is ReplyFuture:
        (<ReplyFuture>future).settle(FUTURE_FINISHED, result)
    elif not future.done():
        future.set_result(result)
    return 0
