"""In a cluster, Redisson clients subscribe only to sharded pub/sub channels."""

from __future__ import annotations

import time
from collections.abc import Iterator

import pytest

from redbolt.local import LocalCluster
from tests.support.actors import APIS, Actors
from tests.support.clients import Client, raw

REDISSON_OWNER = "8743c9c0-0795-4907-87fd-6c719a6b4586:1"
CHANNELS = {
    "ReentrantLock": "redisson_lock__channel:{name}",
    "FencedLock": "redisson_lock__channel:{name}",
    "FairLock": "redisson_lock__channel:{name}:" + REDISSON_OWNER,
    "ReadWriteLock": "redisson_rwlock:{name}",
    "Semaphore": "redisson_sc:{name}",
    "PlainSemaphore": "redisson_sc:{name}",
    "CountDownLatch": "redisson_countdownlatch__channel__{name}",
}


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(replicas=0) as cluster:
        yield cluster


@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize("lock_type", CHANNELS)
@pytest.mark.heavy
def test_release_is_published_on_redissons_sharded_channel(
    engine_kind: str, cluster: LocalCluster, lock_type: str, api: str
) -> None:
    actors = Actors(api, engine_kind, cluster)  # type: ignore[arg-type]
    actor = actors.new()
    for node in cluster:
        with Client(node) as subscriber:
            if b"MOVED" in subscriber.ask("SSUBSCRIBE", CHANNELS[lock_type]):
                continue
            raw(node, "DEL", "name")
            if lock_type == "CountDownLatch":
                latch = actors.latch()
                actor.do(lambda latch=latch: latch.set_count(1))
                assert b"smessage" in subscriber.read()
                actor.do(latch.count_down)
            elif lock_type == "PlainSemaphore":
                actor.do(actors.latch(lock_type).release)
            else:
                lock = actors.lock(lock_type, **({"permits": 1} if lock_type == "Semaphore" else {}))
                lock = getattr(lock, "write", lock)
                actor.do(lock.acquire)
                if lock_type == "FairLock":
                    raw(node, "RPUSH", "redisson_lock_queue:{name}", REDISSON_OWNER)
                    raw(
                        node,
                        "ZADD",
                        "redisson_lock_timeout:{name}",
                        int(time.time() + 9) * 1000,
                        REDISSON_OWNER,
                    )
                actor.do(lock.release)
            assert b"smessage" in subscriber.read()
            raw(node, "DEL", "name", "redisson_lock_queue:{name}", "redisson_lock_timeout:{name}")
            break
    else:
        pytest.fail("no server has the slot")
    actors.close()
