# Reads and writes the `__slots__` of Python classes in place, as the interpreter does once it has specialized.

from cpython.object cimport PyObject_TypeCheck, PyTypeObject
from cpython.ref cimport PyObject, Py_XDECREF

cdef extern from *:
    """
    #include <structmember.h>
    #define rb_slot(instance, offset) ((PyObject **)((char *)(instance) + (offset)))
    #define rb_slot_offset(descriptor) (((PyMemberDescrObject *)(descriptor))->d_member->offset)
    #define rb_is_slot(descriptor) Py_IS_TYPE(descriptor, &PyMemberDescr_Type)
    #define rb_new_instance(kind) PyType_GenericAlloc((PyTypeObject *)(kind), 0)
    """
    PyObject** slot "rb_slot"(object instance, Py_ssize_t offset)
    Py_ssize_t slot_offset "rb_slot_offset"(object descriptor)
    bint is_slot "rb_is_slot"(object descriptor)
    object new_instance "rb_new_instance"(object kind)


cdef Py_ssize_t offset_of(kind, str name) except -1:
    descriptor = getattr(kind, name)
    if not is_slot(descriptor):
        raise TypeError(f"{name} is not a slot of {kind.__name__}")
    return slot_offset(descriptor)


cdef inline object checked(instance, kind):
    """An object whose slots may be used: one of this class."""
    if not PyObject_TypeCheck(instance, <PyTypeObject*>kind):
        raise TypeError(f"expected a {kind.__name__}, not {type(instance).__name__}")
    return instance


cdef int raise_deleted(instance) except -1:
    raise AttributeError(f"an attribute of a {type(instance).__name__} was deleted")


cdef inline object get(instance, Py_ssize_t offset):
    if slot(instance, offset)[0] == NULL:
        raise_deleted(instance)
    return <object>slot(instance, offset)[0]


cdef inline void put(instance, Py_ssize_t offset, value) noexcept:
    cdef PyObject* before = slot(instance, offset)[0]
    Py_INCREF(value)
    slot(instance, offset)[0] = <PyObject*>value
    Py_XDECREF(before)
