"""Finds the public classes, factory methods and decorators, calls them, and reads their settings."""

import asyncio
import importlib
import inspect
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from datetime import tzinfo
from functools import cached_property, partial
from unittest import mock

import redbolt
import redbolt.asyncio
from redbolt._base.background import ForegroundThread
from redbolt._base.redirects import redirects
from redbolt._locks.redis.base.base import LockBase
from redbolt._locks.redis.types.locker import Keys
from redbolt._locks.sessions.base import SessionBase
from redbolt._services.jobs.leader import LeaderBase
from redbolt._services.scripts.base import ScriptBase

MODULES = [
    importlib.import_module(f"redbolt{api}{backend}")
    for api in ("", ".asyncio")
    for backend in ("", ".sql", ".zookeeper")
]
_SERVER_PARAMETERS = {"client", "clients", "database", "servers"}
_REQUIRED_ARGUMENTS = {"name": "order", "permits": 2, "limits": "5/s", "names": "order"}
_NO_EXIT_HANDLERS = mock.Mock()


@dataclass(frozen=True)
class EntryPoint:
    """A public class or function, or a method of the factory that `connect` returns."""

    module: object
    name: str
    backend: str
    is_method: bool = False

    def __str__(self):
        return f"{self.module.__name__}{'.connect()' if self.is_method else ''}.{self.name}-{self.backend}"

    @property
    def kind(self):
        """A normalized name, which is the same for a class and for the factory method that creates it."""
        return self.name.replace("_", "").lower()

    @property
    def function(self):
        return None if self.is_method else getattr(self.module, self.name)

    @cached_property
    def options(self):
        parameters = parameters_of(self._signature_source)
        return [one.name for one in parameters if one.default is not one.empty and one.name != "name"]

    @cached_property
    def _signature_source(self):
        if not self.is_method:
            return self.function
        address = {"redis": "redis", "sql": "postgresql", "zookeeper": "zk"}[self.backend]
        return getattr(self.module.connect(f"{address}://127.0.0.1:1"), self.name)

    def __call__(self, server, options):
        """Call the entry point, as a method of ``server`` or with ``server`` as the first argument."""
        function = getattr(server, self.name) if self.is_method else partial(self.function, server)
        schedule = {"every": 60} if self.name == "once" and "cron" not in options else {}
        return function(*self._required_arguments, **{**schedule, **options})

    @cached_property
    def _required_arguments(self):
        return [
            _REQUIRED_ARGUMENTS[one.name]
            for one in parameters_of(self._signature_source)
            if one.name in _REQUIRED_ARGUMENTS
        ]


def parameters_of(function):
    return list(inspect.signature(function).parameters.values())


def backend_of(module):
    last = module.__name__.rpartition(".")[2]
    return last if last in ("sql", "zookeeper") else "redis"


def public_callables():
    """Each class and function of the modules that has a parameter with a default."""
    for module in MODULES:
        for name in module.__all__:
            member = getattr(module, name)
            is_builtin = isinstance(member, type) and issubclass(member, (BaseException, dict))
            if not is_builtin and any(one.default is not one.empty for one in parameters_of(member)):
                yield module, name, member


def takes_server(function):
    return parameters_of(function)[0].name in _SERVER_PARAMETERS


def find_entry_points():
    for module, name, member in public_callables():
        if name != "connect" and takes_server(member):
            yield EntryPoint(module, name, backend_of(module))
            if name in ("locked", "once", "leader"):
                yield from (EntryPoint(module, name, backend) for backend in ("sql", "zookeeper"))

    for module in MODULES:
        address = {"redis": "redis", "sql": "postgresql", "zookeeper": "zk"}[backend_of(module)]
        factory = type(module.connect(f"{address}://127.0.0.1:1"))
        for name, _ in inspect.getmembers(factory, inspect.isfunction):
            is_refused = name == "idempotent" and backend_of(module) != "redis"
            if not name.startswith("_") and not is_refused:
                yield EntryPoint(module, name, backend_of(module), is_method=True)


class _StoppedError(Exception):
    pass


def _do_nothing(thread):
    pass


def _stop(lock, **options):
    """Stands in for the transaction of `forget_result`, which would wait for the server."""
    raise _StoppedError


