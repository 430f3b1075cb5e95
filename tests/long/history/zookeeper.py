"""Sessions compete on three ZooKeeper servers that fail: ``python -m tests.long.history.zookeeper``.

Holders record, on one clock, the time spans in which ``held`` was True. These spans must not overlap, fences
must rise, each call must end within its timeout, and each client must get a lock again after each fault.
"""

import logging
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import pairwise
from time import monotonic

from kazoo.client import KazooClient

from redbolt import LockError, zookeeper
from tests.support.clients import SLACK, eventually
from tests.support.timing_checks import TimingFailure
from tests.support.zookeeper import ZooKeepers

SESSION_TIMEOUT, BLOCKING_TIMEOUT = 2.0, 0.5


class Client:
    """Acquires a lock in a loop. With ``holds_until_lost``, it keeps the lock until it is lost."""

    def __init__(self, number, url, name, holds_until_lost):
        self.lock = zookeeper.Lock(
            url, name, SESSION_TIMEOUT + number / 1000, blocking_timeout=BLOCKING_TIMEOUT
        )  # a distinct timeout gives each client its own session
        self.holds_until_lost, self.spans, self.late_calls, self.held_at = holds_until_lost, [], [], 0.0
        self.last_outcome = None

    def timed_call(self, call, timeout):
        started, result = monotonic(), None
        try:
            result = self.last_outcome = call()
        except LockError as error:
            self.last_outcome = repr(error)
        if (elapsed := monotonic() - started) > timeout + SLACK:
            self.late_calls.append((call.__name__, elapsed))
        return result

    def run(self, stop):
        while not stop.wait(0.02):
            if not self.timed_call(self.lock.acquire, BLOCKING_TIMEOUT + 2):
                continue
            started = now = monotonic()
            while self.lock.held and (self.holds_until_lost or now < started + 0.03) and not stop.wait(0.01):
                self.held_at, now = now, monotonic()
            if self.held_at >= started:
                self.spans.append((self.lock.name, started, self.held_at, self.lock.fence))
            self.timed_call(self.lock.release, 1)


def cut_off_follower(servers, undo):
    servers.isolate(servers.modes().index("follower"))
    undo(servers.clear_faults)


def frozen_server(servers, undo):
    servers.pause(index := servers.modes().index("follower"))
    undo(servers.resume, index)


def new_leader(servers, undo):
    servers.kill(index := servers.modes().index("leader"))
    undo(servers.start, index)


def outage(servers, undo):
    for index in range(3):
        servers.kill(index)
        undo(servers.start, index)


def nodes_below(client, folder):
    """The ephemeral nodes below a folder, each with its session."""
    for child in client.get_children(folder or "/"):
        path = f"{folder}/{child}"
        stat = client.exists(path)
        if stat and stat.ephemeralOwner:
            yield f"{path} of session {stat.ephemeralOwner:x}"
        elif stat:
            yield from nodes_below(client, path)


def report(servers, stuck):
    """Print diagnostics that distinguish a stuck client, a leaked znode, and servers that disagree."""
    for client in stuck:
        print(f"stuck: {client.lock.name}; its last call gave {client.last_outcome}")
    for index, mode in enumerate(servers.modes()):
        print(f"server {index}: {mode or 'does not serve'}")
        if mode:
            with ExitStack() as stack:
                client = KazooClient(servers.url_of(index).removeprefix("zk://"))
                stack.callback(client.close)
                stack.callback(client.stop)
                client.start()
                print(*nodes_below(client, ""), sep="\n", flush=True)


def wait_for_recovery(servers, clients):
    eventually(lambda: all(servers.modes()), 90, "all servers serve")
    since = monotonic()

    def stuck():
        return [client for client in clients if client.held_at <= since]

    try:
        eventually(lambda: not stuck(), 60, "each client holds its lock")
    except TimingFailure:
        report(servers, stuck())
        raise


def main():
    logging.getLogger("kazoo").setLevel(logging.CRITICAL)
    stop = threading.Event()
    with ZooKeepers(3, partitionable=True) as servers, ThreadPoolExecutor(9) as pool:
        holders = [Client(index, servers.url_of(index), f"near:{index}", True) for index in range(3)]
        holders += [Client(index, servers.url, "hot", False) for index in range(3)]
        contenders = [
            Client(index, servers.url_of(*{0, 1, 2} - {index}), f"near:{index}", False) for index in range(3)
        ]
        runs = [pool.submit(client.run, stop) for client in holders + contenders]
        try:
            wait_for_recovery(servers, holders)
            for fault in cut_off_follower, frozen_server, new_leader, outage:
                with ExitStack() as stack:
                    fault(servers, stack.callback)
                    stop.wait(2 * SESSION_TIMEOUT)
                wait_for_recovery(servers, holders)
                print(f"recovered: {fault.__name__}", flush=True)
        finally:
            stop.set()
            for run in runs:
                run.result()
            zookeeper.close()
    spans = sorted(span for client in holders + contenders for span in client.spans)
    for (name, _, until, fence), (next_name, started, _, next_fence) in pairwise(spans):
        assert name != next_name or until < started, f"two holders of {name} for {until - started:.3f} s"
        assert name != next_name or fence < next_fence, f"the fence of {name} did not rise"
    late_calls = [call for client in holders + contenders for call in client.late_calls]
    assert not late_calls, late_calls
    print(f"{len(spans)} holds, never two at once; each call ended in time")


if __name__ == "__main__":
    main()
