# Creates a lock object whose profile is known; the twin of `redbolt._profile.profile.profile_for`.

import threading

from cpython.dict cimport PyDict_Update
from cpython.ref cimport Py_INCREF
from cpython.tuple cimport PyTuple_New, PyTuple_SET_ITEM
from libc.stdlib cimport getenv

from redbolt import node as _node

cdef Py_ssize_t USUAL_KEY = MAX_KEY // 2    # a longer one may leave no room for the names of related keys
cdef object Node = _node.Node
cdef object node_of_url = _node.node_of_url
cdef dict of_threading = vars(threading)

cdef extern from "Python.h":
    dict PyObject_GenericGetDict(object instance, void* context)


cdef inline dict vars_of(instance):
    return PyObject_GenericGetDict(instance, NULL)


cdef object known_node(client):
    """The node of a URL, or of a client whose settings are those that were last read; else None."""
    cdef tuple known
    if type(client) is str:
        return node_of_url(client)
    if type(client) is Node:
        return client
    pool = getattr(client, "connection_pool", None)
    found = getattr(pool, "_redbolt", None)
    if type(found) is not tuple:
        return None
    known = found
    if known[0] is type(client) and known[1] is pool.connection_class and known[2] == pool.connection_kwargs:
        return known[3]
    return None


cdef tuple types_of(tuple values):
    cdef tuple types = PyTuple_New(len(values))
    cdef Py_ssize_t i
    for i in range(len(values)):
        kind = type(values[i])
        Py_INCREF(kind)
        PyTuple_SET_ITEM(types, i, kind)
    return types


cdef class RecentProfile:
    """The profile that a class has used last. To compare identities is faster than to hash the options."""

    cdef object thread_kind
    cdef dict attributes    # all that a new lock has, so that its dict is a copy that need not grow
    cdef bint needs_name
    cdef tuple nodes, options
    cdef bytes forced_engine, prefix


cdef bint are_identical(tuple these, tuple those) noexcept:
    cdef Py_ssize_t i
    if len(these) != len(those):
        return False
    for i in range(len(these)):
        if these[i] is not those[i]:
            return False
    return True


cdef RecentProfile recent_profile(dict known, kind, tuple nodes, tuple options):
    """Look a native profile up. The result is stored in ``known`` under the class, and so is dropped with the rest."""
    cdef const char* forced = getenv("REDBOLT_ENGINE")
    cdef bytes engine = None if forced == NULL else <bytes>forced
    cdef RecentProfile recent = known.get(kind)
    thread_kind = of_threading["local"]
    if recent is not None and are_identical(recent.nodes, nodes) and are_identical(recent.options, options):
        if recent.forced_engine == engine and recent.thread_kind is thread_kind:
            return recent
    ids = tuple([<size_t><void*>node for node in nodes])
    profile = known.get((kind, ids, options, types_of(options), engine, thread_kind))
    if profile is None or profile.engine_kind != "native":
        return None
    recent = RecentProfile.__new__(RecentProfile)
    recent.prefix, recent.needs_name, recent.nodes, recent.options = profile.prefix, profile.needs_name, nodes, options
    recent.attributes = {**profile.attributes, "_profile": profile}
    recent.attributes.update(name=None, _key=None, _own_leases=None, _open_blocks=None)
    recent.forced_engine, recent.thread_kind = engine, thread_kind
    known[kind] = recent
    return recent


def set_up_known(dict known not None, lock, clients, name, tuple options not None):
    """Give a new lock the attributes of its profile. False if the profile is not in ``known``, or if an argument
    is unusual or invalid: the constructor then checks everything.
    """
    cdef RecentProfile recent
    cdef bytes key
    cdef dict attributes
    cdef tuple nodes
    if type(clients) is not tuple and type(clients) is not list:
        return False
    try:
        key = (<str?>name).encode() if type(name) is not bytes else name
        nodes = (known_node(clients[0]),) if len(clients) == 1 else tuple([known_node(client) for client in clients])
        recent = recent_profile(known, type(lock), nodes, options)
    except (AttributeError, TypeError, ValueError):
        return False
    if recent is None or not key:
        return False
    if recent.prefix:
        key = recent.prefix + key
    if len(key) > USUAL_KEY:
        return False
    attributes = vars_of(lock)
    if "_profile" in attributes:
        return False
    PyDict_Update(attributes, recent.attributes)
    attributes["name"] = name
    attributes["_key"] = key
    attributes["_own_leases"] = {}
    attributes["_open_blocks"] = []
    if recent.needs_name:
        lock._apply_name()
    return True
