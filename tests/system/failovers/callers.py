"""Starts the workers, tells each of their callers when to lock, and looks for each lock on the primary."""

from __future__ import annotations

import itertools
import json
import math
import os
import random
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import redis

from tests.support import old_release
from tests.system.failovers.agreements import Agreement, Observer
from tests.system.failovers.crowds import CROWDED
from tests.system.failovers.plans import RETRY_SUFFIX, Plan, Worker
from tests.system.failovers.servers import PREFIX, ask, client_port
from tests.system.recovery.process import ENVIRONMENT

LEASE = 3.0  # seconds, for the renewed and the contended lock
WAIT = 8.0  # the waiters' blocking_timeout
REPLY_TIMEOUT = 60
QUERY_INTERVAL = (
    15  # seconds; the client's connection is idle for that long between the application's commands
)
HABITS = {
    "busy": ("busy", "keeper"),
    "waiter": ("waiter", "waiter"),
    "crowd": ("crowd", "crowd", "crowd", "busy"),
    "retrier": ("busy",),
    "idle": ("idle",),
    "spawner": ("idle",),
    "newcomer": ("newcomer",),
}
"""What the callers of each kind of worker do."""


@dataclass
class Call:
    """One request to a caller.

    Attributes:
        action: "acquire", "wait", "release", or "hold" for a look at a renewed lease.
        agreement: the agreement that was current when the call ended.
        queued: the seconds for which the caller waited for a CPU.
        is_on_primary: whether the agreed primary had the caller's token; None if unknown.
        has_client_strayed: whether redis-py's own pool sent its last command to another server.
        is_retry: whether the worker made it by itself, at once after an error.
        grant: for a release, the call that acquired the lock.
    """

    action: str
    began: float
    ended: float
    agreement: Agreement | None
    result: Any
    error: str | None
    queued: float
    is_on_primary: bool | None = None
    has_client_strayed: bool = False
    is_retry: bool = False
    grant: Call | None = None


