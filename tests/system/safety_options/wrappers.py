"""The paths without a lock object: decorators, leaders, `Locker`, the manager style, stocks and limiters."""

from __future__ import annotations

import pickle
from contextlib import suppress
from dataclasses import replace

import redbolt
from tests.support.clients import eventually
from tests.system.safety_options.options import LEASE, NAME, PATIENCE
from tests.system.safety_options.path import ALL, OF_A_HOLDER, row, rows

DECORATOR_ARGUMENTS = {"locked": (NAME,), "once": (NAME, "1h"), "idempotent": (NAME,)}


def decorated(scene, kind, by_factory=False):
    arguments = DECORATOR_ARGUMENTS[kind]
    if by_factory:
        own = {"timeout": LEASE} if kind == "once" else {}  # a job does not inherit the timeout
        decorator = getattr(scene.api.connect(scene.servers, **scene.options), kind)(*arguments, **own)
    else:
        decorator = getattr(redbolt, kind)(scene.servers, *arguments, **scene.options)
    function = decorator(scene.function(scene.check))
    scene.begin_fault()
    with scene.impatience():  # a job waits for its servers
        scene.do(function)


def record_of_a_call(scene, kind, is_retried=False):
    """The fault begins while the function runs, and so meets the write that records its end."""
    options = scene.options | {"blocking_timeout": PATIENCE}
    decorator = getattr(redbolt, kind)(scene.url, *DECORATOR_ARGUMENTS[kind], **options)
    function = decorator(scene.function(scene.begin_fault))
    if is_retried:
        assert not scene.attempt(function)
    scene.do(function)
    scene.written()


def leader(scene, by_factory=False):
    options = {name: value for name, value in scene.options.items() if name != "blocking_timeout"}
    scene.begin_fault()  # a candidate campaigns as soon as it is created
    if by_factory:
        candidate = scene.api.connect(scene.servers, **options).leader(NAME, timeout=LEASE)
    else:
        candidate = scene.api.leader(scene.servers, NAME, **options)
    with scene.block(candidate):

        def leads():
            return scene.do(lambda: candidate.wait(0.01))

        eventually(lambda: leads() or scene.hits() >= 3, PATIENCE, "the election is decided")
        if leads():
            scene.check(candidate.lock)


def locker(scene):
    options = {name: value for name, value in scene.option.arguments.items() if name != "replica_timeout"}
    made = scene.api.Locker(scene.servers, node_timeout=PATIENCE, **options)
    copy = pickle.loads(pickle.dumps(made))
    scene.begin_fault()
    if scene.do(lambda: copy.acquire(NAME, LEASE)):
        scene.check()


def _manager(scene):
    return scene.api.RedLock(scene.option.urls, node_timeout=PATIENCE, **scene.option.arguments)


def manager_style(scene):
    manager = _manager(scene)
    scene.begin_fault()
    if grant := scene.do(lambda: manager.lock(NAME, LEASE * 1000)):
        scene.check(seconds=grant["validity_ms"] / 1000)


def manager_style_extend(scene):
    manager, grant = _manager(scene), None
    for _ in range(10):  # a busy replica can miss the short wait
        with suppress(redbolt.NodesUnavailable):
            grant = grant or scene.do(lambda: manager.lock(NAME, LEASE * 1000))
    scene.begin_fault()
    if scene.do(lambda: manager.extend(NAME, grant["token"], 2 * LEASE * 1000)):
        scene.check(seconds=2 * LEASE)


# For each class: the factory's method, the arguments, and a write.
COUNTERS = {
    "PlainSemaphore": ("plain_semaphore", [NAME], lambda semaphore: semaphore.set_permits(1)),
    "RateLimiter": ("rate_limiter", [NAME, (5, 60)], lambda limiter: limiter.acquire()),
    "Stock": ("stock", ["stock:"], lambda stock: stock.add({NAME: 1})),
}


def counter(scene, kind, by_factory=False):
    method, arguments, write = COUNTERS[kind]
    options = {"node_timeout": PATIENCE, **scene.option.arguments}
    if by_factory:
        made = getattr(scene.api.connect(scene.url, **options), method)(*arguments)
    else:
        made = getattr(scene.api, kind)(scene.url, *arguments, **options)
    scene.begin_fault()
    scene.do(lambda: write(made))
    scene.check()


def counter_on_a_node(scene, kind):
    _, arguments, write = COUNTERS[kind]
    node = replace(redbolt.Node.from_url(scene.url), **scene.option.arguments)
    made = getattr(scene.api, kind)(node, *arguments, node_timeout=PATIENCE)
    scene.begin_fault()
    scene.do(lambda: write(made))
    scene.check()


STOCK_CHANGES = {
    "take": lambda stock: stock.take({"chair": 1}),
    "take with an id": lambda stock: stock.take({"chair": 1}, id="new"),
    "reserve": lambda stock: stock.reserve({"chair": 1}, id="new", ttl=60),
    "confirm": lambda stock: stock.confirm("reserved"),
    "extend": lambda stock: stock.extend("reserved", 600),
    "change": lambda stock: stock.change("reserved", {"chair": 2}),
    "release": lambda stock: stock.release("reserved"),
    "cancel": lambda stock: stock.cancel("sold"),
    "set": lambda stock: stock.set({"chair": 3}, id="new"),
}


def stock_change(scene, kind):
    """The repeated change finds its work done, and so need not change the primary."""
    plain = redbolt.Stock(scene.url, node_timeout=PATIENCE)
    plain.add({"chair": 9})
    plain.reserve({"chair": 1}, id="reserved", ttl=60)
    plain.take({"chair": 1}, id="sold")
    stock = scene.api.Stock(scene.url, node_timeout=PATIENCE, **scene.option.arguments)

    def change():
        return STOCK_CHANGES[kind](stock)

    scene.begin_fault()
    if scene.attempt(change) or scene.attempt_on_a_new_connection(change):
        scene.written()


UNTOLD = ALL - {"drift"}
"""The options of a caller that is not told how long its lease lasts."""

PATHS = [
    *rows("decorator", decorated, DECORATOR_ARGUMENTS, UNTOLD),
    *rows("decorator of connect()", decorated, ("locked", "idempotent"), UNTOLD, by_factory=True),
    *rows("decorator of connect()", decorated, ("once",), UNTOLD - {"fence"}, by_factory=True),
    *rows("record", record_of_a_call, ("once", "idempotent"), {"replicas"}),
    *rows("record, retried", record_of_a_call, ("idempotent",), {"replicas"}, is_retried=True),
    row("leader", leader),
    row("leader of connect()", leader, by_factory=True),
    row("Locker", locker, UNTOLD),
    row("manager style", manager_style),
    row("manager style, extend", manager_style_extend, OF_A_HOLDER - {"drift"}),
    *rows("write", counter, COUNTERS, {"replicas", "restart_grace", "fence", "max_hold", "on_lost"}),
    *rows("write by connect()", counter, COUNTERS, {"replicas", "restart_grace", "prefix"}, by_factory=True),
    *rows("write on a Node", counter_on_a_node, ("RateLimiter", "Stock"), {"restart_grace"}),
    *rows("stock change", stock_change, STOCK_CHANGES, {"replicas"}),
]
