"""Each option of a decorator or a leader has its effect, or gets one warning."""

from __future__ import annotations

import pytest

import redbolt
from redbolt._base.log import warn_once
from tests.support.clients import eventually, raw


async def callback(*arguments):
    pass


def locked(url, **options):
    redbolt.locked(url, "job", **options)(lambda: None)


def once(url, **options):
    redbolt.once(url, "job", "24h", **options)(lambda: None)


def leader(url, **options):
    redbolt.leader(url, "job", **options).close()


@pytest.fixture(autouse=True)
def _reset_warnings():
    warn_once.cache_clear()


@pytest.mark.every_case
@pytest.mark.parametrize(
    ("use", "options", "warning"),
    [
        (locked, {"otherwise": 0}, "ignores otherwise"),
        (locked, {"busy": "raise", "otherwise": 0}, "ignores otherwise"),
        (locked, {"busy": "skip", "blocking": True}, "ignores blocking=True"),
        (locked, {"busy": "skip", "blocking_timeout": None}, "ignores busy='skip'"),
        (once, {"blocking": True}, "ignores blocking=True"),
        (once, {"blocking": False, "blocking_timeout": 5}, "ignores blocking_timeout"),
        (once, {"at_most": 20, "timeout": 5}, "ignores timeout"),
        (once, {"at_most": 20, "timeout": 25, "renew": True}, "ignores timeout"),
        (once, {"at_most": 60, "max_hold": 40}, "ignores max_hold"),
        (leader, {"blocking": False}, "ignores blocking=False"),
        (leader, {"blocking_timeout": 5}, "ignores blocking_timeout"),
        (leader, {"thread_local": True}, "ignores thread_local"),
        (leader, {"on_change": callback}, "as on_change"),
        (leader, {"on_lost": callback}, "as on_lost"),
    ],
)
def test_an_option_without_effect_gets_one_warning(valkey, caplog, use, options, warning):
    # Hold the lock so that no leader is elected, since its async callback would never be awaited. The TTL
    # avoids the separate warning about keys that never expire.
    raw(valkey, "SET", "job", "other", "EX", "60")
    use(valkey.url, **options)
    use(valkey.url, **options)
    [message] = caplog.messages
    assert warning in message


def test_effective_options_log_no_warning(valkey, caplog):
    locked(valkey.url, busy="skip", otherwise=0, blocking=True, blocking_timeout=5)
    locked(valkey.url, busy="raise", blocking=False)
    once(valkey.url, blocking=False)
    once(valkey.url, blocking=True, blocking_timeout=5)
    once(valkey.url, at_most=20, timeout=5, renew=True)
    once(valkey.url, at_most=60, max_hold=90)
    leader(valkey.url, blocking=True, blocking_timeout=None, thread_local=False)
    assert caplog.messages == []


def test_a_renewed_lease_may_be_shorter_than_at_most(valkey):
    job = redbolt.once(valkey.url, "job", "24h", at_most=20, timeout=5, renew=True)
    assert 0 < job(lambda: raw(valkey, "PTTL", "job"))() <= 5000


@pytest.mark.slow
def test_at_most_ends_a_renewed_lease(valkey, engine_kind):
    @redbolt.once(valkey.url, "job", "24h", at_most=1, renew=True, engine=engine_kind)
    def job():
        eventually(lambda: not raw(valkey, "EXISTS", "job"))

    with pytest.raises(redbolt.LockLost):
        job()


def test_negative_blocking_timeout_is_refused(valkey):
    with pytest.raises(ValueError, match="blocking_timeout"):
        once(valkey.url, blocking_timeout=-1)


def test_retry_option_limits_the_attempts_of_a_waiting_job(decorate_job, valkey, engine_kind):
    options = {"blocking_timeout": "1h", "retry": redbolt.Retry(3, 0.01), "engine": engine_kind}
    job = decorate_job(redbolt.once(valkey.url, "job", "24h", otherwise="skipped", **options), bool)
    raw(valkey, "SET", "job", "another host")
    assert job() == "skipped"
