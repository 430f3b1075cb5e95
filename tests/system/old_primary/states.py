"""The states in which a connection to the primary can be when the primary is replaced.

Each function leaves the old primary hanging, and raises unless the connection has reached its state.
"""

from collections.abc import Callable
from concurrent.futures import wait
from typing import NamedTuple

from redbolt._base.clock import NEVER
from redbolt._locks.redis.waiting.crowds import Crowd
from redbolt._redis.engine.contract import HEALTH_CHECK_IDLE_NS, PROBE_TOKEN
from redbolt.compat.redis_py._queue_entry import _keys_of_turns
from tests.support.clients import eventually
from tests.support.crowds import Contenders
from tests.support.queue_front import QueueFront
from tests.support.scripted_sentinels import GET_ADDRESS
from tests.support.timing_checks import timing_check
from tests.system.old_primary.application import KINDS, LOCKS, PATIENCE, TIMEOUTS
from tests.system.old_primary.deployments import TAG

EARLIER = f"{TAG}earlier"
"""The name that the call before the failover asks for."""
RENEWED_LEASE = 30
RENEWAL_INTERVAL = RENEWED_LEASE / 3
_TLS_HANDSHAKE = b"\x16\x03"
_QUEUE_WAIT = 8  # the `blocking_timeout` of a waiter that gives up


def _start_until(scene, trigger, call, caller=None):
    scene.old.hang_on(trigger)
    scene.in_flight = scene.app.start(call, caller)
    scene.old.await_hang()


# ---- connections that are opening or idle ----


def lookup(scene):
    """The sentinel's answer names the old primary, but arrives after the failover."""
    sentinel = scene.deployment.sentinel
    scene.deployment.to_sentinel.hang_on(b"MASTERS", ["down"])
    sentinel.questions.clear()
    scene.old.hold()
    scene.in_flight = scene.app.start(scene.app.request(EARLIER))
    eventually(lambda: GET_ADDRESS in sentinel.questions, 10, "the sentinel has answered")


def connect(scene):
    scene.old.hang_connects()
    scene.in_flight = scene.app.start(scene.app.request(EARLIER))
    scene.old.await_connect()


def tls_handshake(scene):
    _start_until(scene, _TLS_HANDSHAKE, scene.app.request(EARLIER))


def handshake(scene):
    _start_until(scene, b"SETNAME", scene.app.request(EARLIER))


def idle(scene):
    scene.app.warm_up()
    scene.old.hold()


def spare(scene):
    """The server has refused a second connection, so that two event loops share one socket."""
    scene.app.warm_up()
    opened = scene.old.connections
    scene.old.replace_reply("ERR max number of clients reached", then="reset")
    scene.app.probe(EARLIER, node_timeout=30)
    with timing_check():
        assert scene.old.connections == opened + 1, "the second loop has not borrowed the socket"
    scene.old.hold()


def health_check(scene):
    scene.app.warm_up()
    scene.clock(HEALTH_CHECK_IDLE_NS / 1e9)
    _start_until(scene, b"PING", scene.app.request(EARLIER))


# ---- requests in flight ----


def acquire(scene):
    scene.app.warm_up()
    _start_until(scene, EARLIER.encode(), scene.app.request(EARLIER))


def probe(scene):
    """The request also tests whether the server has a newer command."""
    app = scene.app
    caller = app.new_caller()
    lock = app.lock(EARLIER)
    assert caller.do(lock.acquire)
    caller.do(lock.release)
    assert caller.do(lock.acquire)
    _start_until(scene, PROBE_TOKEN, lock.release, caller)


def _hold(scene):
    scene.app.warm_up()
    caller = scene.app.new_caller()
    lock = scene.app.lock(EARLIER)
    assert caller.do(lock.acquire)
    return caller, lock


def release(scene):
    caller, lock = _hold(scene)
    _start_until(scene, EARLIER.encode(), lock.release, caller)


def commit(scene):
    scene.app.warm_up()
    _start_until(scene, b"written", scene.app.request(EARLIER))


