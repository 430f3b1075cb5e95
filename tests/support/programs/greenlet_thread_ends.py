"""A program that has imported gevent or eventlet, and keeps an error from a thread of the library."""

import gc
import threading
import weakref
from importlib import import_module

import greenlet
import redis

import redbolt
from tests.support.clients import LONG_NODE_TIMEOUT, eventually
from tests.support.programs import main


def keep_error(library, url, freezes):
    import_module(library)
    errors, main_greenlets = [], []

    class TracedConnection(redis.Connection):
        def _connect(self):
            if threading.current_thread() is not threading.main_thread():
                main_greenlets.append(weakref.ref(greenlet.getcurrent()))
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
    eventually(lambda: all(each() is None for each in main_greenlets))

    gc.unfreeze()
    gc.collect()  # visits whatever the errors refer to
    return "survived"


if __name__ == "__main__":
    main({"keep_error": keep_error})
