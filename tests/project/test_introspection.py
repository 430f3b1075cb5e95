"""What `help`, `dir` and error messages tell a user about the public calls."""

import inspect
import pickle
from datetime import timedelta
from functools import partial

import pytest

import redbolt
import redbolt.asyncio
from tests.upgrade.surface.describe import URL

both_apis = pytest.mark.parametrize("api", [redbolt, redbolt.asyncio], ids=["threads", "tasks"])


def defaults(call):
    parameters = inspect.signature(call).parameters
    return {
        name: parameter.default
        for name, parameter in parameters.items()
        if parameter.default is not parameter.empty
    }


@both_apis
def test_dir_has_all_public_names(api):
    assert set(api.__all__) <= set(dir(api))


@both_apis
def test_help_shows_the_options_of_the_lock_with_their_defaults(api):
    servers, lock_defaults = api.connect(URL), defaults(api.Lock)
    assert defaults(servers.lock) == defaults(api.forget_result) == lock_defaults
    assert defaults(servers.red_lock) == defaults(api.RedLock)
    assert defaults(servers.semaphore) == defaults(api.Semaphore)
    assert defaults(servers.count_down_latch) == defaults(api.CountDownLatch)
    for call, omitted in {
        api.connect: set(),
        api.locked: set(),
        api.idempotent: set(),
        api.Semaphore: {"fence"},
        api.ReadWriteLock: {"fence"},
        api.leader: {"blocking", "blocking_timeout"},
        api.once: {"blocking", "fence"},
    }.items():
        assert {name for name, _ in lock_defaults.items() - defaults(call).items()} == omitted, call


ARGUMENTS = {"semaphore": ("a", 3), "rate_limiter": ("a", "1/s"), "stock": ()}


@both_apis
def test_each_factory_accepts_the_options_in_its_signature(api):
    servers = api.connect(URL)
    for name in [name for name in dir(servers) if not name.startswith("_") and name not in api.__all__]:
        make = partial(getattr(servers, name), *ARGUMENTS.get(name, ("a",)))
        assert "prefix" in defaults(make)
        make(**defaults(make))


@both_apis
@pytest.mark.parametrize(
    ("bad_call", "message"),
    [
        (lambda api: api.Lock(URL), r"^Lock\..*'name'"),
        (lambda api: api.Semaphore(URL, "a"), r"^Semaphore\..*'permits'"),
        (lambda api: api.Locker(URL, tries=3), r"^Locker\..*'tries'"),
        (lambda api: api.PlainSemaphore(URL, "a", size=3), r"^PlainSemaphore.*'size'"),
        (lambda api: api.ReadWriteLock(URL, "a", 1, 1, True, 1, True, True, ""), "at most 8"),
        (lambda api: api.MultiLock(URL, "a", "b"), r"not a string.*multi_lock"),
        (lambda api: api.once(URL, "a", "1h", ttl=3)(defaults), r"^Lock\(\).*'ttl'"),
        (lambda api: api.once(URL, "a", "1h", fence=True), r"^once\(\) does not support fence"),
    ],
)
def test_argument_errors_mention_public_names(api, bad_call, message):
    with pytest.raises((TypeError, ValueError), match=message):
        bad_call(api)


def test_acquire_with_threading_style_positional_arguments_raises_with_a_hint():
    with pytest.raises(TypeError, match="blocking=True, blocking_timeout="):
        redbolt.Lock(URL, "a").acquire(True, 5)


def test_a_long_lease_is_shown_without_an_exponent(valkey):
    with redbolt.Lock(valkey.url, "a", 3690) as lock:
        assert "for 36" in str(lock.holder())


@pytest.mark.parametrize("as_iterable", [False, True])
def test_a_pickled_locker_releases_the_lock_of_the_original(engine_kind, valkey, as_iterable):
    client = iter([valkey.url]) if as_iterable else valkey.url
    locker = redbolt.Locker(client, prefix="shop:", engine=engine_kind, node_timeout=timedelta(seconds=10))
    locker.team = "sales"
    token, copy = locker.acquire("a"), pickle.loads(pickle.dumps(locker))
    assert (copy.team, copy.engine_choice.name) == ("sales", engine_kind)
    assert copy.release("a", token)
