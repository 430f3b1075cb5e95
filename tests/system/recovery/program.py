"""The program that both the subject and the watcher run. It makes the calls that the test requests, and
reports their events.

    python -m tests.system.recovery.program DESCRIPTOR CONCURRENCY CALL URL...

Commands and reports are JSON lines on the socket DESCRIPTOR. When that is closed, the program ends normally.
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
from tests.system.recovery.calls import CONTENDER_CALLS, maybe_await, run_sync

POLL_INTERVAL = 0.05  # seconds


class Caller:
    """Runs one command, and acts as the call's critical section. `tests.system.recovery.process.Use` explains
    the command's fields.
    """

    def __init__(self, program, command):
        self.program, self.call, self.command = program, program.call, command
        self.has_entered = self.must_leave = False

    def report(self, event, **facts):
        self.program.send({"id": self.command["id"], "event": event, "at": time.monotonic(), **facts})

    async def run(self):
        self.report("began")
        while True:
            error = None
            try:
                await self.call.use(self.command["name"], self.command["wait"], self)
            except Exception as raised:
                error = f"{type(raised).__name__}: {raised}"
            if self.has_entered or self.must_leave or not self.command["retries_acquire"]:
                break
            await self.call.sleep(2 * POLL_INTERVAL)
        self.report("ended", error=error)

    def run_in_child(self):
        if not (child := os.fork()):
            try:
                run_sync(self.run())
            finally:
                os._exit(0)
        os.waitpid(child, 0)

    async def __call__(self, lock):
        self.has_entered = True
        self.report("entered")
        has_lease = lock is not None and self.call.is_renewed
        end = time.monotonic() + lock.left() if has_lease else None
        while self.command["stays"] and not self.must_leave:
            await self.call.sleep(POLL_INTERVAL)
            if has_lease and not lock.held:
                self.report("lost")
                has_lease = False
            elif has_lease and (new_end := time.monotonic() + lock.left()) > end + 5:
                self.report("renewed")
                end = new_end
        self.report("leaving")

    async def release(self, release):
        while self.command["repeats_release"] and not self.program.is_ending:
            began = time.monotonic()
            try:
                return await maybe_await(release())
            except Exception as error:
                if isinstance(error, redbolt.LockNotOwned) or "NotOwned" in type(error).__name__:
                    raise
                self.program.send({"id": self.command["id"], "event": "unconfirmed", "at": began})
            await self.call.sleep(0.001)
        return await maybe_await(release())


class Program:
    def __init__(self, descriptor, concurrency, call, *urls):
        self.socket = socket.socket(fileno=int(descriptor))
        self.call = CONTENDER_CALLS[call](urls, concurrency == "tasks")
        self.callers = {}
        self.is_ending = False
        self._mutex = threading.Lock()

    def send(self, report):
        with self._mutex:
            self.socket.sendall(json.dumps(report).encode() + b"\n")

    def handle_command(self, line):
        """Returns the caller that must be started, if there is one."""
        command = json.loads(line)
        if command["do"] == "use":
            self.callers[command["id"]] = Caller(self, command)
            return self.callers[command["id"]]
        if command["do"] == "leave":
            self.callers[command["id"]].must_leave = True
        else:
            self.send({"event": "counted", "connections": self.call.own_connections()})
        return None

    def stop_callers(self):
        self.is_ending = True
        for caller in self.callers.values():
            caller.must_leave = True

    def serve_threads(self):
        threads = []
        for caller in filter(None, map(self.handle_command, self.socket.makefile("rb"))):
            if caller.command["forks"]:
                caller.run_in_child()
            else:
                threads.append(threading.Thread(target=run_sync, args=(caller.run(),)))
                threads[-1].start()
        self.stop_callers()
        for thread in threads:
            thread.join()

    async def serve_tasks(self):
        with self.socket.makefile("rb") as commands:
            async with asyncio.TaskGroup() as tasks:
                while line := await asyncio.to_thread(commands.readline):
                    if caller := self.handle_command(line):
                        tasks.create_task(caller.run())
                self.stop_callers()


if __name__ == "__main__":
    logging.basicConfig(format="%(relativeCreated)d ms: %(message)s")
    program = Program(*sys.argv[1:])
    if program.call.is_async:
        asyncio.run(program.serve_tasks())
    else:
        program.serve_threads()
