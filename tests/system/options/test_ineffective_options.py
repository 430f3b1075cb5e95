"""Warnings and errors for options that have no effect, and the cases that must not warn."""

import copy
import logging
import pickle
from datetime import timedelta
from functools import partial
from unittest import mock

import pytest

import redbolt
import redbolt.sql
from redbolt._base.log import warn_once
from redbolt.local import isolated_locks
from tests.system.options.entry_points import CallResult

URL = "redis://127.0.0.1:1"  # no test here sends anything


@pytest.fixture
def warnings(caplog):
    caplog.set_level(logging.WARNING, "redbolt")
    warn_once.cache_clear()
    yield caplog
    warn_once.cache_clear()


@pytest.mark.parametrize("api", [redbolt, redbolt.asyncio])
@pytest.mark.parametrize(
    ("option", "value", "hint"),
    [
        ("db", 3, "into the URL"),
        ("db", "3", "into the URL"),
        ("ssl", True, "into the URL"),
        ("password", "secret", "into the URL"),
        ("replica", 1, "did you mean replicas="),
        ("ttl", 5, "timeout="),
    ],
)
def test_connect_rejects_an_unknown_option_with_a_hint(api, option, value, hint):
    with pytest.raises(TypeError, match=f"'{option}'.*{hint}"):
        api.connect(URL, **{option: value})


@pytest.mark.parametrize("options", [{"decode_responses": True}, {"socket_timeout": 5}])
def test_connect_warns_once_about_a_harmless_client_keyword(warnings, options):
    for _ in range(2):
        lock = redbolt.connect(URL, **options).lock("order")

    assert lock.nodes == redbolt.Lock(URL, "order").nodes
    assert [message.split()[0] for message in warnings.messages] == list(options)


def test_factory_applies_each_default_to_the_right_class_without_warning(warnings):
    factory = redbolt.connect(URL, timeout=7, keep=60, expire_idle=True, max_handoffs=3, prefix="shop:")

    assert factory.lock("order").timeout == 7
    assert factory.semaphore("exports", 2)._expire_idle
    assert factory.stock()._stock_profile.settings.keep_ms == 60_000
    assert redbolt.Lock(factory, "order", 7, max_handoffs=3).timeout == 7
    factory.count_down_latch("ready")
    factory.once("report", every=60)(print)
    repr(redbolt.connect([URL], retry_count=5))

    assert not warnings.messages


def test_job_ignores_the_factorys_blocking_timeout(node, engine_kind):
    factory = redbolt.connect(node.url, blocking_timeout=3600, engine=engine_kind)

    @factory.once("report", every=60, otherwise="skipped")
    def report(is_outer):
        return report(False) if is_outer else "ran twice"

    assert report(True) == "skipped"


def test_assigning_blocking_false_makes_a_limiter_non_blocking(node, engine_kind):
    limiter = redbolt.RateLimiter(node.url, "api", "1/h", engine=engine_kind)
    limiter.blocking = False

    assert [bool(limiter.acquire()) for _ in range(2)] == [True, False]


def test_assigning_a_fixed_option_warns_and_keeps_the_effective_value(warnings):
    semaphore = redbolt.Semaphore(URL, "exports", 2)
    lock = redbolt.sql.Lock("postgresql://127.0.0.1:1/shop", "order")
    semaphore.permits = 5
    lock.name = "invoice"

    assert (semaphore.permits, lock.name) == (2, "order")
    assert len(warnings.messages) == 2


@pytest.mark.parametrize("base", [redbolt.Lock, redbolt.Stock, redbolt.CountDownLatch, redbolt.sql.Lock])
def test_subclass_may_assign_an_attribute_named_like_an_option(warnings, base):
    class Labelled(base):
        def __init__(self, *arguments):
            super().__init__(*arguments)
            self.prefix = "label"

    labelled = Labelled("postgresql://127.0.0.1:1/shop" if base is redbolt.sql.Lock else URL, "order")
    labelled.prefix += "s"
    labelled.note = "anything"

    assert labelled.prefix == "labels"
    assert not warnings.messages