class Caller:
    """Drives one thread or task of a worker, from a thread of this process.

    Attributes:
        is_ready: whether it has had a lock from the engine of its plan.
        crash: why it has stopped too early, if it has.
    """

    def __init__(self, worker: Worker, habit: str, seed: str, observer: Observer, is_shared: bool) -> None:
        self.worker, self.habit = worker, habit
        self._next_query = 0.0 if is_shared else math.inf
        self.calls: list[Call] = []
        self.is_ready = False
        self.crash: str | None = None
        self.socket, self.far_end = socket.socketpair()
        self.socket.settimeout(REPLY_TIMEOUT)
        self._replies = self.socket.makefile("rb")
        self._observer, self._rng = observer, random.Random(seed)
        self._names = (f"{PREFIX}{seed}:{number}" for number in itertools.count())
        self._has_ended = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)

    def __str__(self) -> str:
        return str(self.worker) + " (lease)" * (self.habit == "keeper")

    def start(self) -> None:
        self.far_end.close()
        self._thread.start()

    def stop(self) -> None:
        """Send no further request. A call that is still running is not recorded."""
        self._has_ended.set()

    def close(self) -> None:
        self.socket.shutdown(socket.SHUT_RDWR)
        self._thread.join()
        self._replies.close()
        self.socket.close()

    def take_first_lock(self) -> tuple[str, str | None]:
        """Let a newcomer acquire a lock and keep it. Return its name, and the error, if any."""
        name = next(self._names)
        reply = self._request("acquire", name, REPLY_TIMEOUT, False, WAIT)
        return name, reply["error"] or (None if reply["result"] else "refused")

    def _run(self) -> None:
        if self.habit == "newcomer":
            return
        try:
            while not self._has_ended.is_set():
                self._query()
                self._use_lock()
                self._rest()
        except Exception as error:
            if not self._has_ended.is_set():
                self.crash = repr(error)

    def _query(self) -> None:
        """Let the application use the client, if that is due. Its errors are not redbolt's."""
        if time.monotonic() >= self._next_query:
            self._request("query", f"{PREFIX}price")
            self._next_query = time.monotonic() + QUERY_INTERVAL

    def _use_lock(self) -> None:
        if self.habit in ("waiter", "crowd"):
            name = CROWDED if self.habit == "crowd" else f"{PREFIX}contended"
            grant = self._call("wait", "acquire", name, LEASE, False, WAIT)
        else:
            name, renew = next(self._names), self.habit == "keeper"
            grant = self._call("acquire", "acquire", name, LEASE if renew else 20, renew, 0)
        if not grant.result:
            return

        if grant.is_retry:
            name += RETRY_SUFFIX
        self._locate(grant, name, grant.result)
        # After `install()`, the client may send the commands itself, which would test nothing of redbolt.
        self.is_ready = self.is_ready or self._request("engine")["result"].startswith(self.worker.engine)
        if self.habit == "waiter":
            self._has_ended.wait(0.08)
        while self.habit == "keeper" and not self._has_ended.wait(0.4):
            # The primary is asked first, so a lease that is still held afterwards had to be there.
            look = Call("hold", now := time.monotonic(), now, self._observer.current, True, None, 0)
            self._locate(look, name, grant.result)
            if not self._request("held")["result"]:
                break
            self.calls.append(look)
        release = self._call("release", "release")
        release.began = max(grant.began, grant.ended - 1)  # a lock from the old primary may be lost
        release.grant = grant

    def _rest(self) -> None:
        if self.habit != "idle" or not self.is_ready:
            self._has_ended.wait(self._rng.uniform(0.1, 0.3))
            return
        # The first call after a failover comes as soon as the guarantee applies.
        self._has_ended.wait(self._rng.uniform(1, 2))
        while not self._has_ended.wait(0.05):
            agreed = self._observer.current
            if agreed and agreed.is_binding and time.monotonic() > agreed.since + agreed.grace + 0.1:
                return

    def _locate(self, call: Call, name: str, token: str) -> None:
        if call.agreement and call.agreement.is_binding:
            with suppress(redis.RedisError):
                value = ask(call.agreement.primary, "GET", name) or b""
                if (now := time.monotonic()) - call.ended < LEASE / 3:  # or the lease may have expired
                    call.is_on_primary, call.ended = os.fsencode(token) in value, now

    def _call(self, action: str, method: str, *arguments: Any) -> Call:
        began = time.monotonic()
        reply = self._request(method, *arguments)
        ended, agreement = time.monotonic(), self._observer.current
        if "first" not in reply:
            return self._record(action, began, ended, agreement, reply)

        self._record(action, began, reply["retried"], agreement, reply["first"])
        retry = self._record(action, reply["retried"], ended, agreement, reply)
        retry.is_retry = True
        return retry

    def _record(
        self, action: str, began: float, ended: float, agreement: Agreement | None, reply: dict[str, Any]
    ) -> Call:
        call = Call(action, began, ended, agreement, reply["result"], reply["error"], reply["queued"])
        if agreement and reply["client_port"]:
            call.has_client_strayed = reply["client_port"] != client_port(agreement.primary)
        self.calls.append(call)
        return call

    def _request(self, method: str, *arguments: Any) -> dict[str, Any]:
        self.socket.sendall(json.dumps({"do": method, "arguments": arguments}).encode() + b"\n")
        if not (line := self._replies.readline()):
            raise EOFError("the worker has died")
        return json.loads(line)


@contextmanager
def running_workers(
    plan: Plan, settings: dict[str, Any], observer: Observer, log: Path, release: str | None
) -> Iterator[list[Caller]]:
    """Run the plan's workers during a block, on an earlier release if one is given. Yields their callers."""
    workers, callers = [], []
    for number, worker in enumerate(plan.workers):
        habits = enumerate(HABITS[worker.role])
        own = [
            Caller(worker, habit, f"{plan.seed}:{worker.role}:{number}:{index}", observer, plan.shared)
            for index, habit in habits
        ]
        workers.append((worker, [caller.far_end.fileno() for caller in own]))
        callers += own

    setup = {**settings, "workers": workers, "prefix": PREFIX, "gevent": plan.gevent, "forked": plan.forked}
    setup["shared"] = plan.shared
    environment = {**(old_release.environment(release) if release else os.environ), **ENVIRONMENT}
    environment.pop("REDBOLT_ENGINE", None)  # the plan names each worker's engine
    if settings["authority"]:  # or each TLS connection would parse the system's bundle, for 0.1 seconds
        environment["SSL_CERT_FILE"] = settings["authority"]
    with log.open("ab") as output:
        parent = subprocess.Popen(
            [sys.executable, "-m", "tests.system.failovers.worker", json.dumps(setup)],
            cwd=old_release.ROOT,
            env=environment,
            pass_fds=[caller.far_end.fileno() for caller in callers],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            process_group=0,  # in this session, so that the workers stall when the stall monitor does
        )
    for caller in callers:
        caller.start()
    try:
        yield callers
    finally:
        for caller in callers:
            caller.stop()
        with suppress(ProcessLookupError):
            os.killpg(parent.pid, signal.SIGKILL)  # the parent is not reaped yet, so the group is still ours
        parent.wait()
        for caller in callers:
            caller.close()
