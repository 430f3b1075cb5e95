# Dictionary and attribute lookups that remember where they found their value. A `with` statement makes about
# thirty of them; see the "Lock" row of the instruction-count benchmark.
#
# Counterparts: none.

from cpython.dict cimport PyDict_Next
from cpython.ref cimport PyObject
from cython cimport final

cdef extern from *:
    """
    static inline PyObject *rb_read_slot(PyObject *slot, PyObject *instance) {
        return Py_TYPE(slot)->tp_descr_get(slot, instance, NULL);
    }
    """
    # Read an attribute that is declared in `__slots__`, given its descriptor and the instance.
    object read_slot "rb_read_slot"(object, object)

cdef enum:
    MISSES_PER_SEARCH = 64


@final
cdef class DictKey:
    """A string key that remembers its position in a dict.

    Only the position is cached, and the key at that position is checked on every read. So the result is
    always that of an ordinary lookup.
    """

    cdef object name
    cdef Py_ssize_t position
    cdef size_t misses

    def __cinit__(self, str name):
        self.name = name

    cdef inline object value_in(self, dict entries):
        """Return ``entries[name]``."""
        cdef Py_ssize_t position = self.position
        cdef PyObject* key
        cdef PyObject* value
        if PyDict_Next(entries, &position, &key, &value) and key == <PyObject*>self.name:
            return <object>value
        self.note_miss(entries)
        return entries[self.name]

    cdef void note_miss(self, dict entries) noexcept:
        """Search for the key's position, but rarely, because dicts of different order may alternate."""
        cdef Py_ssize_t position = 0, following = 0
        cdef PyObject* key
        self.misses += 1
        if self.misses % MISSES_PER_SEARCH != 1:
            return
        while PyDict_Next(entries, &following, &key, NULL):
            if key == <PyObject*>self.name:
                self.position = position
                return
            position = following
