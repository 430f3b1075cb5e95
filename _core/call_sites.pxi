# Cache of the call sites that acquire locks. A cache lookup is faster than reading a frame's function, module
# and line number.
#
# Counterparts: src/redbolt/_locks/holders/dropped_generators.py, src/redbolt/_locks/holders/labels.py.

from cpython.ref cimport PyObject, Py_XDECREF
from cython cimport final

cdef extern from "Python.h":
    ctypedef struct PyFrameObject
    int PyFrame_GetLasti(PyFrameObject* frame)
    object frame_code "(PyObject*)PyFrame_GetCode"(PyFrameObject* frame)
    PyFrameObject* PyEval_GetFrame()
    PyFrameObject* PyFrame_GetBack(PyFrameObject* frame)

cdef enum:
    CALL_SITE_CACHE_SETS = 251
    MAX_THREAD_LABELS = 256     # for each call site

# A two-way set-associative cache. A `with` statement looks up its own call site and that in `__enter__`, which
# must not evict each other.
cdef list call_site_cache = [None] * (2 * CALL_SITE_CACHE_SETS)
cdef object labels = None           # `redbolt._locks.holders.labels`, imported on first use


@final
cdef class CallSite:
    """A call site (one bytecode instruction), with the labels of its latest caller and of its threads."""

    cdef object code, line, caller
    cdef bytes label
    cdef dict thread_labels     # by thread name; a task is not listed, because its name rarely recurs
    cdef int instruction
    cdef bint is_wrapper, is_skipped, is_generator, is_contextlib


cdef inline object current_frame():
    """Like ``sys._getframe()``, without a call through the interpreter."""
    cdef PyFrameObject* frame = PyEval_GetFrame()
    if frame == NULL:
        raise ValueError("no Python code is running")
    return <object><void*>frame


cdef inline object parent_frame(frame):
    """Return ``frame.f_back``."""
    cdef PyFrameObject* back = PyFrame_GetBack(<PyFrameObject*>frame)
    if back == NULL:
        return None
    above = <object><void*>back
    Py_XDECREF(<PyObject*>back)
    return above


cdef inline bint is_call_site(CallSite call_site, code, int instruction) noexcept:
    return call_site is not None and call_site.code is code and call_site.instruction == instruction


cdef CallSite call_site_of(frame):
    global labels
    code = frame_code(<PyFrameObject*>frame)
    cdef int instruction = PyFrame_GetLasti(<PyFrameObject*>frame)
    cdef size_t slot = (<size_t><void*>code + <size_t>instruction) % CALL_SITE_CACHE_SETS * 2
    cdef CallSite call_site = <CallSite>call_site_cache[slot]
    if is_call_site(call_site, code, instruction):
        return call_site
    call_site = <CallSite>call_site_cache[slot + 1]
    if not is_call_site(call_site, code, instruction):
        from redbolt._locks.holders import blocks, dropped_generators, labels

        call_site = CallSite.__new__(CallSite)
        call_site.code, call_site.instruction, call_site.line = code, instruction, frame.f_lineno
        call_site.thread_labels = {}
        call_site.is_wrapper = code.co_name in blocks.WRAPPER_FUNCTIONS
        call_site.is_skipped = labels.is_library(frame.f_globals.get("__name__", ""))
        call_site.is_generator = code.co_flags & dropped_generators.GENERATOR_FLAGS != 0
        call_site.is_contextlib = frame.f_globals.get("__name__") == "contextlib"
        call_site_cache[slot + 1] = call_site_cache[slot]
        call_site_cache[slot] = call_site
    return call_site


cdef bint is_called_by_generator() except -1:
    """The Cython implementation of `redbolt._locks.holders.dropped_generators.is_called_by_generator`."""
    cdef CallSite call_site, outer
    frame = current_frame()
    while frame is not None:
        call_site = call_site_of(frame)
        if call_site.is_skipped or call_site.is_wrapper:
            frame = parent_frame(frame)
            continue
        if not call_site.is_generator:
            return False
        frame = parent_frame(frame)
        if frame is None:
            return True
        outer = call_site_of(frame)
        if not outer.is_contextlib or outer.is_generator:
            return True
    return False


cdef bytes call_site_label(source, bint is_thread):
    """Return the label that names the calling thread or task and its call site.

    This is the Cython implementation of `redbolt._locks.holders.labels.call_site_label`.
    """
    frame = current_frame()
    cdef CallSite call_site = call_site_of(frame)
    while call_site.is_skipped:
        frame = parent_frame(frame)
        if frame is None:
            break
        call_site = call_site_of(frame)
    caller = "" if source is None else name_of_thread(source) if is_thread else source.get_name()
    if call_site.caller is not caller:
        label = call_site.thread_labels.get(caller) if is_thread else None
        if label is None:
            label = labels.label_for(caller, call_site.code.co_filename, call_site.line)
            if is_thread:
                if len(call_site.thread_labels) >= MAX_THREAD_LABELS:
                    call_site.thread_labels.clear()
                call_site.thread_labels[caller] = label
        call_site.caller, call_site.label = caller, label
    return call_site.label
