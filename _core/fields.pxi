# Reads the entries of a dict that are nearly always at the same position: the attributes of the locks of one profile, and
# the globals of a module. That takes a third of a look-up by hash; see the row "Lock" of the meter.

from cpython.dict cimport PyDict_Next
from cpython.ref cimport PyObject

cdef extern from "Python.h":
    dict PyObject_GenericGetDict(object instance, void* context)


cdef inline dict vars_of(instance):
    return PyObject_GenericGetDict(instance, NULL)


cdef inline object field(dict entries, str name, Py_ssize_t* position):
    """``entries[name]``. It looks first where it has last found the name; any ``position`` gives the right result."""
    cdef PyObject* key = NULL
    cdef PyObject* value = NULL
    cdef Py_ssize_t at = position[0]
    if PyDict_Next(entries, &at, &key, &value) and key == <PyObject*>name:
        return <object>value
    return find_field(entries, name, position)


cdef object find_field(dict entries, str name, Py_ssize_t* position):
    cdef PyObject* key = NULL
    cdef PyObject* value = NULL
    cdef Py_ssize_t before = 0, at = 0
    while PyDict_Next(entries, &at, &key, &value):
        if key == <PyObject*>name:
            position[0] = before
            break
        before = at
    return entries[name]
