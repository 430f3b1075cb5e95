# The places in the code where blocks begin. To read the function, module and line of a frame takes longer than to
# look them up.

from cython cimport final

cdef extern from "Python.h":
    ctypedef struct PyFrameObject
    int PyFrame_GetLasti(PyFrameObject* frame)
    object frame_code "(PyObject*)PyFrame_GetCode"(PyFrameObject* frame)

cdef enum:
    PLACES = 251

cdef list places = [None] * PLACES  # a direct-mapped cache


@final
cdef class SourceLine:
    """One instruction of a function, with the label of its latest caller."""

    cdef object code, line, caller
    cdef bytes label
    cdef int instruction
    cdef bint is_between, is_skipped


cdef SourceLine place_of(shared, frame):
    """``shared`` is `redbolt._holders.fast_blocks.SHARED`."""
    code = frame_code(<PyFrameObject*>frame)
    cdef int instruction = PyFrame_GetLasti(<PyFrameObject*>frame)
    cdef size_t slot = (<size_t><void*>code + <size_t>instruction) % PLACES
    cdef SourceLine place = <SourceLine>places[slot]
    if place is None or place.code is not code or place.instruction != instruction:
        place = SourceLine.__new__(SourceLine)
        place.code, place.instruction, place.line = code, instruction, frame.f_lineno
        place.is_between = code.co_name in shared.between
        place.is_skipped = shared.skipped(frame.f_globals.get("__name__", ""))
        places[slot] = place
    return place


cdef bytes place_label(shared, caller, frame, SourceLine place):
    """As `redbolt._holders.labels.place_label`, beginning at this frame and its place."""
    cdef bytes label
    while place.is_skipped:
        frame = frame.f_back
        if frame is None:
            break
        place = place_of(shared, frame)
    if place.caller is not caller:
        label = shared.label_for(caller, place.code.co_filename, place.line)
        place.caller, place.label = caller, label
    return place.label