def hand_off(scene):
    """The holder passes the lock to a waiter in its own process."""
    caller, lock = _hold(scene)
    scene.app.start(scene.app.request(EARLIER, blocking_timeout=60))
    eventually(lambda: lock._wait_queue.waiters, 10, "the waiter is in the local queue")
    _start_until(scene, EARLIER.encode(), lock.release, caller)


def _fill_queue(scene):
    """Let other processes hold the lock and wait for it. Return them."""
    server = scene.deployment.old_server
    scene.app.warm_up()
    if scene.app.kind == "install":
        scene.monkeypatch.setattr(Crowd, "until_ns", NEVER)
        contenders = scene.stack.enter_context(Contenders(server, EARLIER))
        contenders.queue_keys = _keys_of_turns(EARLIER.encode())
        contenders.join()
        return contenders
    front = scene.stack.enter_context(QueueFront(server.url, EARLIER))
    front.fill_queue()
    return front


def join_queue(scene):
    _fill_queue(scene)
    _start_until(scene, b"\r\njoin\r\n", scene.app.request(EARLIER, blocking_timeout=60))


def quit_queue(scene):
    """redbolt's waiter quits at its deadline, and that of `install` once it has the lock."""
    others = _fill_queue(scene)
    scene.old.hang_on(b"\r\nquit\r\n")
    scene.app.start(scene.app.request(EARLIER, blocking_timeout=_QUEUE_WAIT))
    if scene.app.kind == "install":
        others.await_join()
        others.release()
        others.quit()
    else:
        others.await_waiter()
        scene.clock(_QUEUE_WAIT)
    scene.old.await_hang()


def pipelined_acquire(scene):
    """The next waiter of a hot lock has sent its attempt behind a blocking command."""
    scene.monkeypatch.setattr("redbolt._locks.redis.waiting.queue.HOT_NS", 60_000_000_000)
    scene.monkeypatch.setattr("redbolt._locks.redis.operations.contended_fast_path.STALE_NS", 60_000_000_000)
    front = scene.stack.enter_context(QueueFront(scene.deployment.old_server.url, EARLIER))
    caller = scene.app.new_caller()
    lock = scene.app.lock(EARLIER)

    def become_next_waiter(**queue_options):
        front.fill_queue(**queue_options)
        acquiring = scene.app.start(lock.acquire, caller)
        front.await_waiter()
        front.release("holder")
        return acquiring

    for _ in range(2):
        acquiring = become_next_waiter(invites=False)
        front.release("successor")
        assert acquiring.result(PATIENCE)
        caller.do(lock.release)
        eventually(lambda: not front.client.exists(front.tickets))

    scene.old.hang_on(b"BZPOPMIN")
    scene.in_flight = become_next_waiter()
    scene.old.await_hang()


# ---- the connection for renewals ----


def _hold_renewed(scene, lease=RENEWED_LEASE):
    name = f"{TAG}renewed-{len(scene.holders)}"
    caller = scene.app.new_caller()
    lock = scene.app.lock(name, lease, renew=True)
    assert caller.do(lock.acquire)
    scene.holders[name] = caller.do(lambda: lock.lease)
    return name


def renewal_handshake(scene):
    scene.app.warm_up()
    scene.old.hang_on(b"SETNAME")
    _hold_renewed(scene)
    scene.clock(RENEWAL_INTERVAL)
    scene.old.await_hang()


def _renew_once(scene):
    """Hold a lease whose first renewal has opened the connection and loaded its script. Return its name."""
    name = _hold_renewed(scene)
    lease = scene.holders[name]
    scene.clock(RENEWAL_INTERVAL)
    eventually(lambda: lease.left() > RENEWED_LEASE - RENEWAL_INTERVAL, 5, "the lease is renewed")
    return name


def _hang_on_renewal(scene, name):
    scene.old.hang_on(name.encode())
    scene.clock(RENEWAL_INTERVAL)
    scene.old.await_hang()


def between_renewals(scene):
    _renew_once(scene)
    scene.old.hold()


def renewal(scene):
    _hang_on_renewal(scene, _renew_once(scene))


