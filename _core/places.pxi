# Cache of the call sites that acquire locks. A cache lookup is faster than reading a frame's function, module
# and line number.

from cpython.ref cimport PyObject, Py_XDECREF
from cython cimport final

cdef extern from "Python.h":
    ctypedef struct PyFrameObject
    int PyFrame_GetLasti(PyFrameObject* frame)
    object frame_code "(PyObject*)PyFrame_GetCode"(PyFrameObject* frame)
    PyFrameObject* PyEval_GetFrame()
    PyFrameObject* PyFrame_GetBack(PyFrameObject* frame)

cdef enum:
    PLACES = 251

cdef list places = [None] * PLACES  # a direct-mapped cache
cdef object labels = None           # `redbolt._holders.labels`, imported on first use


@final
cdef class SourceLine:
    """A call site (one bytecode instruction), with the label of its latest caller."""

    cdef object code, line, caller
    cdef bytes label
    cdef int instruction
    cdef bint is_between, is_skipped


cdef inline object current_frame():
    """Like ``sys._getframe()``, without a call through the interpreter."""
    cdef PyFrameObject* frame = PyEval_GetFrame()
    if frame == NULL:
        raise ValueError("no Python code is running")
    return <object><void*>frame


cdef inline object frame_above(frame):
    """Return ``frame.f_back``."""
    cdef PyFrameObject* back = PyFrame_GetBack(<PyFrameObject*>frame)
    if back == NULL:
        return None
    above = <object><void*>back
    Py_XDECREF(<PyObject*>back)
    return above


cdef SourceLine place_of(frame):
    global labels
    code = frame_code(<PyFrameObject*>frame)
    cdef int instruction = PyFrame_GetLasti(<PyFrameObject*>frame)
    cdef size_t slot = (<size_t><void*>code + <size_t>instruction) % PLACES
    cdef SourceLine place = <SourceLine>places[slot]
    if place is None or place.code is not code or place.instruction != instruction:
        from redbolt._holders import blocks, labels

        place = SourceLine.__new__(SourceLine)
        place.code, place.instruction, place.line = code, instruction, frame.f_lineno
        place.is_between = code.co_name in blocks.BETWEEN
        place.is_skipped = labels.is_library(frame.f_globals.get("__name__", ""))
        places[slot] = place
    return place


cdef bytes place_label(source, bint is_thread):
    """Return the label that names the calling thread or task and its call site.

    This is the Cython implementation of `redbolt._holders.labels.place_label`.
    """
    frame = current_frame()
    cdef SourceLine place = place_of(frame)
    while place.is_skipped:
        frame = frame_above(frame)
        if frame is None:
            break
        place = place_of(frame)
    caller = "" if source is None else name_of_thread(source) if is_thread else source.get_name()
    if place.caller is not caller:
        label = labels.label_for(caller, place.code.co_filename, place.line)
        place.caller, place.label = caller, label
    return place.label
