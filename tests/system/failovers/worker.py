"""The program that uses the locks. It forks one process for each worker, and does what `callers.py` asks.

    python -m tests.system.failovers.worker JSON

Each caller has a socket, with requests and replies as lines of JSON. A worker ends when its sockets close.
"""

import json
import sys

if json.loads(sys.argv[1])["gevent"]:
    from gevent import monkey

    monkey.patch_all()

import asyncio
import importlib
import logging
import os
import socket
import threading
import time
import traceback
from collections.abc import Callable
from contextvars import ContextVar
from functools import cached_property
from typing import Any
from urllib.parse import urlencode

import redis.asyncio

import redbolt.asyncio
import redbolt.compat
from tests.support.machine_stalls import ThreadTimestamp
from tests.system.failovers.plans import RETRY_SUFFIX, TIMEOUTS, Worker
from tests.system.recovery.calls import maybe_await, run_sync, wait_options

SETUP = json.loads(sys.argv[1])
IS_CLUSTER = SETUP["deployment"] == "cluster"
CLIENT_PORT: ContextVar[int | None] = ContextVar("client_port", default=None)
"""Where redis-py's own pool has sent the last command of the present call, if it has sent any."""


def url(is_patient: bool = False) -> str:
    login, authority = SETUP["login"], SETUP["authority"]
    options = {"ssl_ca_certs": authority} if authority else {}
    if not IS_CLUSTER:
        options |= {f"sentinel_{name}": value for name, value in login.items()}
    if is_patient:
        options["sentinel_socket_timeout"] = 2
    scheme = SETUP["deployment"] + "s" * bool(authority)
    user = "{username}:{password}@".format(**login) if login else ""
    hosts = ",".join(f"{host}:{port}" for host, port in SETUP["addresses"])
    return f"{scheme}://{user}{hosts}{'' if IS_CLUSTER else '/main'}?{urlencode(options)}".rstrip("?")


def record_ports(pool: Any) -> None:
    release = pool.release

    def record_and_release(connection: Any) -> Any:
        CLIENT_PORT.set(int(connection.port))
        return release(connection)

    pool.release = record_and_release


class Locks:
    """Creates the locks of one worker."""

    def __init__(self, worker: Worker) -> None:
        self.worker = worker
        self.is_async = worker.api == "tasks"

    @cached_property
    def client(self) -> Any:
        module = redis.asyncio if self.is_async else redis
        common = dict(SETUP["login"])
        if SETUP["authority"]:
            common |= {"ssl": True, "ssl_ca_certs": SETUP["authority"]}
        options = {**common, "socket_timeout": SETUP["timeout"], "socket_connect_timeout": SETUP["timeout"]}
        if IS_CLUSTER:
            nodes = [module.cluster.ClusterNode(*address) for address in SETUP["addresses"]]
            return module.RedisCluster(startup_nodes=nodes, **options)

        for_sentinels = {**common, "socket_timeout": 1, "socket_connect_timeout": 1}
        sentinels = module.Sentinel(SETUP["addresses"], sentinel_kwargs=for_sentinels, **options)
        client = sentinels.master_for("main")
        record_ports(client.connection_pool)
        return client

    def create(self, name: str, lease: float, renew: bool) -> Any:
        if self.worker.installed and not renew:
            return self.client.lock(name, timeout=lease)
        api = redbolt.asyncio if self.is_async else redbolt
        server = self.client if SETUP["shared"] else url(is_patient=self.worker.role == "newcomer")
        node_timeout = SETUP["timeout"] if SETUP["timeout"] == TIMEOUTS["long"] else None
        return api.Lock(
            server, name, timeout=lease, renew=renew, engine=self.worker.engine, node_timeout=node_timeout
        )