def overlapping_renewals(scene):
    """Another lease becomes due before the renewal in flight times out."""
    name = _renew_once(scene)
    _hold_renewed(scene, RENEWED_LEASE + 3 * _renewal_gap(scene))
    _hang_on_renewal(scene, name)


def _renewal_gap(scene):
    return min(0.6 * scene.app.reply_timeout, 5)


# ---- what happens between the failover and the new call ----


def start_next_renewal(scene):
    name, lease = list(scene.holders.items())[-1]
    with timing_check():
        assert scene.old.received.count(name.encode()) == 1, "the renewal was due before the failover"
    scene.clock(_renewal_gap(scene))
    eventually(lambda: lease.lost, 5, "the holder has learnt of its loss")


def renew_on_new_primary(scene):
    scene.clock(RENEWAL_INTERVAL)
    scene.await_losses()


def start_another_call(scene):
    """The call finds the connection busy, and makes it drain."""
    scene.start_new_call()


def time_out(scene):
    """The request times out. The new primary is slow meanwhile, so no reply can correct a wrong verdict."""
    with timing_check():
        assert not scene.in_flight.done(), "the call has ended before the failover"
    scene.new.hold()
    attempts = scene.count_sent(EARLIER)
    opened = scene.new.connections
    scene.clock(scene.app.reply_timeout)

    def has_timed_out():
        is_retrying = scene.count_sent(EARLIER) > attempts or scene.new.connections > opened
        return scene.in_flight.done() or is_retrying

    eventually(has_timed_out, 10, "the request has timed out")
    call = scene.start_new_call()
    wait([call], 0.1)
    scene.new.resume()


def await_timeout(scene):
    """Wait in real time: an engine takes a jump of the clock for a stall, and gives a connect more time."""
    scene.new.delay(down=0.03)
    eventually(scene.in_flight.done, 10, "the call has ended")


def pass_timeout(scene):
    scene.clock(scene.app.reply_timeout)


class State(NamedTuple):
    """A row of the table.

    Attributes:
        reach: brings a connection into the state.
        kinds: the kinds of call that have it.
        then: runs once the process has learnt of the failover.
        blocks_loop: whether a request is in flight on the event loop's connection. In a cluster, the loop's
            new calls wait for its reply or its timeout.
        timeouts: the timeouts with which it is tested.
    """

    reach: Callable
    kinds: tuple[str, ...] = KINDS
    then: Callable | None = None
    blocks_loop: bool = False
    timeouts: tuple[str, ...] = TIMEOUTS


_WAITERS = (*LOCKS, "install", "transaction")

STATES = {
    "lookup": State(lookup),
    "connect": State(connect),
    "tls_handshake": State(tls_handshake),
    "handshake": State(handshake),
    "handshake_times_out": State(
        handshake, (*LOCKS, "Stock", "transaction"), await_timeout, timeouts=("default",)
    ),
    "idle": State(idle),
    "spare": State(spare),
    "health_check": State(health_check),
    "acquire": State(acquire, blocks_loop=True),
    "acquire_times_out": State(acquire, then=time_out),
    "draining": State(acquire, then=start_another_call, blocks_loop=True),
    "probe": State(probe, ("Lock",), blocks_loop=True),
    "release": State(release, (*LOCKS, "install"), blocks_loop=True),
    "commit": State(commit, ("transaction",), blocks_loop=True),
    "hand_off": State(hand_off, LOCKS, blocks_loop=True),
    "join_queue": State(join_queue, _WAITERS, blocks_loop=True),
    "quit_queue": State(quit_queue, _WAITERS, blocks_loop=True),
    "quit_times_out": State(quit_queue, _WAITERS, pass_timeout),
    "pipelined_acquire": State(pipelined_acquire, ("Lock",)),
    "renewal_handshake": State(renewal_handshake, LOCKS, renew_on_new_primary),
    "between_renewals": State(between_renewals, LOCKS, renew_on_new_primary),
    "renewal": State(renewal, LOCKS),
    "overlapping_renewals": State(overlapping_renewals, LOCKS, start_next_renewal),
}
