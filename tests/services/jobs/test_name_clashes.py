"""A call that would be skipped raises SetupError if a rate limiter or a semaphore has its name."""

import pytest

import redbolt
from tests.support.clients import raw
from tests.support.other_servers import kvrocks  # noqa: F401


@pytest.fixture(params=["once", "locked"])
def job_on(request, decorate_job, engine_kind):
    def make(servers):
        options = {"every": "1h"} if request.param == "once" else {"busy": "skip"}
        decorator = getattr(redbolt, request.param)
        decorate = decorator(servers, "export", otherwise="skipped", engine=engine_kind, **options)
        return decorate_job(decorate, lambda _: "ran")

    return make


def test_name_of_a_rate_limiter_is_refused(job_on, node):
    assert redbolt.RateLimiter(node.url, "export", "5/hour").acquire(blocking=False)
    with pytest.raises(redbolt.SetupError, match="rate limiter"):
        job_on(node.url)()


def test_name_of_a_semaphore_is_refused(job_on, node):
    with redbolt.Semaphore(node.url, "export", 3):
        pass
    with pytest.raises(redbolt.SetupError, match="semaphore"):
        job_on(node.url)()


@pytest.mark.parametrize(
    "command",
    [
        ("SET", "export", "0123456789abcdef0123456789abcdef"),
        ("SET", "export", "1", "EX", "60"),
        ("SET", "export", "1799999999"),
        ("SET", "export", "-123456789abc"),
        ("HSET", "export", "owner", "1"),
    ],
    ids=["token", "expiring flag", "Unix time", "digits first", "hash"],
)
def test_lock_of_another_library_skips_the_call(job_on, valkey, command):
    raw(valkey, *command)
    assert job_on(valkey.url)() == "skipped"


def test_full_semaphore_skips_its_own_function(forced_engine, valkey):
    options = {"busy": "skip", "otherwise": "skipped", "lock_class": redbolt.Semaphore, "permits": 1}
    export = redbolt.locked(valkey.url, "export", **options)(lambda: "ran")
    with redbolt.Semaphore(valkey.url, "export", 1):
        assert export() == "skipped"


@pytest.mark.slow
@pytest.mark.optional
@pytest.mark.parametrize(
    ("decorator", "options"), [("locked", {}), ("locked", {"busy": "skip"}), ("once", {"every": "1h"})]
)
def test_key_of_a_rate_limiter_stays_on_kvrocks(kvrocks, decorate_job, engine_kind, decorator, options):  # noqa: F811
    raw(kvrocks, "FLUSHALL")
    decorate = getattr(redbolt, decorator)(kvrocks, "export:{order_id}", engine=engine_kind, **options)
    job = decorate_job(decorate, lambda _: "ran")
    for limited, free in ((1, 2), (3, 4)):
        limiter = redbolt.RateLimiter(kvrocks, f"export:{limited}", "1/hour")
        assert limiter.acquire(blocking=False)
        with pytest.raises(redbolt.SetupError, match="rate limiter"):
            job(limited)
        assert not limiter.acquire(blocking=False)
        assert job(free) == "ran"


def test_other_servers_are_asked_only_once_whether_they_are_kvrocks(decorate_job, engine_kind, node):
    job = decorate_job(redbolt.locked(node.url, "export", engine=engine_kind), lambda _: "ran")
    assert job() == "ran"
    raw(node, "CONFIG", "RESETSTAT")
    assert job() == "ran"
    assert "cmdstat_type" not in raw(node, "INFO", "commandstats")
