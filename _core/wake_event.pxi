# Wake events: a queued thread sleeps on its event until its predecessor wakes it.
#
# Counterparts: src/redbolt/_redis/pure/wake_event.py.

import threading

cdef unsigned long main_thread = 0
cdef int main_generation = 0


cdef inline bint on_main_thread() except -1:
    """Return whether this is the thread that runs signal handlers, and so has to check for signals."""
    global main_thread, main_generation
    if main_generation != rb_generation:  # in a forked child, the main thread is the one that forked
        main_thread = threading.main_thread().ident
        main_generation = rb_generation
    return PyThread_get_thread_ident() == main_thread


cdef class WakeEvent:
    """An event that one thread waits on, with a deadline on the library's clock.

    A wake-up stays pending until a thread waits. Multiple pending wake-ups count as one.
    """

    cdef rb_event event
    cdef int generation

    def __cinit__(self):
        rb_event_init(&self.event)
        self.generation = rb_generation

    def wait(self, int64_t until_ns):
        """Sleep until woken or until ``until_ns``.

        Return True if a wake-up was consumed, or False on timeout.
        """
        cdef rb_event* wake_event = &self.event
        cdef int64_t max_sleep_ns
        cdef bint woken
        self.reset_if_forked()
        max_sleep_ns = SIGNAL_CHECK_NS if on_main_thread() else MAX_SLEEP_NS
        while True:
            with nogil:
                woken = event_wait(wake_event, until_ns, max_sleep_ns)
            if woken:
                return True
            if rb_now_ns() >= until_ns:
                return False
            if PyErr_CheckSignals() != 0:
                rb_raise()
            self.reset_if_forked()

    def wake(self):
        """Wake the current `wait` call, or the next one if no thread is waiting."""
        cdef rb_event* wake_event = &self.event
        self.reset_if_forked()
        if rb_event_set(wake_event):
            # Release the GIL first; otherwise the woken thread has to sleep again until it gets the GIL. With
            # two threads, a hand-off then takes 6 us instead of 20 us. With a hundred, it takes 15 us instead
            # of 13 us.
            with nogil:
                rb_event_wake(wake_event, 1)

    cdef void reset_if_forked(self) noexcept:
        """In a forked child, reset the count of waiters: the parent's threads do not exist there."""
        if self.generation != rb_generation:
            rb_event_reset(&self.event)
            self.generation = rb_generation


cdef bint event_wait(rb_event* wake_event, int64_t until_ns, int64_t max_sleep_ns) noexcept nogil:
    """Sleep once. Return True if a wake-up was consumed, or False on a timeout or spurious wake-up."""
    # Read the event's state before the clock, so that any later wake-up ends the sleep.
    cdef uint32_t word = rb_event_word(wake_event)
    cdef int64_t left
    if rb_event_consume(wake_event):
        return True
    left = until_ns - rb_now_ns()
    if left <= 0:
        return False
    rb_event_sleep(wake_event, word, min(left, max_sleep_ns))
    return rb_event_consume(wake_event)
