"""Whatever redbolt accepts has its effect, or redbolt says that it has none.

The options are read from the signatures of the public classes, factory methods and decorators. Each is given
in each way. It has to change the settings that the object acts on, be refused, or be named in a warning,
unless it is listed in `DOES_NOT_APPLY`.
"""

import logging
import pickle
import re
import socket
from functools import partial

import pytest

import redbolt
from redbolt._base.log import warn_once
from tests.options.makers import MODULES, Made, makers, parameters_of, public_callables, takes_server

MAKERS = list(makers())
OPTIONS = sorted({option for maker in MAKERS for option in maker.options})


def callback(*arguments):
    return "fingerprint"


SAMPLES = {
    "at_least": 7, "at_most": 700, "blocking": False, "blocking_timeout": 7, "busy": "skip",
    "clock_drift_factor": 0.07, "codec": pickle, "confirm_release": False, "cron": "7 * * * *",
    "engine": "pure" if redbolt.engine().name == "native" else "native", "every": 700, "expire_idle": True,
    "fence": True, "fingerprint": callback, "keep": 700, "local_queue": False, "lock": "article:",
    "lock_class": redbolt.ReentrantLock, "log": "events", "max_handoffs": 7, "max_hold": 700,
    "node_timeout": 0.7, "on_change": callback, "on_lost": callback, "otherwise": "skip", "path": "/orders",
    "prefix": "shop:", "quorum": 3, "quotas": {"key": "7/s"}, "raise_on_release_error": False, "renew": False,
    "replica_fsync": True, "replica_timeout": 0.07, "replicas": 1, "restart_grace": 700,
    "retry": redbolt.Retry(7), "retry_count": 7, "retry_delay": 0.7, "schema": "shop", "sleep": 0.7,
    "thread_local": False, "timeout": 7, "tz": "Europe/Berlin", "waiting": "polling",
    "confirm_reentry": False,
}  # fmt: skip
"""A valid value for each option that is not its default."""

NEEDS = {"replica_fsync": {"replicas": 1}, "replica_timeout": {"replicas": 1}, "tz": {"cron": "0 3 * * *"}}
"""The options without which one has no meaning."""

_OF_HOLDERS = "timeout renew max_hold on_lost thread_local raise_on_release_error confirm_release fence"
_OF_WAITERS = "max_handoffs local_queue waiting sleep blocking blocking_timeout retry"
DOES_NOT_APPLY = [
    # (options, objects that they apply to, or else objects that they do not apply to)
    ("keep log lock", "stock", None),
    ("expire_idle", "semaphore", None),
    ("quorum retry_count retry_delay clock_drift_factor", "redlock reentrantredlock", None),
    ("confirm_reentry", "reentrantlock reentrantredlock fairlock fencedlock readwritelock", None),
    ("path schema", "", None),
    (f"{_OF_HOLDERS} {_OF_WAITERS}", None, "stock ratelimiter plainsemaphore countdownlatch locker"),
    ("fence", None, "reentrantlock reentrantredlock fairlock readwritelock semaphore"),
    ("timeout blocking blocking_timeout", None, "once leader"),
    ("fence waiting max_handoffs confirm_release", None, "once"),
]
"""Defaults of `connect` that plainly mean nothing to an object that does not have such a parameter."""

ALWAYS_MET = {
    "blocking": ["once"],
    "fence": ["fencedlock"],
    "max_handoffs": ["fairlock", "fencedlock", "readwritelock", "semaphore"],
    "thread_local": ["leader"],
}
"""Options that ask for what these objects do anyway, such as a fence, or few hand-offs."""

NO_SERVER = {"Admission", "Holder", "Lease", "MultiLock", "Node", "Retry", "connect", "engine"}
"""Records, and the calls that have their own tests here."""


def does_not_apply(maker, option):
    return any(
        option in options.split()
        and (maker.kind in never.split() if only is None else maker.kind not in only.split())
        for options, only, never in DOES_NOT_APPLY
    )


