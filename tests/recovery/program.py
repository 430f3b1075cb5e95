"""The program of both processes. It makes the calls that the test orders, and reports when things happen.

    python -m tests.recovery.program DESCRIPTOR WAY CALL URL...

Orders and reports are lines of JSON on the socket DESCRIPTOR. When that is closed, the program ends normally.
"""

import sys

if sys.argv[2] == "gevent":
    from gevent import monkey

    monkey.patch_all()
elif sys.argv[2] == "eventlet":
    import eventlet

    eventlet.monkey_patch()

import asyncio
import json
import logging
import os
import socket
import threading
import time

import redbolt
from tests.recovery.calls import RIVALS, finish, result

POLL = 0.05  # seconds


class Caller:
    """Carries out one order; `tests.recovery.process.Use` explains its fields. It is the call's block."""

    def __init__(self, program, order):
        self.program, self.call, self.order = program, program.call, order
        self.has_entered = self.must_leave = False

    def report(self, event, **facts):
        self.program.send({"id": self.order["id"], "event": event, "at": time.monotonic(), **facts})

    async def run(self):
        self.report("began")
        while True:
            error = None
            try:
                await self.call.use(self.order["name"], self.order["wait"], self)
            except Exception as raised:
                error = f"{type(raised).__name__}: {raised}"
            if self.has_entered or self.must_leave or not self.order["insists"]:
                break
            await self.call.sleep(2 * POLL)
        self.report("ended", error=error)

    def run_in_child(self):
        if not (child := os.fork()):
            try:
                finish(self.run())
            finally:
                os._exit(0)
        os.waitpid(child, 0)

    async def __call__(self, lock):
        self.has_entered = True
        self.report("entered")
        has_lease = lock is not None and self.call.is_renewed
        end = time.monotonic() + lock.left() if has_lease else None
        while self.order["stays"] and not self.must_leave:
            await self.call.sleep(POLL)
            if has_lease and not lock.held:
                self.report("lost")
                has_lease = False
            elif has_lease and (new_end := time.monotonic() + lock.left()) > end + 5:
                self.report("renewed")
                end = new_end
        self.report("leaving")

    async def release(self, release):
        while self.order["repeats_release"] and not self.program.is_ending:
            began = time.monotonic()
            try:
                return await result(release())
            except Exception as error:
                if isinstance(error, redbolt.LockNotOwned) or "NotOwned" in type(error).__name__:
                    raise
                self.program.send({"id": self.order["id"], "event": "unconfirmed", "at": began})
            await self.call.sleep(0.001)
        return await result(release())


class Program:
    def __init__(self, descriptor, way, call, *urls):
        self.socket = socket.socket(fileno=int(descriptor))
        self.call = RIVALS[call](urls, way == "tasks")
        self.callers = {}
        self.is_ending = False
        self._mutex = threading.Lock()

    def send(self, report):
        with self._mutex:
            self.socket.sendall(json.dumps(report).encode() + b"\n")

    def obey(self, line):
        """Returns the caller that must be started, if there is one."""
        order = json.loads(line)
        if order["do"] == "use":
            self.callers[order["id"]] = Caller(self, order)
            return self.callers[order["id"]]
        if order["do"] == "leave":
            self.callers[order["id"]].must_leave = True
        else:
            self.send({"event": "counted", "connections": self.call.own_connections()})
        return None

    def dismiss(self):
        self.is_ending = True
        for caller in self.callers.values():
            caller.must_leave = True

    def serve_threads(self):
        threads = []
        for caller in filter(None, map(self.obey, self.socket.makefile("rb"))):
            if caller.order["forks"]:
                caller.run_in_child()
            else:
                threads.append(threading.Thread(target=finish, args=(caller.run(),)))
                threads[-1].start()
        self.dismiss()
        for thread in threads:
            thread.join()

    async def serve_tasks(self):
        with self.socket.makefile("rb") as orders:
            async with asyncio.TaskGroup() as tasks:
                while line := await asyncio.to_thread(orders.readline):
                    if caller := self.obey(line):
                        tasks.create_task(caller.run())
                self.dismiss()


if __name__ == "__main__":
    logging.basicConfig(format="%(relativeCreated)d ms: %(message)s")
    program = Program(*sys.argv[1:])
    if program.call.has_tasks:
        asyncio.run(program.serve_tasks())
    else:
        program.serve_threads()