class Caller:
    """One thread or task, with at most one lock at a time. Its coroutines suspend only in a task."""

    def __init__(self, locks: Locks, descriptor: int) -> None:
        self.locks = locks
        self.socket = socket.socket(fileno=descriptor)
        self.requests = self.socket.makefile("rb")
        self.lock: Any = None

    async def serve(self) -> None:
        while request := await self.receive():
            if self.locks.worker.role == "spawner":
                os.waitpid(fork(self.serve_one_lock, request), 0)
            else:
                await self.answer(request)

    def serve_one_lock(self, request: dict[str, Any]) -> None:
        while request and run_sync(self.answer(request)) and request["do"] != "release":
            request = run_sync(self.receive())

    async def receive(self) -> dict[str, Any]:
        read = self.requests.readline
        return json.loads((await asyncio.to_thread(read) if self.locks.is_async else read()) or "{}")

    async def answer(self, request: dict[str, Any]) -> Any:
        reply = await self.perform(request)
        if reply["error"] and request["do"] == "acquire" and self.locks.worker.role == "retrier":
            # A round trip to `callers.py` takes longer than an engine needs to find its server healthy again.
            first = {"first": reply, "retried": time.monotonic()}
            request["arguments"][0] += RETRY_SUFFIX
            reply = first | await self.perform(request)
        self.socket.sendall(json.dumps(reply).encode() + b"\n")
        return reply["result"]

    async def perform(self, request: dict[str, Any]) -> dict[str, Any]:
        result = error = None
        CLIENT_PORT.set(None)
        began = ThreadTimestamp.now()
        try:
            result = await getattr(self, request["do"])(*request["arguments"])
        except Exception as raised:
            error = f"{type(raised).__name__}: {raised}"
        queued = ThreadTimestamp.now().queued - began.queued
        return {"result": result, "error": error, "queued": queued, "client_port": CLIENT_PORT.get()}

    async def query(self, key: str) -> None:
        await maybe_await(self.locks.client.get(key))

    async def acquire(self, name: str, lease: float, renew: bool, wait: float) -> str | None:
        """Returns the token, if the lock was granted."""
        self.lock = self.locks.create(name, lease, renew)
        if not await maybe_await(self.lock.acquire(**wait_options(wait))):
            return None
        return os.fsdecode(self.lock.local.token)

    async def held(self) -> bool:
        return self.lock.held

    async def engine(self) -> str:
        return str(redbolt.engine(self.lock))

    async def release(self) -> None:
        await maybe_await(self.lock.release())


def fork(function: Callable[..., None], *arguments: Any) -> int:
    if child := os.fork():
        return child
    try:
        function(*arguments)
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(0)


def work(worker: Worker, descriptors: list[int], foreign: list[int]) -> None:
    for descriptor in foreign:
        os.close(descriptor)
    log_as(str(worker))
    if worker.role == "newcomer":
        # The guarantee is for workers that hear the same sentinels. A busy machine needs over 20 ms.
        importlib.import_module("redbolt._redis.clients.sentinel")._REPLY_GRACE_PERIOD = 2
    if worker.installed:
        os.environ["REDBOLT_ENGINE"] = worker.engine
        redbolt.compat.install()
    locks = Locks(worker)
    callers = [Caller(locks, descriptor) for descriptor in descriptors]

    async def serve_tasks() -> None:
        await asyncio.gather(*(caller.serve() for caller in callers))

    if locks.is_async:
        asyncio.run(serve_tasks())
        return
    threads = [threading.Thread(target=run_sync, args=(caller.serve(),)) for caller in callers[1:]]
    for thread in threads:
        thread.start()
    run_sync(callers[0].serve())


def log_as(name: str) -> None:
    def add_time(record: logging.LogRecord) -> bool:
        record.seconds = time.monotonic() - SETUP["origin"]
        return True

    logging.basicConfig(format=f"%(seconds)6.2f {name}: %(message)s", level=logging.INFO, force=True)
    logging.root.handlers[0].addFilter(add_time)


def main() -> None:
    log_as("parent")
    workers = [(Worker(*fields), descriptors) for fields, descriptors in SETUP["workers"]]
    if SETUP["forked"]:
        for engine in {worker.engine for worker, _ in workers}:
            with redbolt.Lock(url(), f"{SETUP['prefix']}parent", blocking_timeout=20, engine=engine):
                pass
    for index, (worker, descriptors) in enumerate(workers):
        fork(work, worker, descriptors, [each for _, later in workers[index + 1 :] for each in later])
        for descriptor in descriptors:
            os.close(descriptor)
    os._exit(0)


if __name__ == "__main__":
    main()
