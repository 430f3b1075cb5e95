"""Programs that have imported gevent or eventlet, and in which a real thread of the library ends."""

import gc
import sys
import threading
import weakref
from importlib import import_module

import greenlet
import redis

import redbolt
from redbolt._base import background, halt_threads
from tests.support.clients import LONG_NODE_TIMEOUT, eventually
from tests.support.programs import main


def keep_error(library, url, freezes):
    import_module(library)
    errors, finalizers = [], []  # calling a weak reference would create the harmful strong one

    class TracedConnection(redis.Connection):
        def _connect(self):
            if threading.current_thread() is not threading.main_thread():
                finalizers.append(weakref.finalize(greenlet.getcurrent(), lambda: None))
                try:
                    raise OSError("its traceback keeps all frames of this thread")
                except OSError as error:
                    errors.append(error)
                if freezes:
                    gc.freeze()
            return super()._connect()

    with redis.Redis.from_url(url, connection_class=TracedConnection) as client:
        with redbolt.Lock(client, "name", node_timeout=LONG_NODE_TIMEOUT):
            assert errors
    redbolt.close()
    eventually(lambda: not any(each.alive for each in finalizers))

    gc.unfreeze()
    gc.collect()  # visits whatever the errors refer to
    return "survived"


def inspect_ending_thread():
    """Return how many references to a thread's main greenlet the exit handler adds between its lines."""
    import_module("gevent")
    may_end, main_greenlets, counts = threading.Event(), [], []

    def work():
        main_greenlets.append(weakref.ref(greenlet.getcurrent()))
        may_end.wait()

    def count_references(*event):
        counts.append(sys.getrefcount(main_greenlets[0]()))
        return count_references

    background.start_helper_thread(work, "helper")
    eventually(lambda: main_greenlets)
    [thread] = halt_threads._threads
    sys.settrace(count_references)
    assert not thread.is_in_greenlet()
    sys.settrace(None)

    finalizer = weakref.finalize(main_greenlets[0](), lambda: None)
    may_end.set()
    eventually(lambda: not finalizer.alive)
    assert not thread.is_in_greenlet()
    return max(counts) - min(counts)


if __name__ == "__main__":
    main({each.__name__: each for each in (keep_error, inspect_ending_thread)})
