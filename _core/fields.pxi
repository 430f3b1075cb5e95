# The fields of a `Lease` and of a `Block`, declared so that the native steps need not look them up by name.
# This is the Cython implementation of `redbolt._holders.fields`, which documents each field.
#
# tests/operations/steps/test_cython_parity.py fails if the two implementations differ in their fields or
# defaults.

from cython cimport auto_pickle


@auto_pickle(False)  # `Lease.__getstate__` pickles these fields
cdef class LeaseFields:
    cdef public object key, value, token_exposed, fence, fence_agreed
    # Fields that describe the lease's holder.
    cdef public object owner, generation, count, blocks, holds, in_transaction, _lock, _caller, _is_of_block, _offers
    # Fields used to look up the lease within this process.
    cdef public object _engine, _table, _queue_key, _holder_key
    # State of an acquire in progress.
    cdef public object _label, _votes, _previous, _previous_holds, _is_busy
    # Fields that determine how long the lease is valid.
    cdef public object acquired_ns, first_written, max_validity_ns, renewal, renewal_terms
    cdef public object _length_ms, _started_ns, _valid_until_ns, _guards, _abandoned
    # Fields that track the release or loss of the lease.
    cdef public object on_lost, receipt_key, release_unknown, _loss_code, _is_handed_off, _end_event, _awaited
    cdef public object _awaits_retry

    def _set_defaults(self):
        self.set_defaults()

    @final
    cdef int set_defaults(self) except -1:
        """Initialize the fields whose default is not None."""
        self.key = b""
        self.value = b""
        self.token_exposed = False
        self.fence_agreed = True
        self.owner = 0
        self.generation = 0
        self.count = 1
        self.blocks = 0
        self.in_transaction = False
        self._is_of_block = False
        self._holder_key = 0
        self._label = b""
        self._is_busy = False
        self.acquired_ns = 0
        self.first_written = 0
        self._length_ms = 0
        self._started_ns = 0
        self._valid_until_ns = 0
        self._abandoned = False
        self.receipt_key = b""
        self.release_unknown = False
        self._loss_code = 0
        self._is_handed_off = False
        self._awaited = False
        self._awaits_retry = False
        return 0


@auto_pickle(False)
cdef class BlockFields:
    cdef public object anchor, caller, lease, watch


cdef inline object new_object(type kind):
    """Create an instance without calling ``__init__``. Its declared fields are None."""
    return kind.__new__(kind)
