"""Lets one test, written for threads, use the locks of either library, for threads or for asyncio."""

import asyncio
import inspect
from functools import partial
from importlib import import_module

import redbolt.asyncio
import redbolt.compat
from redbolt.compat import redis_py
from tests.support.clients import SLACK

WAYS = ("compat", "install")


class Blocking:
    """A lock or a client whose methods return their results, even if these have to be awaited."""

    def __init__(self, inner, do):
        vars(self).update(inner=inner, _do=do)

    def __getattr__(self, name):
        value = getattr(self.inner, name)
        is_method = inspect.ismethod(value) or name.startswith(("lua_", "__aexit__"))  # a partial from 3.14
        return partial(self._call, value) if is_method else value

    def __setattr__(self, name, value):
        setattr(self.inner, name, value)

    def _call(self, method, /, *arguments, **options):
        result = self._do(method(*arguments, **options))
        return self if result is self.inner else result

    def __enter__(self):
        return self.__aenter__() if hasattr(self.inner, "__aenter__") else self._call(self.inner.__enter__)

    def __exit__(self, *error):
        return self.__aexit__(*error) if hasattr(self.inner, "__aenter__") else self.inner.__exit__(*error)


class Side:
    """One library, one of its two APIs, and one way of switching. `ours` calls `install` when first used."""

    def __init__(self, api, way, library="redis"):
        self.for_asyncio = api == "tasks"
        self.way = way
        self.package = f"{library}.asyncio" if self.for_asyncio else library
        self.module = import_module(self.package)
        self.client_class = getattr(self.module, library.title())
        self.lock_module = import_module(f"{self.package}.lock")
        self.compat_class = redis_py.AsyncLock if self.for_asyncio else redis_py.Lock
        self.loop = asyncio.new_event_loop()
        self._library = library
        self._clients = []
        self._undo = None

    def do(self, value):
        """The result of a call. An error that only the await raises gets the attribute ``awaited``."""
        if not inspect.isawaitable(value) or hasattr(value, "register_script"):
            return value

        async def result():
            try:
                return await value, None
            except Exception as error:
                error.awaited = True
                return None, error

        found, error = self.loop.run_until_complete(result())
        if error is not None:
            raise error
        return found

    def retry(self, backoff, count):
        return import_module(f"{self.package}.retry").Retry(backoff, count)

    def connect(self, node, kind=None, **options):
        """A client, by default without retries. It is closed at the end."""
        never = self.retry(import_module(f"{self._library}.backoff").NoBackoff(), 0)
        options = {"retry": never, "socket_timeout": 5 * SLACK, **options}
        return self.keep((kind or self.client_class).from_url(getattr(node, "url", node), **options))

    def keep(self, client):
        self._clients.append(client)
        return client

    def theirs(self, client, *arguments, **options):
        """The library's lock as it is."""
        self.undo()
        return Blocking(self.lock_module.Lock(client, *arguments, **options), self.do)

    def ours(self, client, *arguments, **options):
        return Blocking(self.lock_class()(client, *arguments, **options), self.do)

    def lock_class(self):
        if self.way == "compat":
            return self.compat_class
        self._undo = redbolt.compat.install()
        return self.lock_module.Lock

    def undo(self):
        if self._undo is not None:
            self._undo()

    def close(self):
        self.undo()
        for client in self._clients:
            self.do(client.aclose() if hasattr(client, "aclose") else client.close())
            if hasattr(client, "connection_pool"):
                self.do(client.connection_pool.disconnect())
        self.do(redbolt.asyncio.close())
        self.loop.run_until_complete(self.loop.shutdown_asyncgens())
        self.loop.run_until_complete(self.loop.shutdown_default_executor())
        self.loop.close()