def test_mocks_and_pickles_give_no_warning(warnings):
    for one in (redbolt.Lock(URL, "order"), redbolt.Locker(URL, prefix="shop:"), redbolt.Stock(URL)):
        with mock.patch.object(one, "release", return_value=True):
            assert one.release()
        pickle.loads(pickle.dumps(one))

    assert not warnings.messages


@pytest.mark.parametrize(
    ("api", "url", "warns"),
    [
        (redbolt, URL, True),
        (redbolt.asyncio, URL, False),
        (redbolt, "postgresql://127.0.0.1:1/shop", True),
        (redbolt.asyncio, "postgresql://127.0.0.1:1/shop", False),
    ],
)
def test_sync_lock_warns_about_a_coroutine_on_lost(warnings, api, url, warns):
    async def on_lost(lease, reason):
        pass

    api.connect(url).lock("order", on_lost=on_lost)

    assert ("async def" in warnings.text) == warns


def test_isolated_locks_warns_if_never_entered(warnings):
    isolated_locks()

    assert "with isolated_locks()" in warnings.text


@pytest.mark.parametrize(
    ("option", "hint"),
    [("clock_drifting_factor", "clock_drift_factor="), ("auto_release_time", "timeout="), ("id", "token=")],
)
def test_error_for_another_librarys_option_names_the_equivalent(option, hint):
    with pytest.raises(TypeError, match=hint):
        redbolt.RedLock([URL], "order", **{option: 1})


def test_semaphore_fence_error_suggests_fenced_lock():
    with pytest.raises(AttributeError, match="FencedLock"):
        _ = redbolt.Semaphore(URL, "exports", 2).fence


each_api = pytest.mark.parametrize("api", [redbolt, redbolt.asyncio])
each_backend = pytest.mark.parametrize("url", [URL, "postgresql://127.0.0.1:1/shop", "zk://127.0.0.1:1"])


@each_backend
def test_assignment_does_not_inspect_subclass(warnings, url):
    class Subclass(type(redbolt.connect(url).lock("order"))):
        __annotations__ = "unreadable, like a lazy annotation with an undefined name"

    lock = Subclass(url, "order")
    lock.client = lock.database = lock.servers = url

    assert not warnings.messages


@pytest.mark.parametrize(
    ("url", "options"),
    [
        (URL, {"password": "", "username": "", "db": "0", "port": "1", "ssl": False}),
        ("redis://:secret@127.0.0.1:1/3", {"password": b"secret", "username": "default", "db": 3}),
        ("rediss://127.0.0.1:1?ssl_cert_reqs=none", {"ssl": "true", "ssl_cert_reqs": "none"}),
    ],
)
def test_connect_accepts_settings_that_match_url(warnings, url, options):
    redbolt.connect(url, **options)

    assert "connect()" not in warnings.text


@each_api
def test_factory_defaults_that_do_not_apply_log_no_warning(warnings, api):
    waiting = api.connect(URL, blocking=False, blocking_timeout=5, retry=redbolt.Retry(2))
    waiting.count_down_latch("ready")
    waiting.plain_semaphore("channels")
    waiting.stock()
    waiting.rate_limiter("api", "1/s")
    api.Locker(waiting)
    redbolt.idempotent(api.connect(URL, keep=60), "pay:{order}", keep="24h")
    api.connect(URL, keep=60).idempotent("pay:{order}", keep="24h")
    api.connect(URL, keep=60).locked("order")(print)
    redbolt.locked(api.connect(URL, blocking_timeout=5), "order", busy="skip")(print)
    for kind in (api.ReentrantLock, api.FairLock, api.FencedLock, partial(api.Semaphore, permits=2)):
        kind(api.connect(URL, fence=True), "order")

    assert not warnings.messages


@each_backend
@pytest.mark.parametrize("blocking", [True, False])
def test_jobs_ignore_factory_timeouts_without_warning(warnings, url, blocking):
    factory = redbolt.connect(url, timeout=7, blocking=blocking, blocking_timeout=5)
    for once in (factory.once, partial(redbolt.once, factory)):
        once("report", every=60)(print)
    for leader in (factory.leader, partial(redbolt.leader, factory)):
        CallResult(partial(leader, "scheduler"), for_tasks=False)

    assert not warnings.messages