class CallResult:
    """Records a call's result and the locks that it created. If the call returns a decorator, that is applied
    to a dummy function.
    """

    def __init__(self, call, for_tasks):
        self.locks = []
        hold_nothing = SessionBase._init_holder_state

        def set_up(lock):
            self.locks.append(lock)
            hold_nothing(lock)

        redirects.append(self.locks.append)
        with ExitStack() as stack:
            stack.callback(redirects.remove, self.locks.append)
            stack.enter_context(mock.patch.object(SessionBase, "_init_holder_state", set_up))
            stack.enter_context(mock.patch.object(ForegroundThread, "start", _do_nothing))
            stack.enter_context(mock.patch("redbolt._services.jobs.election.atexit", _NO_EXIT_HANDLERS))
            for api in (redbolt, redbolt.asyncio):
                stack.enter_context(mock.patch.object(api.Lock, "transaction", _stop))
            self.result = asyncio.run(self._in_task(call)) if for_tasks else self._in_thread(call)

    def _in_thread(self, call):
        with suppress(_StoppedError):
            result = call()
            return result(_function) if inspect.isfunction(result) else result

    async def _in_task(self, call):
        with suppress(_StoppedError):
            result = call()
            if inspect.isawaitable(result):
                return await result
            return result(_coroutine_function) if inspect.isfunction(result) else result

    @property
    def settings(self):
        locks = [self.result._lock] if isinstance(self.result, ScriptBase) else self.locks
        return [_lock_settings(lock) for lock in locks], _result_settings(self.result)


def _function(order=1):
    pass


async def _coroutine_function(order=1):
    pass


def _lock_settings(lock):
    """Return the settings that a lock acts on. The arguments that it stores for pickling do not count."""
    if isinstance(lock, Keys):
        return lock._by_key.spec_for("key", 1000), _engine_settings(lock)

    on_lost = getattr(lock._on_lost, "__qualname__", None)
    keeper = getattr(lock, "_lock_layout", lock)
    job = _closure_values(
        [getattr(keeper, name, None) for name in ("_schedule", "_wait_ns", "schedule", "wait_ns")], set()
    )
    shared = type(lock).__name__, job, lock._server_key, lock.blocking, lock.blocking_timeout, on_lost
    if isinstance(lock, LockBase):
        extra = lock._lock_layout.extra, getattr(lock._lock_layout, "after_release", None)
        by_key = getattr(lock, "_manager_retry", None)
        own = lock._lock_profile.options, lock.retry, lock.raise_on_release_error
        return *shared, *own, *extra, by_key, _engine_settings(lock)

    location = [vars(lock).get(name) for name in ("_address", "_folder", "_rule")]
    return *shared, lock.timeout, lock._is_per_caller, lock._max_hold, *location


def _engine_settings(lock):
    return lock.engine_choice.name, [node.restart_grace for node in lock._lock_engine.nodes]


def _result_settings(result):
    """Return the settings that the result itself stores, outside its locks."""
    if inspect.isfunction(result):
        return _closure_values(result, set())
    if isinstance(result, LeaderBase):
        return result._on_change, getattr(result, "_on_lost", None)
    if hasattr(result, "_stock_profile"):
        return result._stock_profile.settings, result._stock_profile.fails_on_data_loss
    if hasattr(result, "_limiter_rules"):
        return result._limiter_rules
    if hasattr(result, "locks"):
        return result.blocking, result.blocking_timeout
    return None


def _closure_values(value, seen):
    """Return the plain values that a decorated function can reach through its closure."""
    if isinstance(value, (str, bytes, int, float, tzinfo, type(None))):
        return value
    if id(value) in seen or isinstance(value, (LockBase, SessionBase, partial, dict)):
        return None  # lock options are read separately, by `_lock_settings`
    seen.add(id(value))

    if inspect.isfunction(value) and value.__closure__:
        parts = [cell.cell_contents for cell in value.__closure__ if cell != type(cell)()]
    elif isinstance(value, (tuple, list)):
        parts = value
    elif type(value).__module__.startswith("redbolt.") and not callable(value):
        names = [*getattr(value, "__slots__", ()), *getattr(value, "__dict__", ())]
        parts = [getattr(value, name, None) for name in names]
    else:
        return getattr(value, "__qualname__", None) or getattr(value, "key", type(value).__name__)
    return [_closure_values(part, seen) for part in parts]
