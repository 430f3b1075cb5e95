"""Programs that have imported gevent or eventlet, and in which a real thread of the library ends."""

import gc
import os
import sys
import threading
import warnings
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


def fork_beside_thread(state):
    """Return whether a fork has waited, and whether the thread still existed then."""
    import_module("gevent")
    has_stopped, may_end, has_waited = threading.Event(), threading.Event(), threading.Event()
    storage, native_ids = threading.local(), []
    sleep_briefly = halt_threads.sleep_briefly

    def stop():
        native_ids.append(threading.get_native_id())
        has_stopped.set()
        may_end.wait()

    class SlowToFree:
        def __del__(self):
            stop()

    def stop_after_return():
        storage.value = SlowToFree()

    def note_wait():
        has_waited.set()
        if state == "ending":
            may_end.set()
        sleep_briefly()

    halt_threads.sleep_briefly = note_wait
    if state == "ending":
        halt_threads._END_TIMEOUT_NS = 60 * 10**9
    background.start_helper_thread(stop if state == "working" else stop_after_return, "helper")
    has_stopped.wait()

    warnings.simplefilter("ignore", DeprecationWarning)  # about a fork with threads
    if os.fork() == 0:
        os._exit(0)
    result = {"waited": has_waited.is_set(), "exists": os.path.exists(f"/proc/self/task/{native_ids[0]}")}
    os.wait()
    may_end.set()
    return result


if __name__ == "__main__":
    main(globals())
