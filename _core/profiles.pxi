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
    """A comprehension would grow a list and copy it, which shows in the row "take, new Stock" of the meter."""
    cdef tuple types = PyTuple_New(len(values))
    cdef Py_ssize_t i
    for i in range(len(values)):
        kind = type(values[i])
        Py_INCREF(kind)
        PyTuple_SET_ITEM(types, i, kind)
    return types


cdef object known_profile(dict known, kind, tuple nodes, tuple options):
    """Look a profile up; None if it is not there."""
    cdef const char* forced = getenv("REDBOLT_ENGINE")
    cdef bytes engine = None if forced == NULL else <bytes>forced
    ids = tuple([<size_t><void*>node for node in nodes])
    return known.get((kind, ids, options, types_of(options), engine, of_threading["local"]))


def set_up_known(dict known not None, lock, clients, name, tuple options not None):
    """Give a new lock the attributes of its profile. False if the profile is not in ``known``, or if an argument
    is unusual or invalid: the constructor then checks everything.
    """
    cdef bytes key
    cdef dict attributes
    cdef tuple nodes
    if type(clients) is not tuple and type(clients) is not list:
        return False
    try:
        key = (<str?>name).encode() if type(name) is not bytes else name
        nodes = (known_node(clients[0]),) if len(clients) == 1 else tuple([known_node(client) for client in clients])
        profile = known_profile(known, type(lock), nodes, options)
    except (AttributeError, TypeError, ValueError):
        return False
    if profile is None or profile.engine_kind != "native" or not key:
        return False
    key = profile.prefix + key
    if len(key) > USUAL_KEY:
        return False
    attributes = vars_of(lock)
    if "_lock_profile" in attributes:
        return False
    PyDict_Update(attributes, profile.attributes)
    attributes["_lock_profile"] = profile
    attributes["name"] = name
    attributes["_server_key"] = key
    attributes["_own_leases"] = {}
    attributes["_open_blocks"] = []
    if profile.needs_name:
        lock._apply_name()
    return True