@each_backend
def test_mocks_are_accepted_as_callbacks(warnings, url):
    class Alerts:
        def send(self, *arguments):
            pass

    factory = redbolt.connect(url)
    for callback in (
        mock.Mock(spec=Alerts.send),
        mock.MagicMock(spec=Alerts().send),
        mock.create_autospec(Alerts, instance=True).send,
        partial(mock.Mock(spec=Alerts.send), 1),
    ):
        factory.lock("order", on_lost=callback)
        CallResult(
            partial(factory.leader, "scheduler", on_change=callback, on_lost=callback), for_tasks=False
        )

    assert not warnings.messages


@pytest.mark.parametrize("duration", ["10ms", timedelta(milliseconds=10)])
def test_multi_lock_accepts_assigned_duration(valkey, engine_kind, duration):
    factory = redbolt.connect(valkey.url, engine=engine_kind)
    assert redbolt.Locker(valkey.url).acquire("a", timeout=60)
    multi = factory.multi_lock("a", "b")
    multi.blocking_timeout = duration

    assert multi.acquire() is False


@each_api
def test_assignment_to_copy_leaves_original_unchanged(api):
    for original in (api.RateLimiter(URL, "api", "1/s"), api.Stock(URL)):
        original.blocking_timeout = 1
        other = copy.copy(original)
        other.blocking_timeout = 2

        assert (original._lock.blocking_timeout, other._lock.blocking_timeout) == (1, 2)


class NotedLease(redbolt.Lease):
    __slots__ = ("note", "unset")


def test_pickled_lease_subclass_keeps_its_slots():
    lease = NotedLease()
    lease.note = "order 17"

    assert pickle.loads(pickle.dumps(lease)).note == "order 17"


@each_api
@pytest.mark.parametrize("options", [{"tz": "UTC"}, {"fingerprint": True}, {"busy": "skip"}])
def test_connect_refuses_an_argument_of_one_method(api, options):
    with pytest.raises(TypeError, match=f"{next(iter(options))}: move it to the method"):
        api.connect(URL, **options)


@each_api
def test_object_without_replicas_refuses_that_default(warnings, api):
    factory = api.connect(URL, replicas=1)
    factory.stock()
    for method, *limits in (("rate_limiter", "1/s"), ("count_down_latch",), ("plain_semaphore",)):
        with pytest.raises(TypeError, match="from a factory without replicas="):
            getattr(factory, method)("name", *limits)
        for replicas in (None, 0):
            getattr(api.connect(factory, replicas=replicas), method)("name", *limits)

    assert not warnings.messages


@each_api
@pytest.mark.parametrize("options", [{"timeout": 7}, {"replicas": 1}, {"fence": True}, {"blocking": False}])
def test_factory_as_the_server_refuses_a_default_that_changes_results(api, options):
    factory = api.connect(URL, **options)
    with pytest.raises(TypeError, match=f"the {next(iter(options))}= of .* call the factory's method"):
        api.Lock(factory, "order")
    api.Lock(factory, "order", **options)


@each_api
def test_factory_as_the_server_accepts_renew_for_a_lock_that_renews_anyway(api):
    factory = api.connect(URL, renew=True)
    api.Lock(factory, "order")
    redbolt.once(api.connect(factory, timeout=10), "report", every=60)(lambda: None)
    with pytest.raises(TypeError, match="the renew= of"):
        api.Lock(factory, "order", 10)
    with pytest.raises(TypeError, match="the renew= of"):
        redbolt.once(factory, "report", every=60, at_most=10)(lambda: None)


@each_api
def test_factory_as_the_server_only_warns_of_a_tuning_default(warnings, api):
    api.Lock(api.connect(URL, max_handoffs=3), "order")

    assert "the max_handoffs= of connect() has no effect" in warnings.text


@pytest.mark.parametrize("options", [{"keep": "7d"}, {"fail_on_data_loss": False}])
def test_idempotent_refuses_a_default_that_it_would_ignore(options):
    factory = redbolt.connect(URL, **options)
    with pytest.raises(TypeError, match=r"to idempotent\(\) too"):
        redbolt.idempotent(factory, "pay:{order}")
    redbolt.idempotent(factory, "pay:{order}", **options)
