"""Each `RedLock` option works in both the named and the manager style, or warns where it has no effect."""

from __future__ import annotations

import pickle
from typing import Any

import pytest

import redbolt
from redbolt import NodesUnavailable, Retry
from redbolt._base.log import warn_once
from redbolt._locks.redis.base.attributes import remade
from redbolt.local import LocalNode, LocalNodes
from tests.support.actors import Actors, each_api
from tests.support.clients import eventually, raw

NAMED_STYLE_OPTIONS = {
    "sleep": 1, "blocking": False, "blocking_timeout": 5, "raise_on_release_error": False, "retry": Retry(9),
    "max_handoffs": 2, "waiting": "tracking", "renew": True, "max_hold": 60, "on_lost": print, "fence": True,
    "confirm_release": False,
}  # fmt: skip


@pytest.fixture(autouse=True)
def _reset_warnings() -> None:
    warn_once.cache_clear()


def warned_options(caplog: pytest.LogCaptureFixture) -> list[str]:
    """Return the option names from the logged "has no effect" warnings."""
    return [message.split()[0] for message in caplog.messages if "has no effect" in message]


def use_manager(manager: Any) -> None:
    assert manager.unlock("resource", manager.lock("resource", 10_000)["token"])


@each_api
def test_manager_style_warns_once_per_ignored_option(
    actors: Actors, valkey: LocalNode, caplog: pytest.LogCaptureFixture
) -> None:
    for option, value in NAMED_STYLE_OPTIONS.items():
        caplog.clear()
        manager = actors.classes.RedLock([valkey.url], engine=actors.engine_kind, **{option: value})
        use_manager(manager)
        use_manager(manager)
        assert warned_options(caplog) == [option]


def test_manager_style_warns_about_ignored_option_set_as_attribute(
    valkey: LocalNode, caplog: pytest.LogCaptureFixture
) -> None:
    manager = redbolt.RedLock([valkey.url])
    manager.blocking_timeout = 5
    use_manager(manager)
    assert warned_options(caplog) == ["blocking_timeout"]


@pytest.mark.parametrize("lock_type", ["RedLock", "ReentrantRedLock"])
@pytest.mark.parametrize(("option", "value"), [("retry_count", 3), ("retry_count", 9), ("retry_delay", 0.2)])
def test_named_lock_warns_that_retry_count_and_retry_delay_are_ignored(
    module: Any,
    engine_kind: str,
    valkey: LocalNode,
    lock_type: str,
    option: str,
    value: float,
    caplog: pytest.LogCaptureFixture,
) -> None:
    make = getattr(module, lock_type)
    make([valkey.url], "name", engine=engine_kind)
    make([valkey.url], "name", engine=engine_kind, **{option: value})
    assert warned_options(caplog) == [option]


def test_supported_options_cause_no_warning(
    engine_kind: Any, valkey: LocalNode, caplog: pytest.LogCaptureFixture
) -> None:
    urls = [valkey.url]
    plain = redbolt.RedLock(urls, "name", 10, engine=engine_kind)
    assert b"Default" not in pickle.dumps(plain).replace(b"DefaultTimeout", b"")
    use_manager(pickle.loads(pickle.dumps(plain)))
    use_manager(redbolt.RedLock(urls, blocking=False, retry_count=1, renew=False, engine=engine_kind))
    remade(redbolt.RedLock, {"clients": urls, "name": "name", "retry_count": 3, "retry_delay": 0.2}, {})
    with redbolt.RedLock(urls, "name", retry=Retry(2), retry_count=5, blocking=False, engine=engine_kind):
        assert warned_options(caplog) == []


@each_api
@pytest.mark.heavy
def test_manager_style_with_replicas_requires_replica_acknowledgement(actors: Actors) -> None:
    with LocalNodes(2) as (primary, replica):
        raw(primary, "CONFIG", "SET", "repl-diskless-sync-delay", 0)
        options = {"replicas": 1, "replica_timeout": 0.3, "retry_count": 1, "engine": actors.engine_kind}
        manager = actors.classes.RedLock([primary.url], **options)
        with pytest.raises(NodesUnavailable, match="replica"):
            manager.lock("resource", 60_000)
        eventually(lambda: not raw(primary, "EXISTS", "resource"))

        raw(replica, "REPLICAOF", primary.host, primary.port)
        eventually(lambda: "online" in str(raw(primary, "INFO", "replication")), 20)
        eventually(lambda: raw(primary, "SET", "probe", 1) and raw(replica, "EXISTS", "probe"), 20)
        token = manager.lock("resource", 60_000)["token"]
        assert raw(replica, "GET", "resource") == token.encode()
        assert manager.extend("resource", token, 60_000)

        raw(replica, "REPLICAOF", "NO", "ONE")
        with pytest.raises(NodesUnavailable, match="replica"):
            manager.extend("resource", token, 60_000)
        assert manager.unlock("resource", token)


@each_api
def test_extend_accepts_duration_string(actors: Actors, valkey: LocalNode) -> None:
    lock = actors.lock_on([valkey.url], lock_type="RedLock", timeout=10)
    with lock:
        assert lock.extend("15m")
        assert lock.left() > 850
        assert lock.extend("5m", True)
        assert lock.extend("2m", replace_ttl=True)
        assert 100 < lock.left() < 120
    assert not lock.extend("15m", "token", 1000)
    assert not lock.extend("15m", token="token", ttl_ms=1000)
