"""Sessions compete on three ZooKeeper servers that fail: ``python -m tests.long.history.zookeeper``.

Holders note from when until when ``held`` was True, on one clock. These spans must not overlap, fences must
rise, each call must end within its limit, and each client must get a lock again after each fault.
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

SESSION, WAIT = 2.0, 0.5


class Client:
    """Acquires a lock again and again. A stubborn one keeps it until it is lost."""

    def __init__(self, number, url, name, stubborn):
        self.lock = zookeeper.Lock(
            url, name, SESSION + number / 1000, blocking_timeout=WAIT
        )  # its own session
        self.stubborn, self.spans, self.late, self.held_at = stubborn, [], [], 0.0
        self.last_outcome = None

    def timed(self, call, limit):
        began, result = monotonic(), None
        try:
            result = self.last_outcome = call()
        except LockError as error:
            self.last_outcome = repr(error)
        if (took := monotonic() - began) > limit + SLACK:
            self.late.append((call.__name__, took))
        return result

    def run(self, over):
        while not over.wait(0.02):
            if not self.timed(self.lock.acquire, WAIT + 2):
                continue
            began = now = monotonic()
            while self.lock.held and (self.stubborn or now < began + 0.03) and not over.wait(0.01):
                self.held_at, now = now, monotonic()
            if self.held_at >= began:
                self.spans.append((self.lock.name, began, self.held_at, self.lock.fence))
            self.timed(self.lock.release, 1)


def cut_off_follower(servers, undo):
    servers.isolate(servers.modes().index("follower"))
    undo(servers.clear_faults)


def frozen_server(servers, undo):
    servers.pause(at := servers.modes().index("follower"))
    undo(servers.resume, at)


def new_leader(servers, undo):
    servers.kill(at := servers.modes().index("leader"))
    undo(servers.start, at)


def outage(servers, undo):
    for at in range(3):
        servers.kill(at)
        undo(servers.start, at)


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
    """Print what tells a stuck client from a forgotten node, and both from servers that disagree."""
    for client in stuck:
        print(f"stuck: {client.lock.name}; its last call gave {client.last_outcome}")
    for at, mode in enumerate(servers.modes()):
        print(f"server {at}: {mode or 'does not serve'}")
        if mode:
            with ExitStack() as stack:
                client = KazooClient(servers.url_of(at).removeprefix("zk://"))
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
    over = threading.Event()
    with ZooKeepers(3, partitionable=True) as servers, ThreadPoolExecutor(9) as pool:
        holders = [Client(at, servers.url_of(at), f"near:{at}", True) for at in range(3)]
        holders += [Client(at, servers.url, "hot", False) for at in range(3)]
        rivals = [Client(at, servers.url_of(*{0, 1, 2} - {at}), f"near:{at}", False) for at in range(3)]
        runs = [pool.submit(client.run, over) for client in holders + rivals]
        try:
            wait_for_recovery(servers, holders)
            for fault in cut_off_follower, frozen_server, new_leader, outage:
                with ExitStack() as stack:
                    fault(servers, stack.callback)
                    over.wait(2 * SESSION)
                wait_for_recovery(servers, holders)
                print(f"recovered: {fault.__name__}", flush=True)
        finally:
            over.set()
            for run in runs:
                run.result()
            zookeeper.close()
    spans = sorted(span for client in holders + rivals for span in client.spans)
    for (name, _, until, fence), (next_name, began, _, next_fence) in pairwise(spans):
        assert name != next_name or until < began, f"two holders of {name} for {until - began:.3f} s"
        assert name != next_name or fence < next_fence, f"the fence of {name} did not rise"
    late = [call for client in holders + rivals for call in client.late]
    assert not late, late
    print(f"{len(spans)} holds, never two at once; each call ended in time")


if __name__ == "__main__":
    main()
