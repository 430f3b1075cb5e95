"""Every accepted option takes effect, or redbolt reports that it has none.

The options are read from the signatures of the public classes, factory methods and decorators. Each option is
passed as an argument, as a `connect` default and as an attribute. It must change the object's effective
settings, be rejected, or be named in a warning, unless it is listed in `DOES_NOT_APPLY`.
"""

import logging
import pickle
import re
import socket
from functools import partial

import pytest

import redbolt
from redbolt._base.log import warn_once
from tests.system.options.entry_points import (
    MODULES,
    CallResult,
    find_entry_points,
    parameters_of,
    public_callables,
    takes_server,
)

ENTRY_POINTS = list(find_entry_points())
OPTIONS = sorted({option for entry_point in ENTRY_POINTS for option in entry_point.options})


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
    "confirm_reentry": False, "fail_on_data_loss": False,
}  # fmt: skip
"""A valid, non-default value for each option."""

PREREQUISITES = {
    "replica_fsync": {"replicas": 1},
    "replica_timeout": {"replicas": 1},
    "tz": {"cron": "0 3 * * *"},
}
"""For each of these options, the other options that it depends on."""

_HOLDER_OPTIONS = "timeout renew max_hold on_lost thread_local raise_on_release_error confirm_release fence"
_WAITER_OPTIONS = "max_handoffs local_queue waiting sleep blocking blocking_timeout retry"
DOES_NOT_APPLY = [
    # Columns: options, the only kinds that they apply to, the kinds that they never apply to. One of the last
    # two is None.
    ("keep log lock", "stock", None),
    ("fail_on_data_loss", "stock idempotent", None),
    ("expire_idle", "semaphore", None),
    ("quorum retry_count retry_delay clock_drift_factor", "redlock reentrantredlock", None),
    ("confirm_reentry", "reentrantlock reentrantredlock fairlock fencedlock readwritelock", None),
    ("path schema", "", None),
    (f"{_HOLDER_OPTIONS} {_WAITER_OPTIONS}", None, "stock ratelimiter plainsemaphore countdownlatch locker"),
    ("fence", None, "reentrantlock reentrantredlock fairlock readwritelock semaphore"),
    ("timeout blocking blocking_timeout", None, "once leader"),
    ("fence waiting max_handoffs confirm_release", None, "once"),
]
"""`connect` defaults that an object may silently ignore, because they are meaningless for its kind."""

ALWAYS_SATISFIED = {
    "blocking": ["once"],
    "fence": ["fencedlock"],
    "max_handoffs": ["fairlock", "fencedlock", "readwritelock", "semaphore"],
    "thread_local": ["leader"],
}
"""For each option, the kinds that already behave as its sample value requests, so their settings need not
change.
"""

NO_SERVER = {"Admission", "Holder", "Lease", "MultiLock", "Node", "Retry", "connect", "engine"}
"""Callables that take no server: data classes, and those that have their own tests here."""


def does_not_apply(entry_point, option):
    return any(
        option in options.split()
        and (entry_point.kind in never.split() if only is None else entry_point.kind not in only.split())
        for options, only, never in DOES_NOT_APPLY
    )


class OptionChecker:
    """Passes options to one entry point. Nothing listens at its server addresses."""

    def __init__(self, entry_point, ports, caplog):
        self.entry_point, self._caplog = entry_point, caplog
        scheme = {"redis": "redis", "sql": "postgresql", "zookeeper": "zk"}[entry_point.backend]
        urls = [f"{scheme}://127.0.0.1:{port}" for port in ports]
        self._urls = urls if "redlock" in entry_point.kind else urls[0]
        self._for_tasks = ".asyncio" in entry_point.module.__name__

    def make(self, own, defaults=None):
        def call():
            has_factory = defaults is not None or self.entry_point.is_method
            server = (
                self.entry_point.module.connect(self._urls, **defaults or {}) if has_factory else self._urls
            )
            return self.entry_point(server, own)

        return CallResult(call, self._for_tasks)

    def outcome(self, option, before, attempt):
        """Classify what happens to an option. ``attempt`` passes the option, and returns the settings."""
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
def checker(entry_point, ports, caplog):
    caplog.set_level(logging.WARNING, "redbolt")
    yield OptionChecker(entry_point, ports, caplog)
    redbolt.close()


