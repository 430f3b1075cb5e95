"""An application that makes one kind of call, in threads or in the tasks of one event loop."""

import inspect
from concurrent.futures import wait
from contextlib import closing, suppress
from functools import partial
from uuid import uuid4

import redis

import redbolt
import redbolt.asyncio
import redbolt.compat
from tests.support.actors import Actor
from tests.support.async_in_thread import LoopThread
from tests.support.clients import SLACK, raw
from tests.support.owners import TaskOwner, ThreadOwner
from tests.system.old_primary.deployments import TAG

LOCKS = ("Lock", "ReentrantLock")
KINDS = (*LOCKS, "install", "Stock", "transaction")
TIMEOUTS = ("default", "long", "none")
LONG_TIMEOUT = 40
LEASE = 600
PATIENCE = 10 * SLACK
"""How long the test waits for the result of a call."""


class Application:
    """A client and its callers. They end with ``stack``.

    Args:
        kind: one of `KINDS`. "install" is redis-py's lock after `redbolt.compat.install`.
        timeout: one of `TIMEOUTS`. It is the client's after `install`, and else ``node_timeout``.
    """

    def __init__(self, deployment, api, kind, timeout, stack):
        self.api = api
        self.kind = kind
        self.timeout = timeout
        self._deployment = deployment
        self._stack = stack
        self._module = redbolt.asyncio if api == "tasks" else redbolt
        self._calls = []
        self._locks = []  # a lock that is collected while it is held would log a warning
        self._loop = stack.enter_context(closing(LoopThread())) if api == "tasks" else None
        if kind == "install":
            stack.callback(redbolt.compat.install())

        self._main = self.new_caller()
        self._prober = Actor(stack.enter_context(TaskOwner() if self._loop else ThreadOwner()))
        self.client = deployment.connect(api, **self._client_timeouts())
        stack.callback(self._close_client)

    def _client_timeouts(self):
        if self.timeout == "default":
            return {}
        seconds = LONG_TIMEOUT if self.timeout == "long" else None
        return {"socket_timeout": seconds, "socket_connect_timeout": seconds}

    def _close_client(self):
        clients = [self.client]
        if sentinels := getattr(getattr(self.client, "connection_pool", None), "sentinel_manager", None):
            clients += sentinels.sentinels
        for client in clients:
            self._main.do(client.aclose if self._loop else client.close)

    @property
    def reply_timeout(self):
        """The seconds after which a request without a reply has timed out."""
        if self.timeout == "long":
            return LONG_TIMEOUT
        if self.timeout == "none":
            return self._deployment.longest_timeout
        if self.kind == "install":
            default = inspect.signature(redis.Redis).parameters["socket_timeout"].default
            return default or self._deployment.longest_timeout
        return 1

    def new_caller(self):
        """A new thread, or a new task of the application's loop."""
        return Actor(self._stack.enter_context(TaskOwner(self._loop) if self._loop else ThreadOwner()))

    def start(self, call, caller=None):
        """Begin a call, by default in a new caller. Return its future once the caller has got to it."""
        caller = caller or self.new_caller()
        begun = caller.start(lambda: None)
        self._calls.append(caller.start(call))
        begun.result(PATIENCE)
        return self._calls[-1]

    def do(self, call):
        return self.start(call, self._main).result(PATIENCE)

    def await_calls(self):
        wait(self._calls, PATIENCE)

    def use_client(self):
        """Leave an idle connection to the primary in the client's pool."""
        self.do(partial(self.client.get, f"{TAG}page"))

    def probe(self, name, node_timeout):
        """Read a lock on a connection that the application's other calls do not wait for."""
        # `install()` waits for no replica, and so shares its engine only with locks that do the same.
        options = {"node_timeout": node_timeout, "replicas": 0 if self.kind == "install" else None}
        self._prober.do(lambda: self._module.Lock(self.client, name, **options).locked())

    # ---- calls of each kind ----

    def lock(self, name, lease=LEASE, **options):
        if self.kind == "install":
            lock = self.client.lock(name, lease, **options)
        else:
            lock_class = self._module.ReentrantLock if self.kind == "ReentrantLock" else self._module.Lock
            lock = lock_class(self.client, name, lease, **self._node_timeout(), **options)
        self._locks.append(lock)
        return lock

    def _node_timeout(self):
        return {"node_timeout": LONG_TIMEOUT} if self.timeout == "long" else {}

    def make_available(self, server, name):
        if self.kind == "Stock":
            raw(server, "SET", name, 100)

    def make_unavailable(self, server, name):
        raw(server, "SET", name, 0 if self.kind == "Stock" else "contender")

    def request(self, name, blocking_timeout=None):
        """Return a call that asks for a lock or an item, and returns whether it was granted."""
        waiting = {"blocking": blocking_timeout is not None, "blocking_timeout": blocking_timeout}
        if self.kind == "Stock":
            # The new primary has none of the old one's data.
            stock = self._module.Stock(self.client, TAG, fail_on_data_loss=False, **self._node_timeout())
            take = partial(stock.take, {name.removeprefix(TAG): 1}, id=uuid4().hex)
            return partial(_take_in_task if self._loop else _take, take)
        lock = self.lock(name, **waiting)
        if self.kind == "transaction":
            return partial(_commit_in_task if self._loop else _commit, lock, f"{name}:data")
        return lock.acquire

    def warm_up(self):
        """Open a connection, and let the engine find out which commands the server has."""
        name = f"{TAG}warm-up"
        self.make_available(self._deployment.old_server, name)
        for _ in range(3):
            assert self.do(self.request(name))
            if self.kind not in ("Stock", "transaction"):
                self.do(self._locks[-1].release)
        self.do(self.lock(name).locked)  # the commands that nobody awaits are answered before this one


def _take(take):
    with suppress(redbolt.OutOfStock):
        return bool(take())
    return False


async def _take_in_task(take):
    with suppress(redbolt.OutOfStock):
        return bool(await take())
    return False


def _commit(lock, key):
    with suppress(redbolt.LockTimeout):
        with lock.transaction(key) as transaction:
            transaction[key] = "written"
        return True
    return False


async def _commit_in_task(lock, key):
    with suppress(redbolt.LockTimeout):
        async with lock.transaction(key) as transaction:
            transaction[key] = "written"
        return True
    return False