class Trial:
    """Gives options to one maker. Nothing listens at the addresses of its servers."""

    def __init__(self, maker, ports, caplog):
        self.maker, self._caplog = maker, caplog
        scheme = {"redis": "redis", "sql": "postgresql", "zookeeper": "zk"}[maker.backend]
        urls = [f"{scheme}://127.0.0.1:{port}" for port in ports]
        self._urls = urls if "redlock" in maker.kind else urls[0]
        self._for_tasks = ".asyncio" in maker.module.__name__

    def make(self, own, defaults=None):
        def call():
            has_factory = defaults is not None or self.maker.is_method
            server = self.maker.module.connect(self._urls, **defaults or {}) if has_factory else self._urls
            return self.maker(server, own)

        return Made(call, self._for_tasks)

    def outcome(self, option, before, attempt):
        """What becomes of an option. ``attempt`` gives it, and returns the settings."""
        warn_once.cache_clear()
        self._caplog.clear()
        try:
            after = attempt()
        except (TypeError, ValueError, AttributeError) as error:
            return "refused" if re.search(rf"\b{option}\b", str(error)) else f"unnamed in {error!r}"
        if any(re.search(rf"\b{option}\b", message) for message in self._caplog.messages):
            return "warned"
        return "dropped" if after == before else "arrived"


@pytest.fixture(scope="module")
def ports():
    with socket.socket() as first, socket.socket() as second, socket.socket() as third:
        for one in (first, second, third):
            one.bind(("127.0.0.1", 0))
        yield [one.getsockname()[1] for one in (first, second, third)]


@pytest.fixture
def trial(maker, ports, caplog):
    caplog.set_level(logging.WARNING, "redbolt")
    yield Trial(maker, ports, caplog)
    redbolt.close()


def faults(outcomes):
    return {option: word for option, word in outcomes.items() if word not in ("arrived", "refused", "warned")}


def each(selected):
    return pytest.mark.parametrize("maker", list(selected), ids=str)


def test_each_option_and_each_public_callable_is_tried():
    assert set(OPTIONS) == SAMPLES.keys()
    assert {name for _, name, member in public_callables() if not takes_server(member)} <= NO_SERVER
    for module in MODULES:
        assert {one.name for one in parameters_of(module.connect)[1:-1]} <= SAMPLES.keys()


def outcomes_of(trial, make):
    """Give each option of any class to ``make``, since most signatures end in ``**options``."""

    def settings(options):
        return make(options).settings

    defaults = settings({})
    assert defaults == settings({})  # or each option would seem to arrive
    outcomes = {}
    for option in sorted(OPTIONS, key=NEEDS.__contains__):
        needed = NEEDS.get(option, {})
        if all(outcomes[name] == "arrived" for name in needed):
            attempt = partial(settings, {**needed, option: SAMPLES[option]})
            outcomes[option] = trial.outcome(option, settings(needed) if needed else defaults, attempt)

    assert outcomes["prefix"] == "arrived"
    return {
        option: word
        for option, word in outcomes.items()
        if trial.maker.kind not in ALWAYS_MET.get(option, ())
    }


@each(MAKERS)
def test_as_an_argument(maker, trial):
    assert not faults(outcomes_of(trial, trial.make))


@each(MAKERS)
def test_as_a_default_of_connect(maker, trial):
    """A method of the factory gets the default. A class or function gets the factory as its server."""
    outcomes = outcomes_of(trial, partial(trial.make, {}))
    for option in OPTIONS:
        is_own = option in maker.options and maker.kind not in ("locked", "once", "leader")
        if option in ("fence", "confirm_reentry"):
            is_own = False  # all locks share one signature
        if outcomes.get(option) == "dropped" and not is_own and does_not_apply(maker, option):
            del outcomes[option]

    assert not faults(outcomes)


@each(maker for maker in MAKERS if isinstance(maker.function, type) or maker.name == "leader")
def test_by_assignment(maker, trial):
    def assign(made, option):
        setattr(made.result, option, SAMPLES[option])
        return made.settings

    outcomes = {}
    for option in maker.options:
        made = trial.make({})
        outcomes[option] = trial.outcome(option, made.settings, partial(assign, made, option))

    assert not faults(outcomes)


@each(maker for maker in MAKERS if maker.name == "Lock")
def test_on_a_member_of_a_multi_lock(maker, trial):
    """A multi-lock acquires and releases through its members. It decides by itself only whether to wait."""

    def settings(options):
        made = trial.make(options)
        multi = maker.module.MultiLock(made.result)
        assert multi.locks == (made.result,)
        return multi.blocking if "blocking" in options else made.settings

    outcomes = {}
    for option in maker.options:
        needed = NEEDS.get(option, {})
        before = settings({"blocking": True} if option == "blocking" else needed)
        outcomes[option] = trial.outcome(
            option, before, partial(settings, {**needed, option: SAMPLES[option]})
        )

    assert not faults(outcomes)
    assert {one.name for one in parameters_of(maker.module.MultiLock)[1:]} == {"blocking", "blocking_timeout"}