def bad_outcomes(outcomes):
    return {
        option: outcome
        for option, outcome in outcomes.items()
        if outcome not in ("arrived", "refused", "warned")
    }


def each_entry_point(selected):
    return pytest.mark.parametrize("entry_point", list(selected), ids=str)


def test_samples_cover_every_option_and_public_callable():
    assert set(OPTIONS) == SAMPLES.keys()
    assert {name for _, name, member in public_callables() if not takes_server(member)} <= NO_SERVER
    for module in MODULES:
        assert {one.name for one in parameters_of(module.connect)[1:-1]} <= SAMPLES.keys()


def outcomes_of(checker, make):
    """Pass every known option to ``make``, and return the outcomes. Most signatures end in ``**options``, so
    they accept any name.
    """

    def settings(options):
        return make(options).settings

    defaults = settings({})
    assert defaults == settings({})  # otherwise every option would seem to take effect
    outcomes = {}
    for option in sorted(OPTIONS, key=PREREQUISITES.__contains__):
        needed = PREREQUISITES.get(option, {})
        if all(outcomes[name] == "arrived" for name in needed):
            attempt = partial(settings, {**needed, option: SAMPLES[option]})
            outcomes[option] = checker.outcome(option, settings(needed) if needed else defaults, attempt)

    assert outcomes["prefix"] == "arrived"
    return {
        option: outcome
        for option, outcome in outcomes.items()
        if checker.entry_point.kind not in ALWAYS_SATISFIED.get(option, ())
    }


@each_entry_point(ENTRY_POINTS)
@pytest.mark.heavy
def test_option_passed_as_an_argument_is_never_silently_ignored(entry_point, checker):
    assert not bad_outcomes(outcomes_of(checker, checker.make))


@each_entry_point(ENTRY_POINTS)
@pytest.mark.heavy
def test_option_passed_to_connect_is_never_silently_ignored(entry_point, checker):
    """The option reaches a factory method as a default, and a class or function through the factory passed as
    its server.
    """
    outcomes = outcomes_of(checker, partial(checker.make, {}))
    for option in OPTIONS:
        is_own = option in entry_point.options and entry_point.kind not in ("locked", "once", "leader")
        if option in ("fence", "confirm_reentry"):
            is_own = False  # every lock's signature lists these, even where they do not apply
        if outcomes.get(option) == "dropped" and not is_own and does_not_apply(entry_point, option):
            del outcomes[option]

    assert not bad_outcomes(outcomes)


@each_entry_point(ENTRY_POINTS)
@pytest.mark.slow
def test_default_of_connect_is_accepted_if_the_object_repeats_it(entry_point, checker):
    for option in entry_point.options:
        options = {**PREREQUISITES.get(option, {}), option: SAMPLES[option]}
        try:
            checker.make(options)
            entry_point.module.connect(checker._urls, **options)
        except TypeError, ValueError:
            continue
        checker.make(options, options)


@each_entry_point(
    entry_point
    for entry_point in ENTRY_POINTS
    if isinstance(entry_point.function, type) or entry_point.name == "leader"
)
@pytest.mark.heavy
def test_option_assigned_as_an_attribute_is_never_silently_ignored(entry_point, checker):
    def assign(created, option):
        setattr(created.result, option, SAMPLES[option])
        return created.settings

    outcomes = {}
    for option in entry_point.options:
        created = checker.make({})
        outcomes[option] = checker.outcome(option, created.settings, partial(assign, created, option))

    assert not bad_outcomes(outcomes)


@each_entry_point(entry_point for entry_point in ENTRY_POINTS if entry_point.name == "Lock")
def test_option_of_a_multi_lock_member_is_never_silently_ignored(entry_point, checker):
    """A multi-lock acquires and releases through its members. It decides by itself only whether to wait."""

    def settings(options):
        created = checker.make(options)
        multi = entry_point.module.MultiLock(created.result)
        assert multi.locks == (created.result,)
        return multi.blocking if "blocking" in options else created.settings

    outcomes = {}
    for option in entry_point.options:
        needed = PREREQUISITES.get(option, {})
        before = settings({"blocking": True} if option == "blocking" else needed)
        outcomes[option] = checker.outcome(
            option, before, partial(settings, {**needed, option: SAMPLES[option]})
        )

    assert not bad_outcomes(outcomes)
    assert {one.name for one in parameters_of(entry_point.module.MultiLock)[1:]} == {
        "blocking",
        "blocking_timeout",
    }
